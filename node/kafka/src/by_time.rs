//! Looks up offsets by record timestamp, for `ListOffsets`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_node::handle::{Partition, StreamReads};
use graven_replica::streams::time_search::{TimeQuery, TimeSearch};

use super::errors::{Code, Error};
use super::settings::clock;

/// A scan releases its disk read permit after this many bytes, so that other readers get a turn.
const STEP_BYTES: usize = 4 << 20;
/// Time limit for all scans of one request. Java clients time out after this long, and the scans of
/// their retries would pile up.
pub(crate) const SCAN_TIME_MAX: Duration = Duration::from_secs(60);

/// The timestamp and the offset of the record that `query` asks for; both are -1 if there is no
/// such record.
pub(crate) async fn find(
    reads: &StreamReads,
    partition: &Partition,
    query: TimeQuery,
    deadline: Instant,
) -> Result<(i64, i64), Code> {
    let (clock, mut begun) = (clock(partition.topic.settings()), None);
    loop {
        // Check the deadline before the first read too, because a request may repeat a partition
        // many times.
        if Instant::now() >= deadline {
            return Err(Code::RequestTimedOut);
        }
        let stream = Arc::clone(&partition.stream);
        let step = move |reads: &StreamReads| {
            reads.first_offset()?;
            let (entries, unread) = (&mut reads.entries(), |error| reads.failure(&error));
            let mut search = match begun {
                Some(search) => search,
                None => TimeSearch::open(entries, &stream, clock, query).map_err(unread)?,
            };
            search.step(entries, &stream, STEP_BYTES).map_err(unread).map(|has_ended| (search, has_ended))
        };
        // Wait only briefly for the bucket, because this request blocks the connection's later
        // ones. The client retries after an error.
        let mut reading = reads.spawn(0, |reads| reads.hurried(|| step(reads)));
        let (search, has_ended) = reading.result().await.and_then(|step| step).map_err(Error::of_read)?;
        if has_ended {
            return Ok(search.found().map_or((-1, -1), |found| (found.timestamp_ms, found.offset.cast_signed())));
        }
        begun = Some(search);
    }
}
