//! Writes queued messages to one of the two connections (*lanes*) to a peer: control or append.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, SendStream, VarInt, WriteError};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};

use super::hello::Lane;
use super::links::PeerLinks;
use super::queue::Next;
use crate::framing::chunk_writer::{ChunkBuffer, stalled};

/// Writes queued messages to `connection` until that fails, or until `successor` yields a
/// replacement connection. Returns the replacement. Messages that are not written yet stay in the
/// queue for it.
pub(super) async fn write<S: Send + 'static>(
    peer: &Arc<PeerLinks>,
    lane: Lane,
    connection: &Connection,
    successor: oneshot::Receiver<S>,
) -> Result<S, LaneError> {
    let successor = async {
        match successor.await {
            Ok(successor) => successor,
            Err(_) => std::future::pending().await,
        }
    };
    if lane == Lane::Control {
        return write_control(peer, connection, successor).await;
    }
    let Some(sender) = peer.sender(lane) else { return write_appends(peer, connection, successor).await };

    // The writer runs beside the connection's driver, which holds the connection's lock while it
    // encrypts. Dropping the set cancels the writer.
    let peer = Arc::clone(peer);
    let connection = connection.clone();
    let mut writer = JoinSet::new();
    writer.spawn_on(async move { write_appends(&peer, &connection, successor).await }, sender);
    writer.join_next().await.expect("the set has a task")?
}

async fn write_control<S>(
    peer: &PeerLinks,
    connection: &Connection,
    successor: impl Future<Output = S>,
) -> Result<S, LaneError> {
    let mut stream = connection.open_uni().await?;
    tokio::pin!(successor);
    loop {
        let (bytes, messages) = tokio::select! {
            biased;
            // Returning drops the stream, which finishes it. Its delivery is not awaited, because
            // that would delay heartbeats on the new connection.
            successor = &mut successor => return Ok(successor),
            next = peer.control.next() => next,
        };
        let len = bytes.len() as u64;
        write_all(connection, &mut stream, &mut [bytes]).await?;
        peer.counters.messages_sent.add(messages);
        peer.counters.bytes_sent.add(len);
    }
}

async fn write_appends<S>(
    peer: &PeerLinks,
    connection: &Connection,
    successor: impl Future<Output = S>,
) -> Result<S, LaneError> {
    tokio::pin!(successor);
    let mut buffer = ChunkBuffer::sharing();
    let mut current = peer.append.generation();
    loop {
        let mut stream = connection.open_uni().await?;
        current = loop {
            let next = tokio::select! {
                biased;
                successor = &mut successor => return deliver(connection, stream).await.map(|()| successor),
                next = peer.append.next(current) => next,
            };
            match next {
                Next::Reset { generation } => break generation,
                Next::Write { appends, generation } => {
                    let bytes: usize = appends.iter().map(|append| append.bytes).sum();
                    appends.iter().for_each(|append| append.write_to(&mut buffer));
                    let mut chunks = buffer.take();
                    tokio::select! {
                        written = write_all(connection, &mut stream, &mut chunks) => written?,
                        () = peer.append.outdated(generation) => break peer.append.generation(),
                    }

                    peer.append.written(generation, bytes);
                    peer.counters.appends_sent.add(appends.len() as u64);
                    peer.counters.bytes_sent.add(bytes as u64);
                }
            }
        };

        // The appends on this stream are obsolete. The reset makes both sides discard the data in
        // flight, and the receiver never delivers a partial append.
        let _already_closed = stream.reset(STREAM_RESET);
    }
}

/// Finishes `stream`, and waits until the peer has acknowledged all its bytes. Otherwise appends on
/// the next connection could overtake those on this stream.
async fn deliver(connection: &Connection, mut stream: SendStream) -> Result<(), LaneError> {
    stream.finish().map_err(|_| LaneError::Undelivered)?;
    tokio::select! {
        stopped = stream.stopped() => if matches!(stopped, Ok(None)) { Ok(()) } else { Err(LaneError::Undelivered) },
        () = stalled(connection, WRITE_STALL, CREDIT_WAIT_MAX) => Err(LaneError::Stalled),
    }
}

/// Writes all `chunks`, however long that takes, as long as the peer keeps reading.
async fn write_all(
    connection: &Connection,
    stream: &mut SendStream,
    mut chunks: &mut [Bytes],
) -> Result<(), LaneError> {
    while !chunks.is_empty() {
        let written = tokio::select! {
            biased;
            written = stream.write_chunks(chunks) => written?,
            () = stalled(connection, WRITE_STALL, CREDIT_WAIT_MAX) => return Err(LaneError::Stalled),
        };
        chunks = &mut chunks[written.chunks..];
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LaneError {
    #[error("{0}")]
    Write(#[from] WriteError),
    #[error("the peer read nothing for {} s", WRITE_STALL.as_secs())]
    Stalled,
    #[error("the last appends before a new connection were not delivered")]
    Undelivered,
    #[error("the task that sends appends has ended: {0}")]
    Ended(#[from] JoinError),
}

impl From<ConnectionError> for LaneError {
    fn from(error: ConnectionError) -> Self {
        Self::Write(WriteError::ConnectionLost(error))
    }
}

const STREAM_RESET: VarInt = VarInt::from_u32(1);
/// A connection is replaced when a write waits and nothing is sent for this long. This works around
/// stalls seen in quinn, which only reconnecting could resolve.
const WRITE_STALL: Duration = Duration::from_secs(15);
/// How long a write may wait while earlier data is being sent. The peer grants credit in steps of
/// half a megabyte, so this allows for links of 5 kB/s.
const CREDIT_WAIT_MAX: Duration = Duration::from_secs(120);
