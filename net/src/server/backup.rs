//! Sends a backup of the whole log.

use std::time::Duration;

use bytes::Bytes;
use graven_frame::Frame;
use graven_protocol::backup::{BackupHead, BackupReply};
use graven_protocol::feed::ItemHead;
use graven_protocol::{ErrorCode, MAX_MESSAGE_BYTES};
use tokio::sync::mpsc;

use super::subscribe::{fail as fail_item, frame_items};
use super::{BackupRequest, Caller, Failure, Outcome, Service};
use crate::framing::chunk_writer::{ChunkWriteError, write_all};
use crate::wire;

/// What [`Service::backup`] returns: the header, the checkpoint and the entries to send.
#[derive(Debug)]
pub struct OpenedBackup {
    /// Sent to the client first: the range of log entries, and the size of the checkpoint.
    pub head: BackupHead,
    /// The replicated state before the backup's first log entry; empty if no checkpoint is sent.
    pub checkpoint: Bytes,
    /// The verified log entries `head.first..=head.last`, in batches of some hundred kilobytes. The
    /// receiver is dropped when the client disconnects.
    pub frames: mpsc::Receiver<Result<Vec<Frame>, Failure>>,
}

/// Sends a backup until the client has received all of it or has disconnected.
pub(super) async fn serve<S: Service>(
    service: &S,
    caller: Caller,
    request: BackupRequest,
    send: &mut quinn::SendStream,
) -> Result<(), ChunkWriteError> {
    let OpenedBackup { head, checkpoint, mut frames } = match service.backup(caller, request).await {
        Ok(opened) => opened,
        Err(failure) => return refuse(failure, send).await,
    };

    let last = head.last;
    let mut sent = head.first.saturating_sub(1);
    write(send, reply(&BackupReply::Accepted(head))).await?;
    write(send, checkpoint).await?;

    while let Some(batch) = frames.recv().await {
        let batch = match batch {
            Ok(batch) => batch,
            Err(failure) => return Ok(fail_item(failure, send).await?),
        };
        sent = batch.last().map_or(sent, |frame| frame.header().index);

        let chunks = frame_items(&batch);
        drop(batch);
        for chunk in chunks {
            write(send, chunk).await?;
        }
    }

    if sent < last {
        let message = "the node is shutting down; the backup continues at another one";
        return Ok(fail_item(Failure::refused(ErrorCode::Unavailable, message), send).await?);
    }
    write(send, ItemHead::Done.encode()).await
}

pub(super) async fn refuse(mut failure: Failure, send: &mut quinn::SendStream) -> Result<(), ChunkWriteError> {
    failure.outcome = Outcome::Refused;
    write(send, reply(&BackupReply::Refused(failure))).await
}

fn reply(reply: &BackupReply) -> Bytes {
    wire::encode_prefixed::<MAX_MESSAGE_BYTES>(reply).unwrap_or_default().into()
}

async fn write(send: &mut quinn::SendStream, bytes: Bytes) -> Result<(), ChunkWriteError> {
    write_all(send, bytes, WRITE_STALL).await
}

/// A backup is aborted when its client reads nothing for this long. Otherwise a stalled client
/// would tie up one of the node's threads.
const WRITE_STALL: Duration = Duration::from_secs(30);
