//! Uploads and downloads of named snapshots.
//!
//! Disk and network work in parallel. A transfer holds two chunks in memory: one that
//! [`SnapshotSink`] writes or [`SnapshotBody`] reads, and one that is being received or sent.

use std::time::Duration;

use bytes::Bytes;
use graven_protocol::snapshots::{
    BLOCK_BYTES, BlockHead, BodyDigest, END_BYTES, GetAnswer, GetRequest, PutAnswer, PutRequest, chunk_head,
    decode_end, end_block, message_block,
};
use graven_protocol::{Action, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES};
use serde::Serialize;

use super::client_limits::{CLIENT_DOWNLOADS_MAX, DOWNLOADS_MAX};
use super::context::{ServerContext, check_role};
use super::flow_control::ReceiveWindow;
use super::violation::Violation;
use super::{Caller, ErrorCode, Failure, OpenedSnapshot, Service, SnapshotBody, SnapshotSink};
use crate::framing::chunk_writer::{finish, write_all};
use crate::framing::error::ExchangeError;
use crate::task::JoinHandle;
use crate::{task, wire};

/// Receives a snapshot upload and sends the result to the client. An `Err` describes a protocol
/// violation.
pub(super) async fn put<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    window: &ReceiveWindow,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Result<(), Violation> {
    // Resolves if the client cancels the upload. The bytes received so far are then discarded.
    let stopped = send.stopped();
    let receiving = async {
        let answer = receive(context, caller, window, &mut send, &mut recv).await?;
        // Tells the client to stop sending, in case the upload was refused before its end.
        let _ = recv.stop(0u32.into());
        if send_message(&mut send, &answer).await {
            finish(&mut send).await;
        }
        Ok(())
    };
    tokio::select! {
        received = receiving => received,
        _ = stopped => Ok(()),
    }
}

async fn receive<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    window: &ReceiveWindow,
    send: &mut quinn::SendStream,
    recv: &mut quinn::RecvStream,
) -> Result<PutAnswer, Violation> {
    let request = read_block(recv, window, MAX_REQUEST_BYTES, context.handshake_timeout);
    let (head, bytes) = match tokio::time::timeout(context.handshake_timeout, request).await {
        Ok(Ok(Arrived::Block(head @ BlockHead::Message { .. }, bytes))) => (head, bytes),
        Ok(Ok(Arrived::Nothing)) | Err(_) => return Err(Violation::DescriptionTimeout),
        Ok(Ok(_)) => return Err(Violation::MissingDescription),
        Ok(Err(violation)) => return Err(violation),
    };
    if !head.holds(&bytes) {
        return Ok(PutAnswer::Failed(damaged("the checksum of the upload's description does not match")));
    }
    let request = wire::decode::<MAX_REQUEST_BYTES, PutRequest>(&bytes)?;

    if let Err(failure) = check_role(&caller, Action::PutSnapshot) {
        return Ok(PutAnswer::Failed(failure));
    }
    let mut sink = match context.service.put_snapshot(caller, request).await {
        Ok(sink) => Writing::Idle(sink),
        Err(answer) => return Ok(answer),
    };
    if !send_message(send, &PutAnswer::Go).await {
        return Ok(PutAnswer::Failed(gave_up()));
    }

    let mut digest = BodyDigest::default();
    loop {
        let (head, bytes) = match read_block(recv, window, usize::MAX, context.upload_idle).await? {
            Arrived::Block(head, bytes) => (head, bytes),
            Arrived::End => return Ok(PutAnswer::Failed(gave_up())),
            Arrived::Nothing => return Ok(PutAnswer::Failed(stopped_coming(context.upload_idle))),
        };
        if !head.holds(&bytes) {
            return Ok(PutAnswer::Failed(damaged("the checksum of a chunk does not match")));
        }

        let ready = match sink.ready().await {
            Ok(ready) => ready,
            Err(failure) => return Ok(PutAnswer::Failed(failure)),
        };
        match head {
            BlockHead::Chunk { .. } => {
                digest.update(&bytes);
                sink = Writing::begin(ready, bytes);
            }
            BlockHead::End { .. } => {
                let end = bytes.first_chunk::<END_BYTES>().copied().map(decode_end);
                if end != Some(digest.value()) {
                    discard(ready);
                    return Ok(PutAnswer::Failed(damaged("the length or the digest of the snapshot does not match")));
                }
                return Ok(ready.finish().await);
            }
            BlockHead::Message { .. } => return Err(Violation::MessageInSnapshot),
        }
    }
}

fn gave_up() -> Failure {
    Failure::refused(ErrorCode::Unavailable, "the upload was cancelled; put it again")
}

fn stopped_coming(idle: Duration) -> Failure {
    let message = format!(
        "no byte of the snapshot came for {} s, so it was given up; put it again, from a file if its source pauses",
        idle.as_secs_f32()
    );
    Failure::refused(ErrorCode::Timeout, message)
}

fn damaged(what: &str) -> Failure {
    Failure::refused(ErrorCode::Damaged, format!("{what}; nothing was stored, put it again"))
}

/// The sink that stores an uploaded snapshot. It moves to a blocking thread for each write to the
/// disk.
enum Writing {
    Idle(Box<dyn SnapshotSink>),
    Busy(JoinHandle<(Box<dyn SnapshotSink>, Result<(), Failure>)>),
}

impl Writing {
    fn begin(mut sink: Box<dyn SnapshotSink>, bytes: Vec<u8>) -> Writing {
        Writing::Busy(task::spawn_blocking(move || {
            let put = sink.put(&bytes);
            (sink, put)
        }))
    }

    async fn ready(self) -> Result<Box<dyn SnapshotSink>, Failure> {
        match self {
            Writing::Idle(sink) => Ok(sink),
            Writing::Busy(writing) => match writing.await {
                Ok((sink, Ok(()))) => Ok(sink),
                Ok((sink, Err(failure))) => {
                    discard(sink);
                    Err(failure)
                }
                Err(cause) => {
                    Err(Failure::refused(ErrorCode::Internal, format!("writing the snapshot failed: {cause}")))
                }
            },
        }
    }
}

/// Drops the sink on a blocking thread, because discarding a partial snapshot may wait for the
/// disk.
fn discard(sink: Box<dyn SnapshotSink>) {
    drop(task::spawn_blocking(move || drop(sink)));
}

/// Sends a snapshot. `widen` enlarges the send window, and is called once the snapshot is open.
pub(super) async fn get<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    request: GetRequest,
    send: &mut quinn::SendStream,
    widen: impl FnOnce(),
) {
    if let Err(failure) = send_snapshot(context, caller, request, send, widen).await {
        send_message(send, &GetAnswer::Failed(failure)).await;
    }
}

async fn send_snapshot<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    request: GetRequest,
    send: &mut quinn::SendStream,
    widen: impl FnOnce(),
) -> Result<(), Failure> {
    // The empty name requests the saved state of an embedded state machine, and downloading that
    // state needs the same role as a backup.
    let action = if request.name.is_empty() { Action::Backup } else { Action::GetSnapshot };
    check_role(&caller, action)?;

    let downloads = context.client_limits.downloads(&caller.name);
    let Ok(_client_slot) = downloads.try_acquire() else {
        let message = format!(
            "the node gives {} {CLIENT_DOWNLOADS_MAX} snapshots at the same time; ask another one, or when one of them has come",
            caller.name
        );
        return Err(Failure::refused(ErrorCode::Unavailable, message));
    };
    let Ok(_slot) = context.downloads.try_acquire() else {
        let message = format!("the node gives {DOWNLOADS_MAX} snapshots at the same time; ask another one, or later");
        return Err(Failure::refused(ErrorCode::Unavailable, message));
    };

    let first = request.chunk;
    let OpenedSnapshot { info, chunks, body } = context.service.get_snapshot(caller, request).await?;
    if first > chunks {
        return Err(Failure::refused(ErrorCode::Usage, "the snapshot has fewer chunks"));
    }

    widen();
    let end = end_block(info.bytes, info.digest);
    if !send_message(send, &GetAnswer::Begin(info)).await {
        return Ok(());
    }

    // Reads one chunk ahead, so that the disk read overlaps with sending.
    let mut number = first;
    let mut next = (number < chunks).then(|| read_chunk(body, number));
    while let Some(reading) = next {
        let Ok((body, chunk)) = reading.await else { return Ok(()) };
        let chunk = chunk?;
        number += 1;
        next = (number < chunks).then(|| read_chunk(body, number));
        if !write(send, chunk_head(&chunk)).await || !write(send, chunk).await {
            return Ok(());
        }
    }

    write(send, end).await;
    Ok(())
}

type Reading = JoinHandle<(Box<dyn SnapshotBody>, Result<Bytes, Failure>)>;

/// Reads a chunk on tokio's blocking pool. The task hands `body` back with the result.
fn read_chunk(mut body: Box<dyn SnapshotBody>, number: u64) -> Reading {
    task::spawn_blocking(move || {
        let chunk = body.chunk(number);
        (body, chunk)
    })
}

/// The result of waiting for the next block of an upload.
enum Arrived {
    Block(BlockHead, Vec<u8>),
    /// The client has cancelled the upload.
    End,
    /// The client has been silent for too long.
    Nothing,
}

/// Reads the next block of an upload, without verifying its checksum. A payload of more than
/// `max_bytes` is an error. The block may take any time, if no pause is longer than `idle`.
async fn read_block(
    recv: &mut quinn::RecvStream,
    window: &ReceiveWindow,
    max_bytes: usize,
    idle: Duration,
) -> Result<Arrived, Violation> {
    let mut head = [0; BLOCK_BYTES];
    match tokio::time::timeout(idle, recv.read_exact(&mut head)).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) => return Ok(Arrived::End),
        Err(_) => return Ok(Arrived::Nothing),
    }
    let head = BlockHead::decode(head).map_err(ExchangeError::BlockHead)?;
    if head.len() > max_bytes {
        return Err(Violation::MessageTooLarge { max_bytes });
    }

    let mut bytes = vec![0; head.len()];
    let mut filled = 0;
    while filled < bytes.len() {
        let Ok(read) = tokio::time::timeout(idle, recv.read(&mut bytes[filled..])).await else {
            return Ok(Arrived::Nothing);
        };
        let Ok(Some(read)) = read else { return Ok(Arrived::End) };

        // Reports the bytes to flow control after each read, so that the receive window can grow in
        // the middle of a block. With a small window, one block would take many round trips.
        window.read(read);
        filled += read;
    }
    Ok(Arrived::Block(head, bytes))
}

/// Sends a message with a block header. Returns `false` if the client is gone or does not read.
async fn send_message<T: Serialize>(send: &mut quinn::SendStream, message: &T) -> bool {
    let Ok(bytes) = wire::encode::<MAX_MESSAGE_BYTES>(message) else { return false };
    write(send, message_block(&bytes)).await
}

async fn write(send: &mut quinn::SendStream, bytes: Bytes) -> bool {
    write_all(send, bytes, READER_STALL).await.is_ok()
}

/// A download is ended if the client accepts no chunk for this long. The client can resume at its
/// first missing chunk.
const READER_STALL: Duration = Duration::from_secs(30);
