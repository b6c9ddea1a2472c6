//! `graven work --to`: appends a command's stdout and acknowledges the command's input records in
//! one transaction.

use graven_net::client::{Batch, Client, RequestError, StreamAttributes, Task, Transaction};
use graven_protocol::transactions::TRANSACTION_BYTES_MAX;
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;

use crate::error::{CliResult, ErrorCode, Failure, Outcome};
use crate::{Global, topic_cursors};

/// Creates the stream `out` if needed. Fails if the stream is closed, or if the cluster does not
/// support transactions.
pub(super) async fn prepare(client: &Client, out: &str, global: &Global) -> CliResult {
    let stream = client.stream(out);
    if !stream.create(StreamAttributes::default()).await? && stream.info().await?.is_some_and(|info| info.is_closed) {
        return Err(Failure::new(
            ErrorCode::Closed,
            format!("the stream {out:?} is closed, and takes no more records"),
        ));
    }
    client.transact(Transaction::new().append(out, Batch::new())).await?;
    topic_cursors::note_other_partitions(client, out, global).await;
    Ok(())
}

/// Reads a command's stdout to its end.
///
/// # Errors
/// An error message, as soon as the output exceeds the size limit.
pub(super) async fn read(stdout: Option<ChildStdout>) -> Result<Vec<u8>, String> {
    let mut output = Vec::new();
    if let Some(stdout) = stdout {
        let read = stdout.take(TRANSACTION_BYTES_MAX as u64 + 1).read_to_end(&mut output).await;
        read.map_err(|cause| format!("the output cannot be read: {cause}"))?;
    }
    if output.len() > TRANSACTION_BYTES_MAX {
        return Err(format!("the output has more than {TRANSACTION_BYTES_MAX} bytes"));
    }
    Ok(output)
}

/// Why a command's output was not stored.
pub(super) enum NotStored {
    /// The output is too large, or does not match the stream's content type. Counts as a failure of
    /// the command.
    Invalid(String),
    Other(RequestError),
}

/// Splits `output` into records at the delimiter `end`, appends them to the stream `out`, and
/// acknowledges the task, all in one transaction.
pub(super) async fn store(task: &Task, out: &str, output: &[u8], end: u8) -> Result<(), NotStored> {
    let parts = output.split_inclusive(|byte| *byte == end);
    let records: Batch = parts.map(|part| part.strip_suffix(&[end]).unwrap_or(part)).collect();
    let Err(error) = task.ack_with(Transaction::new().append(out, records)).await else { return Ok(()) };
    let failure = error.failure();
    let is_invalid =
        failure.code == ErrorCode::TooLarge || (failure.code, failure.number("line")) == (ErrorCode::Conflict, Some(1));
    // Remove the line number within the transaction from the error message. The user did not write
    // the transaction, so the number would mean nothing to them.
    let message = failure.message.split_once(": ").filter(|_| failure.number("line").is_some());
    let message = format!("the output for {out:?} is refused: {}", message.map_or(&*failure.message, |(_, it)| it));
    match failure.outcome {
        Outcome::Refused if is_invalid => Err(NotStored::Invalid(message)),
        Outcome::Refused => {
            let mut failure = error.into_failure();
            failure.message = message;
            failure.details.remove("line");
            Err(NotStored::Other(failure.into()))
        }
        Outcome::Unknown => Err(NotStored::Other(error)),
    }
}
