//! Looks up the time of the last record that a trim deletes.
//!
//! The lookup is best effort. A trim may be the remedy for a slow or damaged disk, or for a bucket
//! that does not answer, so it goes ahead without a time that cannot be read at once.

use std::time::Duration;

use graven_replica::workers::streams::directory::Entries;
use graven_replica::workers::streams::trim_time::last_time_before;
use graven_replica::{LogOffset, LogTrim, StreamOffset};
use tokio::time::timeout;

use crate::context::{ReplicatedLog, Storage};
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::{inspect, read_index};

/// Enough for a few reads of a busy disk.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A trim of the log up to `before`, with the time of its last record.
pub(crate) async fn timed_trim(log: &ReplicatedLog, storage: &Storage, before: LogOffset) -> LogTrim {
    let lookup = async {
        let last = before.checked_sub(1)?;
        // The record may be acknowledged, and not yet readable here.
        let is_readable = || last.0 < log.view.borrow().next_offset;
        if !is_readable() {
            read_index(log).await.ok().filter(|_| is_readable())?;
        }

        let reader = storage.records.clone();
        let read = move || Waiter::Hurried.run(|| reader.frame_at(last));
        let frame = with_permit(&storage.disk_reads.old, read).await.ok()?.ok()??;
        let header = frame.header();
        (header.base_offset..header.next_offset()).contains(&last.0).then_some(header.timestamp_ms)
    };
    LogTrim::new(before, timeout(LOOKUP_TIMEOUT, lookup).await.ok().flatten())
}

/// The timestamp of the last record that the stream `id` has before the offset `before`.
pub(crate) async fn last_in_stream(
    log: &ReplicatedLog,
    storage: &Storage,
    id: u64,
    before: StreamOffset,
) -> Option<u64> {
    let current = || async { inspect(log, move |replica| replica.streams().get(id).cloned()).await.ok().flatten() };
    let lookup = async {
        let mut stream = current().await?;
        if stream.next_offset() < before {
            read_index(log).await.ok()?;
            stream = current().await?;
        }

        let reader = storage.records.clone();
        let log_first = LogOffset(log.view.borrow().first_offset);
        let read =
            move || Waiter::Hurried.run(|| last_time_before(&mut Entries::new(&reader, log_first), &stream, before));
        with_permit(&storage.disk_reads.old, read).await.ok()?.ok()?
    };
    timeout(LOOKUP_TIMEOUT, lookup).await.ok()?
}
