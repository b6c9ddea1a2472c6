//! Finds the last N records of the whole log, among the gaps that streams have left.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_replica::LogOffset;
use graven_replica::features::streams::table::DroppedRecords;
use tokio::time::{Instant, timeout_at};

use super::drop_filter::visible_offsets;
use super::subscriptions::NodeFeed;
use crate::context::NodeContext;

/// How long the search may take. A client gives a node five seconds to accept a subscription.
const SEARCH_MAX: Duration = Duration::from_secs(3);
/// The most offsets that one step of the search reads. This bounds its list of ranges to 16 MiB.
const STEP_OFFSETS_MAX: u64 = 1 << 20;
const READ_BYTES: usize = 256 << 10;

/// The offset at which the last `count` records in `log` begin. The search goes backwards, in
/// growing steps, and fails if it takes too long.
pub(super) async fn find(context: &NodeContext, log: Range<LogOffset>, count: u64) -> Result<LogOffset, Failure> {
    let dropped = Arc::clone(&context.log.dropped.borrow());
    let gaps_end = dropped.end().max(context.storage.records.list().complete_from());
    let deadline = Instant::now() + SEARCH_MAX;

    // The search needs `missing` more records before `end`.
    let mut end = log.end;
    let mut missing = count;
    let mut step = count;
    loop {
        let latest = end.saturating_sub(missing).max(log.start);
        if missing == 0 || latest == log.start || latest >= gaps_end {
            return Ok(latest);
        }

        let from = end.saturating_sub(step.min(STEP_OFFSETS_MAX)).max(log.start);
        let Ok(found) = timeout_at(deadline, visible(context, &dropped, from..end)).await else {
            let message = format!(
                "the last {count} records were not found in time among the deleted ones; they begin before offset \
                {latest}, so start at an offset or a time, or read a stream"
            );
            return Err(Failure::refused(ErrorCode::Unavailable, message));
        };
        for offsets in found?.into_iter().rev() {
            let len = offsets.end - offsets.start;
            if len >= missing {
                return Ok(LogOffset(offsets.end - missing));
            }
            missing -= len;
        }
        end = from;
        step = step.saturating_mul(4);
    }
}

/// The offsets in `range` at which a reader gets records, in ascending order.
async fn visible(
    context: &NodeContext,
    dropped: &DroppedRecords,
    range: Range<LogOffset>,
) -> Result<Vec<Range<u64>>, Failure> {
    let mut feed = NodeFeed::new(&context.log, &context.storage, range.start, Some(range.end));
    let mut found = Vec::new();
    loop {
        match feed.next(READ_BYTES).await {
            FeedItem::Frames(frames) => {
                for frame in &frames {
                    let parts = visible_offsets(frame, dropped)?.into_iter();
                    let within = parts.map(|part| part.start.max(range.start.0)..part.end.min(range.end.0));
                    found.extend(within.filter(|part| !part.is_empty()));
                }
            }
            FeedItem::Done => return Ok(found),
            FeedItem::End(failure) => return Err(failure),
            FeedItem::Trimmed { .. } | FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
        }
        // A read from memory never waits, and this thread has other clients.
        tokio::task::yield_now().await;
    }
}
