//! Describes the cursors of streams: their lag, and their unfinished records.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_net::wall_clock::now_ms;
use graven_protocol::work::{CursorInfo, CursorName, DescribeCursors, Unfinished};
use graven_replica::StreamOffset;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::queue::{Delivery, State, WorkQueue};

use super::reads::read;
use super::{named, stream_of};
use crate::context::NodeContext;
use crate::requests::ask::{report, report_linearizable};
use crate::requests::refused::Refused;
use crate::service::access::reach::Reach;
use crate::service::operations::execute::Execute;

/// Cursors per page of a listing. Kept small because each cursor may cost a read of the log, to
/// find the age of its oldest record.
const PAGE: usize = 256;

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
            DescribeCursors::Lagging => return Ok((lagging(context, reach).await?, false)),
        };

        let more = found.len() > PAGE;
        found.truncate(PAGE);
        Ok((with_ages(context, found).await?, more))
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

/// Returns one page of the cursors with the largest lag, from this node's local state.
pub(crate) async fn lagging(context: &NodeContext, reach: Reach) -> Result<Vec<CursorInfo>, Failure> {
    let find = move |tables: &TableView| -> CursorRows {
        let all = tables
            .stream_cursors()
            .iter()
            .filter_map(|((id, name), queue)| Some((tables.streams().get(*id)?, name, queue)));
        let mut all: Vec<_> =
            all.filter(|(stream, name, _)| reach.has_cursor(tables.streams(), &stream.info.name, name)).collect();
        all.sort_by_cached_key(|(stream, _, queue)| std::cmp::Reverse(stream.next_offset().since(queue.offset())));
        all.into_iter().take(PAGE).map(|(stream, name, queue)| describe(tables, stream, name, queue)).collect()
    };
    with_ages(context, report(&context.log, find).await?).await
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

/// When a record was appended; `None` if the record is trimmed or unreadable.
pub(crate) async fn timestamp_at(context: &NodeContext, stream: Arc<Stream>, offset: StreamOffset) -> Option<u64> {
    Some(
        read(&context.log, &context.storage, &context.work, stream, None, vec![(offset, 0)], 0)
            .await
            .ok()?
            .found
            .pop()?
            .timestamp,
    )
}

/// Fills in the age of each cursor's oldest unacknowledged record.
pub(super) async fn with_ages(context: &NodeContext, found: CursorRows) -> Result<Vec<CursorInfo>, Failure> {
    // Cursors that point at the same record share one read of that record's timestamp.
    let mut infos = Vec::new();
    let mut timestamps = HashMap::new();
    for (stream, mut info) in found {
        let offset = StreamOffset(info.offset);
        if offset < stream.next_offset() {
            let timestamp = match timestamps.entry((stream.info.id, offset)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(timestamp_at(context, stream, offset).await),
            };
            // If the record is trimmed or unreadable, its timestamp is unknown. Use the time since
            // the cursor last moved instead.
            info.lag_ms = timestamp.map_or(info.still_ms, |timestamp| now_ms().saturating_sub(timestamp));
        }
        infos.push(info);
    }
    Ok(infos)
}
