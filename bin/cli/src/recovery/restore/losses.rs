//! Reports what a restore from a damaged bucket lacks.

use graven_node::bucket::restore::{Loss, Lost};
use graven_replica::workers::bucket::missing::MissingRecords;
use serde_json::{Value, json};

use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, out};

/// An error message lists at most this many losses, and at most this many streams per loss.
const NAMED_MAX: usize = 4;

/// The error for a restore that would lose data, if `--allow-loss` was not given.
pub(super) fn refusal(losses: &[Loss]) -> Failure {
    let describe = |loss: &Loss| match &loss.streams[..] {
        [] => summary(loss),
        streams => format!("{} ({})", summary(loss), first_few(streams, records, ", ")),
    };
    let next = match losses {
        [Loss { lost: Lost::Tail(offset), .. }] => {
            format!("`--until {offset}` or `--allow-loss` restores everything before it")
        }
        _ => "`--allow-loss` restores the rest".to_owned(),
    };

    let message = format!("{}; {next}", first_few(losses, describe, "; "));
    Failure::new(ErrorCode::Damaged, message).with("losses", to_json(losses))
}

/// Lists all losses on stdout, so that `--quiet` does not hide them.
pub(super) fn print(losses: &[Loss], global: &Global) -> CliResult {
    for loss in losses {
        out::print(&format!("# {}\n", summary(loss)))?;
        for missing in &loss.streams {
            out::print(&format!("#   missing: {}\n", records(missing)))?;
        }
    }

    if losses.iter().any(|loss| matches!(loss.lost, Lost::File(_))) {
        let next = "archiving waits for a missing file, so see \"From a damaged bucket\" in docs/operate/bucket.md";
        out::note(global, format_args!("these records read as damaged, and so may earlier ones; {next}"));
    }
    Ok(())
}

pub(super) fn to_json(losses: &[Loss]) -> Value {
    let of_stream = |MissingRecords { stream, offsets }: &MissingRecords| json!({"stream": stream, "first_offset": offsets.start, "next_offset": offsets.end});
    let of_loss = |loss: &Loss| {
        let mut value = match &loss.lost {
            Lost::Tail(offset) => json!({"first_offset": offset, "next_offset": null}),
            Lost::File(offsets) => json!({"first_offset": offsets.start, "next_offset": offsets.end}),
            Lost::Snapshot(name) => json!({"snapshot": name}),
        };
        value["problem"] = json!(loss.cause.to_string());
        value["streams"] = loss.streams.iter().map(of_stream).collect();
        value
    };
    losses.iter().map(of_loss).collect()
}

fn summary(loss: &Loss) -> String {
    let lost = match &loss.lost {
        Lost::Tail(offset) => format!("the log from offset {offset} on"),
        Lost::File(offsets) => format!("records between the log's offsets {} and {}", offsets.start, offsets.end - 1),
        Lost::Snapshot(name) => format!("the snapshot {name}"),
    };
    format!("{}, so the restore lacks {lost}", loss.cause)
}

fn records(MissingRecords { stream, offsets }: &MissingRecords) -> String {
    format!("offsets {} to {} of the stream {}", offsets.start, offsets.end - 1, out::column(stream))
}

fn first_few<T>(items: &[T], describe: impl Fn(&T) -> String, separator: &str) -> String {
    let mut parts: Vec<String> = items.iter().take(NAMED_MAX).map(describe).collect();
    if items.len() > NAMED_MAX {
        parts.push(format!("and {} more", items.len() - NAMED_MAX));
    }
    parts.join(separator)
}
