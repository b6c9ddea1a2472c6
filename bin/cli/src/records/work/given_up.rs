//! Reports the records that a work queue has given up on without a failure of the command.
//!
//! A take does not tell its worker of such records: those that are too large or trimmed, and those
//! whose last lease has ended. So the worker watches the cursor's count of dead letters, and reads
//! the new letters.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use graven_net::client::{Client, Item, NamedStream, Start, SubscribeOptions};
use graven_net::wall_clock::now_ms;
use graven_protocol::positions::RecordId;
use graven_protocol::record_fields::JsonBytes;
use graven_protocol::work::dead_letter_stream;
use graven_replica::features::work::queue::{LEASE_ENDED, TOO_LARGE, TRIMMED};
use serde::Deserialize;

use super::Work;
use crate::context::quoted;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{records, warn};

/// Describing the cursor of a large topic is costly, so a worker does that rarely.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// Dead letters count as new from this long before the worker's start, because the leader's clock
/// may be behind.
const CLOCK_SLACK_MS: u64 = 60_000;
const MOVE_POLL: Duration = Duration::from_millis(100);

/// Warns of the dead letters that the queue makes while a worker runs.
pub(super) struct GivenUp<'a> {
    args: &'a Work,
    client: &'a Client,
    since_ms: u64,
    checked: HashMap<u32, Checked>,
}

/// The last check of one partition.
#[derive(Default)]
struct Checked {
    /// The cursor's count of records that were moved to the dead letter stream.
    failed: u64,
    /// The last dead letter that was read. The next check resumes at its time, because the offsets
    /// begin again if the dead letter stream is dropped.
    last_letter: Option<RecordId>,
}

impl<'a> GivenUp<'a> {
    pub(super) fn new(args: &'a Work, client: &'a Client) -> GivenUp<'a> {
        GivenUp { args, client, since_ms: now_ms().saturating_sub(CLOCK_SLACK_MS), checked: HashMap::new() }
    }

    /// Checks periodically. Never returns.
    pub(super) async fn watch(&mut self) -> CliResult {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            // If this check fails, the next one finds the dead letters that it missed.
            let _ = self.check().await;
        }
    }

    /// Warns of the dead letters since the last check. Cancel safe.
    pub(super) async fn check(&mut self) -> CliResult {
        let args = self.args;
        for (partition, failed) in self.failed_counts().await? {
            let checked = self.checked.entry(partition).or_default();
            if failed == checked.failed {
                continue;
            }

            let letters = self.client.stream(&dead_letter_stream(&args.stream_of(partition)));
            let last = checked.last_letter;
            let start = Start::Time(last.map_or(self.since_ms, |last| last.timestamp));
            let visit = |id: RecordId, letter: Letter| {
                if last.is_some_and(|last| id.timestamp == last.timestamp && id.offset <= last.offset) {
                    return;
                }

                checked.last_letter = Some(id);
                if letter.cursor == args.cursor && [TOO_LARGE, TRIMMED, LEASE_ENDED].contains(&letter.error.as_str()) {
                    warn(format_args!("{}; see {}", letter.describe(args, partition), letters.name()));
                }
            };
            read_letters(&letters, start, visit).await?;
            checked.failed = failed;
        }
        Ok(())
    }

    /// The number of records that the queue has given up on, by partition.
    async fn failed_counts(&self) -> CliResult<Vec<(u32, u64)>> {
        let GivenUp { args, client, .. } = self;
        if let Some(topic) = args.whole_topic() {
            let info = client.topic_cursor(topic, &args.cursor).info().await?.unwrap_or_default();
            return Ok(info.partitions.iter().map(|cursor| (cursor.partition, cursor.failed)).collect());
        }

        let partition = args.partition.unwrap_or(0);
        let info = args.source(client).cursor(&args.cursor).info().await?;
        Ok(Vec::from_iter(info.map(|info| (partition, info.failed))))
    }
}

/// Fails if a dead letter of `cursor` in `letters` was too large for `--failed` to get. The queue
/// of `--failed` has then moved it to `STREAM/failed/failed`. The check fails while it is there.
pub(super) async fn check_none_too_large(client: &Client, letters: &NamedStream, cursor: &str) -> CliResult {
    let info = letters.cursor(cursor).info().await?;
    if info.is_none_or(|info| info.failed == 0) {
        return Ok(());
    }

    let moved = client.stream(&dead_letter_stream(letters.name()));
    let name = moved.name();
    let mut count = 0_u64;
    let visit = |_, outer: Letter| {
        // `--failed` also comes across the dead letters of other queues. The inner letter names its
        // queue, unless its metadata was too long to be copied.
        let inner = outer.meta.and_then(|JsonBytes(meta)| serde_json::from_slice::<Letter>(&meta).ok());
        let is_own = outer.cursor == cursor && inner.is_none_or(|inner| inner.cursor == cursor);
        count += u64::from(is_own && outer.error == TOO_LARGE);
    };
    match read_letters(&moved, Start::Beginning, visit).await {
        // The right to a stream covers `STREAM/failed`, but not `STREAM/failed/failed`.
        Err(Failure::Error(error)) if error.code == ErrorCode::Forbidden => {
            warn(format_args!("some dead letters could not be delivered; ask an admin to look at {name}"));
        }
        read => read?,
    }

    if count == 0 {
        return Ok(());
    }
    let argument = quoted(Path::new(name));
    let message = format!(
        "{count} of the records in {} are not handled, because they are {TOO_LARGE}; get them with `graven read \
         --stream {argument}`, and then run `graven stream drop {argument}`",
        letters.name()
    );
    Err(Failure::new(ErrorCode::TooLarge, message).with("failed", count))
}

/// Waits until the leader has moved the records that `cursor` has given up on in `stream`. Fails if
/// that takes longer than `patience`.
pub(super) async fn await_moves(stream: &NamedStream, cursor: &str, patience: Duration) -> CliResult {
    let began = Instant::now();
    loop {
        let unfinished = stream.cursor(cursor).info().await?.map(|info| info.unfinished).unwrap_or_default();
        let Some(record) = unfinished.iter().find(|record| record.state == "failed") else { return Ok(()) };

        if began.elapsed() > patience {
            let message = format!("record {} of {} is not handled: {}", record.offset, stream.name(), record.error);
            return Err(Failure::new(ErrorCode::Conflict, message));
        }
        tokio::time::sleep(MOVE_POLL).await;
    }
}

/// Passes each dead letter from `start` to the present end to `visit`, with the letter's id.
async fn read_letters(letters: &NamedStream, start: Start, mut visit: impl FnMut(RecordId, Letter)) -> CliResult {
    let Some(info) = letters.info().await? else { return Ok(()) };
    let mut options = SubscribeOptions::new(start);
    options.until = Some(info.next_offset);
    options.skip_trimmed = true;

    let mut items = letters.subscribe_with(options).await?;
    if items.from() >= info.next_offset {
        return Ok(());
    }
    while let Some(item) = items.next().await {
        // Trimmed dead letters were deleted on purpose.
        let Item::Records(batch) = item? else { continue };
        for record in batch.iter() {
            if let Ok(letter) = serde_json::from_slice(&record.meta) {
                visit(RecordId { offset: record.offset, timestamp: record.timestamp }, letter);
            }
        }
    }
    Ok(())
}

/// The metadata of a dead letter.
#[derive(Deserialize)]
struct Letter {
    offset: u64,
    cursor: String,
    error: String,
    trimmed: Option<Trimmed>,
    /// The metadata of the original record.
    meta: Option<JsonBytes>,
}

#[derive(Deserialize)]
struct Trimmed {
    from: u64,
    to: u64,
}

impl Letter {
    fn describe(&self, args: &Work, partition: u32) -> String {
        let first = args.label(partition, self.offset);
        match self.trimmed.as_ref().map(|trimmed| trimmed.to.saturating_sub(trimmed.from)) {
            Some(count @ 2..) => {
                format!("{} from offset {first} were trimmed before they were handled", records(count))
            }
            _ => format!("the queue has given up on record {first}: {}", self.error),
        }
    }
}
