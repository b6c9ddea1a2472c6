//! `graven work --to`: appends a command's stdout and acknowledges the command's input records in
//! one transaction.

use graven_net::client::{Batch, Client, RequestError, StreamAttributes, Task, Transaction};
use graven_node::render::input::InputFormat;
use graven_protocol::topic_work::CountPartitions;
use graven_protocol::transactions::TRANSACTION_BYTES_MAX;
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;

use super::{Format, Work};
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure, Outcome};
use crate::out::note;

/// Where and how the output of commands is stored.
pub(super) struct Output<'a> {
    name: &'a str,
    is_topic: bool,
    format: Format,
    terminator: u8,
}

impl Output<'_> {
    pub(super) fn of(args: &Work) -> Option<Output<'_>> {
        Some(Output {
            name: args.to.as_ref().or(args.to_topic.as_ref())?,
            is_topic: args.to_topic.is_some(),
            format: args.to_format.unwrap_or(Format::Raw),
            terminator: args.terminator(),
        })
    }

    /// Creates the stream if needed. Fails if the stream is closed, or if the cluster does not
    /// support transactions.
    pub(super) async fn prepare(&self, client: &Client, global: &Global) -> CliResult {
        let name = self.name;
        let stream = client.stream(name);
        if !stream.create(StreamAttributes::default()).await? && stream.info().await?.is_some_and(|info| info.is_closed)
        {
            let message = format!("the stream {name:?} is closed, and takes no more records");
            return Err(Failure::new(ErrorCode::Closed, message));
        }
        client.transact(Transaction::new().append(name, Batch::new())).await?;

        if !self.is_topic
            && let Ok(count @ 2..) = client.run(&CountPartitions(name.to_owned())).await
        {
            let advice = "--to appends only to partition 0, --to-topic to the partition of each key";
            note(global, format_args!("{name} has {count} partitions; {advice}"));
        }
        Ok(())
    }

    /// Appends the records in `output` and acknowledges the task, in one transaction.
    pub(super) async fn store(&self, task: &Task, output: &[u8]) -> Result<(), NotStored> {
        let records = self.records(output).map_err(NotStored::Invalid)?;
        let transaction = if self.is_topic {
            Transaction::new().append_topic(self.name, records)
        } else {
            Transaction::new().append(self.name, records)
        };
        task.ack_with(transaction).await.map(drop).map_err(|error| not_stored(error, self.name))
    }

    fn records(&self, output: &[u8]) -> Result<Batch, String> {
        let lines = output.split_inclusive(|byte| *byte == self.terminator);
        let lines = lines.map(|line| line.strip_suffix(&[self.terminator]).unwrap_or(line));
        if self.format == Format::Raw {
            return Ok(lines.collect());
        }

        let mut records = Batch::new();
        for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.trim_ascii().is_empty()) {
            let record = InputFormat::Json.record(line).map_err(|why| format!("output line {number} {why}"))?;
            if let Some((meta, payload)) = record {
                records.push_with_meta(meta, payload).map_err(|why| format!("output line {number}: {why}"))?;
            }
        }
        Ok(records)
    }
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

fn not_stored(error: RequestError, out: &str) -> NotStored {
    let failure = error.failure();
    let is_invalid =
        failure.code == ErrorCode::TooLarge || (failure.code, failure.number("line")) == (ErrorCode::Conflict, Some(1));

    // Remove the line number within the transaction from the error message. The user did not write
    // the transaction, so the number would mean nothing to them.
    let mut failure = failure.clone().without_line();
    failure.message = format!("the output for {out:?} is refused: {}", failure.message);

    match failure.outcome {
        Outcome::Refused if is_invalid => NotStored::Invalid(failure.message),
        Outcome::Refused => NotStored::Other(failure.into()),
        Outcome::Unknown => NotStored::Other(error),
    }
}
