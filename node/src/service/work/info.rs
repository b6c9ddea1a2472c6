//! Describes the cursors of streams: their lag, and their unfinished records.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_net::wall_clock::now_ms;
use graven_protocol::work::{CursorInfo, CursorName, DescribeCursors, MostLagging, Unfinished};
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::queue::{Delivery, State, WorkQueue};
use graven_replica::workers::streams::directory::Entries;
use graven_replica::workers::streams::reader::StreamCursor;
use graven_replica::{LogOffset, StreamOffset};

use super::{named, stream_of};
use crate::context::NodeContext;
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::{report, report_linearizable};
use crate::requests::refused::Refused;
use crate::service::access::reach::Reach;
use crate::service::operations::execute::Execute;
use crate::service::streams::feed::unread;

/// Cursors per page of a listing. Kept small because each cursor may cost a read of the log, to
/// find the age of its oldest record.
pub(crate) const PAGE: usize = 256;
/// Searches for records in one call to a reading thread. A cancelled request ends after that call.
const SEARCHES_AT_ONCE: usize = 32;

pub(super) type CursorRows = Vec<(Arc<Stream>, CursorInfo)>;

impl Execute for DescribeCursors {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(Vec<CursorInfo>, bool), Refused> {
        let reach = Reach::of(caller);
        let mut found = match self {
            DescribeCursors::One(cursor) => {
                let key = (stream_of(&context.log, caller, &cursor).await?.info.id, cursor.name);
                let find = move |tables: &TableView| {
                    let stream = tables.streams().get(key.0)?;
                    let queue = tables.stream_cursors().get(&key)?;
                    let (stream, info) = describe(tables, stream, &key.1, queue);
                    Some((stream, CursorInfo { unfinished: queue.unfinished.iter().map(unfinished).collect(), ..info }))
                };
                Vec::from_iter(report_linearizable(&context.log, find).await?)
            }
            DescribeCursors::List { stream, after } => {
                if let Some(stream) = &stream {
                    named(&context.log, caller, stream, Access::Read).await?;
                }
                let after = after.unwrap_or(CursorName { stream: String::new(), name: String::new() });
                report_linearizable(&context.log, move |tables| list(tables, &reach, stream.as_deref(), &after)).await?
            }
            DescribeCursors::Lagging => return Ok((lagging(context, reach, PAGE).await?, false)),
        };

        let more = found.len() > PAGE;
        found.truncate(PAGE);
        Ok((with_ages(context, found).await, more))
    }
}

impl Execute for MostLagging {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Vec<CursorInfo>, Refused> {
        Ok(lagging(context, Reach::of(caller), PAGE.min(self.0.into())).await?)
    }
}

/// Lists the cursors that sort after `after`, by stream name and then by cursor name.
/// `only` limits the list to one stream. Returns up to `PAGE + 1` cursors, so that the caller can
/// tell whether more follow.
fn list(tables: &TableView, reach: &Reach, only: Option<&str>, after: &CursorName) -> CursorRows {
    let current = tables.streams().named(only.unwrap_or(&after.stream));
    let later = reach.list(tables.streams(), Access::Read, "", &after.stream).take_while(|_| only.is_none());
    let streams =
        current.map(|stream| (stream, after.name.as_str())).into_iter().chain(later.map(|stream| (stream, "")));
    let cursors = streams.flat_map(|(stream, after)| {
        tables.stream_cursors().of_stream(stream.info.id, after).map(move |(name, queue)| (stream, name, queue))
    });
    let allowed = cursors.filter(|(stream, name, _)| reach.has_cursor(tables.streams(), &stream.info.name, name));
    allowed.take(PAGE + 1).map(|(stream, name, queue)| describe(tables, stream, name, queue)).collect()
}

/// Returns the `count` cursors with the largest lag, from this node's local state.
pub(crate) async fn lagging(context: &NodeContext, reach: Reach, count: usize) -> Result<Vec<CursorInfo>, Failure> {
    let find = move |tables: &TableView| -> CursorRows {
        let all = tables
            .stream_cursors()
            .iter()
            .filter_map(|((id, name), queue)| Some((tables.streams().get(*id)?, name, queue)));
        let mut all: Vec<_> =
            all.filter(|(stream, name, _)| reach.has_cursor(tables.streams(), &stream.info.name, name)).collect();
        all.sort_by_cached_key(|(stream, _, queue)| std::cmp::Reverse(stream.next_offset().since(queue.offset())));
        all.into_iter().take(count).map(|(stream, name, queue)| describe(tables, stream, name, queue)).collect()
    };
    Ok(with_ages(context, report(&context.log, find).await?).await)
}

pub(super) fn describe(
    tables: &TableView,
    stream: &Arc<Stream>,
    name: &str,
    queue: &WorkQueue,
) -> (Arc<Stream>, CursorInfo) {
    let info = CursorInfo {
        name: name.to_owned(),
        stream: stream.info.name.clone(),
        offset: queue.offset().0,
        lag: stream.next_offset().since(queue.next) + queue.unfinished.len() as u64,
        still_ms: now_ms().saturating_sub(queue.moved_ms),
        workers: holders(queue).collect::<HashSet<_>>().len() as u64,
        failed: queue.failed,
        full: tables.stream_cursors().is_full(queue),
        ..CursorInfo::default()
    };
    (Arc::clone(stream), info)
}

/// The names of the workers that hold an unexpired lease, one item for each leased record.
pub(super) fn holders(queue: &WorkQueue) -> impl Iterator<Item = &str> {
    let now_ms = now_ms();
    queue
        .unfinished
        .values()
        .filter(move |delivery| delivery.state == State::Held && delivery.until_ms > now_ms)
        .map(|delivery| &*delivery.holder)
}

pub(crate) fn unfinished((offset, delivery): (&StreamOffset, &Delivery)) -> Unfinished {
    let state = match delivery.state {
        State::Held if delivery.until_ms > now_ms() => "held",
        State::Held | State::Waiting => "waiting",
        State::Failed { .. } => "failed",
    };

    Unfinished {
        offset: offset.0,
        state: state.to_owned(),
        attempt: delivery.failures + 1,
        holder: delivery.holder.clone(),
        since: delivery.since_ms,
        until: delivery.until_ms,
        error: delivery.error.clone(),
    }
}

/// When each of these records was appended; `None` if it is trimmed or unreadable.
pub(crate) async fn timestamps(context: &NodeContext, records: &[(Arc<Stream>, StreamOffset)]) -> Vec<Option<u64>> {
    let mut timestamps = Vec::new();
    for chunk in records.chunks(SEARCHES_AT_ONCE) {
        let count = chunk.len();
        let chunk = chunk.to_vec();
        let storage = Arc::clone(&context.storage);
        let log_first = LogOffset(context.log.view.borrow().first_offset);

        let search = move || {
            let entries = &mut Entries::new(&storage.records, log_first);
            let find = |(stream, offset): &(Arc<Stream>, StreamOffset)| {
                let found = Waiter::Hurried.run(|| StreamCursor::timestamp_at(entries, stream, *offset));
                found.map_err(|error| unread(&storage, &error)).ok().flatten()
            };
            Vec::from_iter(chunk.iter().map(find))
        };
        let found = with_permit(&context.storage.disk_reads.old, search).await;
        timestamps.extend(found.unwrap_or_else(|_| vec![None; count]));
    }
    timestamps
}

/// Fills in the age of each cursor's oldest unacknowledged record.
pub(super) async fn with_ages(context: &NodeContext, found: CursorRows) -> Vec<CursorInfo> {
    // Cursors that point at the same record share one search for that record.
    let mut positions = HashMap::new();
    let mut records = Vec::new();
    for (stream, info) in found.iter().filter(|(stream, info)| info.offset < stream.info.next_offset) {
        if let Entry::Vacant(new) = positions.entry((stream.info.id, info.offset)) {
            new.insert(records.len());
            records.push((Arc::clone(stream), StreamOffset(info.offset)));
        }
    }
    let timestamps = timestamps(context, &records).await;

    let now_ms = now_ms();
    let with_age = |(stream, mut info): (Arc<Stream>, CursorInfo)| {
        if let Some(&at) = positions.get(&(stream.info.id, info.offset)) {
            // If the record is trimmed or unreadable, its timestamp is unknown. Use the time since
            // the cursor last moved instead.
            info.lag_ms = timestamps[at].map_or(info.still_ms, |timestamp| now_ms.saturating_sub(timestamp));
        }
        info
    };
    found.into_iter().map(with_age).collect()
}
