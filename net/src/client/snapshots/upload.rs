//! Uploads a snapshot to the leader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_protocol::operation::Semantics;
use graven_protocol::snapshots::{
    BodyDigest, CHUNK_BYTES, PutAnswer, PutRequest, SnapshotInfo, chunk_head, end_block, message_block,
};
use graven_protocol::{ErrorCode, Failure, StreamKind};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::Instant;

use super::blocks::{Incoming, encode, open, unavailable};
use crate::client::Inner;
use crate::client::calls::Budget;
use crate::client::connection::link::{Link, LinkError, TransportChoice};
use crate::client::connection::pool::ConnectionPool;
use crate::client::requests::attempts::{Attempts, Exchange, Reply, Target};
use crate::framing::chunk_writer::{split, stalled};
use crate::framing::error::ExchangeError;

/// A snapshot upload that the leader has accepted, before any data is sent.
pub(super) struct Upload {
    send: quinn::SendStream,
    incoming: Incoming,
}

impl Upload {
    /// Asks the leader to accept an upload, with retries across leader changes until the timeout.
    pub(super) async fn accepted(inner: &Arc<Inner>, request: &PutRequest) -> Result<Upload, Failure> {
        let pool = &inner.pool;
        let message = message_block(&encode(request)?);
        let offer = |link| -> Exchange<Upload> {
            let offering = Upload::offer(pool.clone(), link, message.clone());
            Box::pin(async { Ok(offering.await.unwrap_or_else(Reply::Failed)) })
        };

        // An offer changes nothing before the snapshot follows.
        let leader = Target::Leader(TransportChoice::Quic);
        Attempts::new(pool, leader, Budget::Urgent, Semantics::Read).retry(&offer).await
    }

    async fn offer(pool: Arc<ConnectionPool>, mut link: Arc<Link>, message: Bytes) -> Result<Reply<Upload>, Failure> {
        if !link.is_forwarded {
            link = pool.dedicated_link(&link).await.map_err(|failure| unavailable(failure.message))?;
        }

        let (send, mut incoming) = open(link, StreamKind::PutSnapshot, &message).await?;
        match incoming.message().await.map_err(|lost| unavailable(lost.to_string()))? {
            PutAnswer::Go => Ok(Reply::Done(Upload { send, incoming })),
            PutAnswer::NotLeader(view) => Ok(Reply::NotLeader(view)),
            PutAnswer::Failed(failure) => Err(failure),
            _ => Err(unavailable("the leader answered before the snapshot was sent")),
        }
    }

    /// Sends the snapshot's data, and waits until it is committed. `bytes` is the announced size,
    /// and `patience` the longest time in which the node may accept no data.
    pub(super) async fn send(
        self,
        mut body: impl AsyncRead + Send + Unpin,
        bytes: Option<u64>,
        patience: Duration,
    ) -> Result<SnapshotInfo, Failure> {
        let Upload { mut send, mut incoming } = self;
        let link = incoming.link.clone();
        let connection = link.quic().map_err(|cause| unavailable(link.lost(cause)))?;
        // The node's answer is polled while the data is sent, because the node may refuse the
        // upload at any point.
        let mut answer = Box::pin(async move { incoming.message::<PutAnswer>().await });

        let mut digest = BodyDigest::default();
        loop {
            let chunk = tokio::select! {
                biased;
                early = &mut answer => return early_end(early, &link),
                chunk = next_chunk(&mut body) => chunk,
            };
            let chunk = chunk.map_err(|cause| {
                let message = format!("the snapshot's source cannot be read: {cause}; nothing was stored");
                Failure::refused(ErrorCode::Usage, message)
            })?;

            digest.update(&chunk);
            let (total, value) = digest.value();
            let is_end = chunk.is_empty();
            if bytes.is_some_and(|bytes| total > bytes || (is_end && total != bytes)) {
                let message = format!("the snapshot has {total} bytes or more, {} were announced", bytes.unwrap_or(0));
                return Err(Failure::refused(ErrorCode::Usage, message));
            }

            let head = if is_end { end_block(total, value) } else { chunk_head(&chunk) };
            let write = async {
                for bytes in std::iter::once(head).chain(split(chunk)) {
                    send.write_chunk(bytes).await?;
                }
                Ok::<_, quinn::WriteError>(())
            };

            // Also waits for the node's answer: if the node has stopped reading, the write blocks,
            // and the answer says why.
            let is_written = tokio::select! {
                biased;
                early = &mut answer => return early_end(early, &link),
                written = write => written.is_ok(),
                () = stalled(connection, patience, WINDOW_TIME_MAX) => false,
            };
            if !is_written {
                let early = tokio::time::timeout(REASON_TIMEOUT, &mut answer).await;
                let silent = || Err(link.error(ExchangeError::UploadStalled));
                return early_end(early.unwrap_or_else(|_| silent()), &link);
            }
            if is_end {
                break;
            }
        }

        // Fails only if the node has stopped the stream. The node's answer, which is awaited next,
        // gives the reason.
        let _ = send.finish();

        // On a slow path, megabytes may still be queued. The wait for the commit begins after them.
        tokio::select! {
            biased;
            answer = &mut answer => return upload_result(answer, &link),
            _ = send.stopped() => {}
            () = stalled(connection, patience, WINDOW_TIME_MAX) => {}
        }

        let (total, _) = digest.value();
        let wait = patience.saturating_add(Duration::from_secs(total / SPREAD_BYTES_PER_SECOND));
        let Ok(answer) = tokio::time::timeout(wait, answer).await else {
            let message = format!(
                "the snapshot has not reached a majority of the nodes within {wait:?}, and may still do so; see \
                 `graven snapshot list` and `graven space`"
            );
            return Err(Failure::unknown(ErrorCode::Timeout, message));
        };
        upload_result(answer, &link)
    }
}

/// The result of an upload whose data was sent completely.
fn upload_result(answer: Result<PutAnswer, LinkError>, link: &Link) -> Result<SnapshotInfo, Failure> {
    match answer {
        Ok(PutAnswer::Done(info)) => Ok(info),
        Ok(PutAnswer::Failed(failure)) => Err(failure),
        Ok(PutAnswer::NotLeader(_)) => Err(unavailable(format!(
            "node {} was not the leader any more at the end of the upload; put it again",
            link.name
        ))),
        Ok(_) => Err(Failure::unknown(ErrorCode::Internal, "the node sent an unexpected answer")),
        Err(lost) => Err(Failure::unknown(
            ErrorCode::Unavailable,
            format!("{lost}; the snapshot may be stored: see `graven snapshot list`, or put it again, which is safe"),
        )),
    }
}

/// The error for an upload that ended before all data was sent, because the node answered early or
/// the connection was lost.
fn early_end(answer: Result<PutAnswer, LinkError>, link: &Link) -> Result<SnapshotInfo, Failure> {
    match answer {
        Ok(PutAnswer::Failed(failure)) => Err(failure),
        Ok(PutAnswer::NotLeader(_)) => {
            Err(unavailable(format!("node {} is not the leader any more; put it again", link.name)))
        }
        Ok(_) => Err(Failure::unknown(ErrorCode::Internal, "the node sent an unexpected answer")),
        Err(lost) => Err(unavailable(format!("{lost}; nothing was stored, put it again"))),
    }
}

/// Reads up to [`CHUNK_BYTES`] from `body`: less if the source is slow, and nothing at its end.
async fn next_chunk(body: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let mut source = body.take(CHUNK_BYTES as u64);
    if source.read_buf(&mut chunk).await? == 0 {
        return Ok(Bytes::new());
    }

    let deadline = Instant::now() + GATHER_MAX;
    while let Ok(read) = tokio::time::timeout_at(deadline, source.read_buf(&mut chunk)).await {
        if read? == 0 {
            break;
        }
    }

    // A short chunk would keep the whole buffer allocated until it is acknowledged.
    chunk.shrink_to_fit();
    Ok(chunk.into())
}

/// The longest wait for the bytes in flight: the largest window at 10 kB/s.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(420);
/// The longest time that a partial chunk is buffered before it is sent. Without this limit, a slow
/// source would reach the node's idle timeout.
const GATHER_MAX: Duration = Duration::from_millis(500);
/// How long an upload waits for the node's error message, after a write has failed or timed out.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// The slowest rate at which followers are expected to copy a snapshot from the leader. It
/// determines how long an upload waits for the commit.
const SPREAD_BYTES_PER_SECOND: u64 = 1 << 20;
