//! Looks up offsets by record timestamp, for `ListOffsets`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_node::handle::{OldRecords, Partition, StreamReads, TimeQuery, TimeSearch};
use graven_protocol::record_time::Clock;
use graven_replica::{LogOffset, StreamOffset};
use tracing::info;

use crate::errors::{Code, Error};
use crate::topics::settings::clock;

/// A scan releases its disk read permit after this many bytes, so that other readers get a turn.
const STEP_BYTES: usize = 4 << 20;
/// Time limit for all scans of one request. Java clients time out after this long, and the scans of
/// their retries would pile up.
pub(crate) const SCAN_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of streams in the cache `Surveys`. At this limit, the cache is cleared.
const SURVEYS_MAX: usize = 1 << 17;

/// A cache of timestamp summaries, by stream id. Each summary covers the stream's "old" records:
/// those written before graven 0.1.3, whose appends do not store the highest timestamp so far.
#[derive(Debug, Default)]
pub(crate) struct Surveys(Mutex<HashMap<u64, OldRecords>>);

impl Surveys {
    /// Continues to scan the timestamps of a partition's records from before graven 0.1.3, and
    /// returns their summary. Fails if the partition has such records and the scan is incomplete,
    /// because a search could miss one. The client's retry continues the scan.
    pub(crate) async fn advance(
        &self,
        reads: &StreamReads,
        partition: &Partition,
        deadline: Instant,
    ) -> Result<OldRecords, Code> {
        let stream = &partition.stream;
        let mut old = self.lock().get(&stream.info.id).copied().unwrap_or_default();
        if clock(partition.topic.settings()) == Clock::Append || old.is_complete(stream) {
            return Ok(old);
        }

        let id = stream.info.id;
        let is_first = !self.lock().contains_key(&id);
        let mut can_read = true;
        while can_read && !old.is_complete(stream) && Instant::now() < deadline {
            let stream = Arc::clone(stream);
            let mut reading = reads.spawn(LogOffset::ZERO, move |reads| {
                // The scan may need data from the bucket. Wait for it only if this stream is known
                // to have records from before 0.1.3. A hanging bucket must not block searches in
                // streams without such records.
                let may_wait = old.exist();
                let step = || old.survey(&mut reads.entries(), &stream, STEP_BYTES).is_ok();
                let has_read = if may_wait { reads.hurried(step) } else { reads.without_waiting(step) };
                (old, has_read)
            });
            (old, can_read) = reading.result().await.unwrap_or((old, false));
            // Stored after each step, because the client may give up before the deadline.
            self.lock().insert(id, old);
        }

        if old.is_complete(stream) {
            return Ok(old);
        }
        if old.exist() {
            return Err(Code::RequestTimedOut);
        }

        if is_first {
            let message = "a search by time could not check whether the oldest records are from before 0.1.3; if so, \
                           it may have missed those whose timestamps are later than their append";
            info!(stream = stream.info.name, "{message}");
        }
        Ok(old)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, OldRecords>> {
        let mut surveys = lock(&self.0);
        if surveys.len() >= SURVEYS_MAX {
            surveys.clear();
        }
        surveys
    }
}

/// A timestamp and an offset in a `ListOffsets` response. Either is -1 if it is absent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedOffset {
    pub(crate) timestamp_ms: i64,
    pub(crate) offset: i64,
}

impl TimedOffset {
    pub(crate) const NONE: TimedOffset = TimedOffset { timestamp_ms: -1, offset: -1 };

    pub(crate) fn untimed(offset: StreamOffset) -> TimedOffset {
        TimedOffset { timestamp_ms: -1, offset: offset.0.cast_signed() }
    }
}

/// Finds the record that `query` asks for; [`TimedOffset::NONE`] if there is no such record.
pub(crate) async fn find(
    reads: &StreamReads,
    partition: &Partition,
    query: TimeQuery,
    old: OldRecords,
    deadline: Instant,
) -> Result<TimedOffset, Code> {
    let clock = clock(partition.topic.settings());
    let mut begun = None;
    loop {
        // Check the deadline before the first read too, because a request may repeat a partition
        // many times.
        if Instant::now() >= deadline {
            return Err(Code::RequestTimedOut);
        }

        let stream = Arc::clone(&partition.stream);
        let step = move |reads: &StreamReads| {
            reads.first_offset()?;
            let entries = &mut reads.entries();
            let to_failure = |error| reads.failure(&error);
            let mut search = match begun {
                Some(search) => search,
                None => TimeSearch::open_with(entries, &stream, clock, query, old).map_err(to_failure)?,
            };
            search.step(entries, &stream, STEP_BYTES).map_err(to_failure).map(|has_ended| (search, has_ended))
        };

        // Wait only briefly for the bucket, because this request blocks later requests on the same
        // connection. The client retries after an error.
        let mut reading = reads.spawn(LogOffset::ZERO, |reads| reads.hurried(|| step(reads)));
        let (search, has_ended) = reading.result().await.and_then(|step| step).map_err(Error::of_read)?;
        if has_ended {
            let Some(found) = search.found() else { return Ok(TimedOffset::NONE) };
            return Ok(TimedOffset { timestamp_ms: found.timestamp_ms, offset: found.offset.0.cast_signed() });
        }
        begun = Some(search);
    }
}
