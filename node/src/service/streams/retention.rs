//! The leader's background trimming. It trims each stream according to its retention, and trims the
//! log up to the oldest record that is still needed.
//!
//! A record is no longer needed once it is trimmed from its stream or the stream is dropped, unless
//! a fork of the stream includes the record. The search for the oldest needed record reads each
//! part of the log only once. Trimming adds at most one entry a second to the log.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use graven_frame::{Frame, Kind};
use graven_net::lock::lock;
use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_protocol::stream_retention::LogFront;
use graven_protocol::streams::StreamHead;
use graven_raft::Role;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::{StreamCommand, stream_of};
use graven_replica::features::streams::trim::{DueStreams, STREAMS_AT_ONCE};
use graven_replica::{LogOffset, LogTrim, StreamOffset, TrimLoss, View};
use tracing::debug;

use super::feed::unread;
use crate::context::log_front::{Append, Front};
use crate::context::pending_events::PendingEvents;
use crate::context::{NodeContext, ReplicatedLog, Storage, StreamsState};
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::{ask, report};
use crate::service::access::audit::record_retention;
use crate::service::read::subscriptions::NodeFeed;
use crate::service::storage::trim_times::timed_trim;

/// Pause between two rounds of trimming. Every second round tries to trim the log itself. A round
/// that does not trim the log trims streams instead.
const PAUSE: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 1 << 20;
/// How many records `doctor` lets the leader look at. So many find an eighth of the log.
const FRONT_SAMPLES: u64 = 32;

/// Starts the task that trims streams and the log.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_trimmed(
        Arc::downgrade(&context.log),
        Arc::downgrade(&context.storage),
        Arc::clone(&context.streams),
        Arc::clone(&context.pending_events),
    ));
}

/// Background task that trims streams and the log whenever this node is the leader. Ends when the
/// node shuts down.
async fn keep_trimmed(
    log: Weak<ReplicatedLog>,
    storage: Weak<Storage>,
    streams: Arc<StreamsState>,
    pending_events: Arc<PendingEvents>,
) {
    // These variables track the trims that are not in the audit log yet. `audited_first` is the
    // log's first offset at the last audit event, and `has_trimmed_streams` tells whether streams
    // were trimmed since then.
    let mut audited_first = None;
    let mut has_trimmed_streams = false;
    for checks_front in [false, true].into_iter().cycle() {
        tokio::time::sleep(PAUSE).await;
        let Some(log) = log.upgrade() else { return };
        let Some(storage) = storage.upgrade() else { return };

        let View { role, first_offset, .. } = *log.view.borrow();
        let first_offset = LogOffset(first_offset);
        let seen = *audited_first.get_or_insert(first_offset);
        // Only the leader trims. A node with an embedded state machine is skipped too, because its
        // log has no streams.
        if role != Role::Leader || log.local.is_embedded {
            audited_first = Some(first_offset);
            continue;
        }
        if record_retention(&log, &pending_events, seen, has_trimmed_streams).await {
            audited_first = Some(first_offset);
            has_trimmed_streams = false;
        }

        // A failed trim is routine: a snapshot still needs the records, or leadership has moved.
        let failed = |failure| debug!("cannot trim now: {failure}");
        if !(checks_front && trim_log(&log, &storage, &streams).await.map_err(failed).unwrap_or(false)) {
            let _ = trim_streams(&log, &storage, &mut has_trimmed_streams).await.map_err(failed);
        }
    }
}

async fn trim_streams(log: &ReplicatedLog, storage: &Storage, has_trimmed: &mut bool) -> Result<(), Failure> {
    let due = ask(log, |replica, now, request| replica.due_streams(now, request, STREAMS_AT_ONCE)).await?;
    let due = due.typed::<DueStreams>()?;
    let reader = storage.records.clone();
    for &id in due.expired() {
        let ended = ask(log, move |replica, now, request| replica.submit(now, request, "", StreamCommand::Drop(id)));
        if let Err(failure) = ended.await.map_err(Failure::from) {
            debug!("cannot drop an expired stream now: {failure}");
        }
    }
    if due.streams.is_empty() {
        return Ok(());
    }

    let firsts: HashMap<u64, StreamOffset> =
        due.streams.iter().map(|stream| (stream.info.id, stream.first_offset())).collect();
    let plan = move || Waiter::Hurried.run(|| due.plan(&reader));
    let (trims, error) = with_permit(&storage.disk_reads.old, plan).await?;
    let deletes = trims.first_offsets().any(|(id, first)| firsts.get(&id) < Some(&first));
    if !trims.is_empty() {
        ask(log, move |replica, now, request| replica.submit(now, request, "", trims)).await?;
        *has_trimmed |= deletes;
    }
    error.map_or(Ok(()), |error| Err(unread(storage, &error)))
}

/// Trims the log up to the first record that is needed. Returns whether there was anything to trim.
async fn trim_log(log: &ReplicatedLog, storage: &Storage, streams: &StreamsState) -> Result<bool, Failure> {
    let view = *log.view.borrow();
    let first_offset = LogOffset(view.first_offset);
    let mut front = stored(streams).clone();
    if front.offset < first_offset {
        front = Front { offset: first_offset, append: None, visible_end: first_offset };
    }

    let searched = advance(log, storage, &mut front, LogOffset(view.next_offset)).await;
    let Front { offset: found, visible_end, .. } = front;
    *stored(streams) = front;
    searched?;
    if found <= first_offset {
        return Ok(false);
    }

    let before = report(log, |tables| tables.streams().first_in_use()).await?.map_or(found, |kept| kept.min(found));
    if before > first_offset {
        let end = visible_end.clamp(first_offset, before);
        let loss =
            if end > first_offset { timed_trim(log, storage, end).await.loss } else { TrimLoss { end, last_ms: 0 } };
        ask(log, move |replica, now, request| replica.trim(now, request, LogTrim { before, loss })).await?;
        debug!("trimmed the log before offset {before}: no stream needs those records");
    }
    Ok(before > first_offset)
}

fn stored(streams: &StreamsState) -> MutexGuard<'_, Front> {
    lock(&streams.log_front)
}

/// Moves `front` forward to the oldest record that is still needed, but not beyond the offset
/// `end`.
async fn advance(log: &ReplicatedLog, storage: &Storage, front: &mut Front, end: LogOffset) -> Result<(), Failure> {
    if let Some(append) = front.append.clone() {
        front.append = report(log, move |tables| first_needed(tables, vec![append])).await?;
    }
    if front.append.is_some() {
        return Ok(());
    }

    let mut feed = NodeFeed::new(log, storage, front.offset, Some(end));
    while front.offset < end && front.append.is_none() {
        let frames = match feed.next(READ_BYTES).await {
            FeedItem::Frames(frames) => frames,
            FeedItem::End(failure) => return Err(failure),
            FeedItem::Trimmed { to, .. } => {
                front.offset = LogOffset(to);
                continue;
            }
            FeedItem::Done => break,
            FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => continue,
        };

        let (appends, next) = appends_in(&frames, front.offset)?;
        let passed = front.clone();
        *front = report(log, move |tables| pass_dead(tables, &passed, appends, next)).await?;
    }
    Ok(())
}

/// Moves `front` past the dead records among `appends`, which end at the offset `next`.
fn pass_dead(tables: &TableView, front: &Front, appends: Vec<Append>, next: LogOffset) -> Front {
    let visible_end = |append: &Append| {
        let (_, offsets) = append.stream.as_ref().filter(|(id, _)| !tables.streams().is_dropped(*id))?;
        Some(append.offset + offsets.end.since(offsets.start))
    };
    let visible_ends: Vec<LogOffset> = appends.iter().filter_map(visible_end).collect();

    let append = first_needed(tables, appends);
    let offset = append.as_ref().map_or(next, |append| append.offset.max(front.offset));
    let visible_end = visible_ends.into_iter().rfind(|end| *end <= offset).unwrap_or(front.visible_end);
    Front { offset, append, visible_end }
}

/// Lists the appends in `frames` that have records at log offset `from` or later. Also returns the
/// offset after the last record in `frames`.
fn appends_in(frames: &[Frame], from: LogOffset) -> Result<(Vec<Append>, LogOffset), Failure> {
    let mut appends = Vec::new();
    let mut next = from;
    for frame in frames.iter().filter(|frame| frame.header().kind == Kind::Records) {
        next = LogOffset(frame.header().base_offset);
        for start in frame.group_starts() {
            let (header, first) = start.map_err(|cause| Failure::unknown(ErrorCode::Damaged, cause.to_string()))?;
            let count = u64::from(header.count);
            // An append's fence field also carries the stream id. But an old append may have a real
            // fencing token that looks like a stream id, so also require a valid `StreamHead`.
            let first = StreamHead::decode(&first.meta()).map(|(head, _)| StreamOffset(head.number));
            let offsets = first.map(|first| first..first.saturating_add(count));
            let stream = stream_of(header.fence).zip(offsets);
            if next + count > from {
                appends.push(Append { offset: next, timestamp_ms: frame.header().timestamp_ms, stream });
            }
            next += count;
        }
    }
    Ok((appends, next))
}

fn first_needed(tables: &TableView, appends: Vec<Append>) -> Option<Append> {
    let mut wanted = HashMap::new();
    appends.into_iter().find(|append| {
        let Some((id, offsets)) = &append.stream else { return true };
        let ranges = wanted.entry(*id).or_insert_with(|| tables.streams().wanted(*id));
        ranges.iter().any(|range| range.start.max(offsets.start) < range.end.min(offsets.end))
    })
}

/// Describes the oldest record that is still needed, to explain why the log is not trimmed further.
/// Returns `None` if there is nothing to explain: that record is archived, or hardly any records
/// after it were dropped or trimmed, so no disk space waits to be freed.
pub(super) async fn describe(context: &NodeContext) -> Result<Option<LogFront>, Failure> {
    let Some(Append { offset, timestamp_ms, stream }) = stored(&context.streams).append.clone() else {
        return Ok(None);
    };
    let age_ms = now_ms().saturating_sub(timestamp_ms);
    let log_bytes = context.storage.reader.stats().bytes;
    let describe = move |tables: &TableView| {
        let streams = tables.streams();
        let stream = match stream {
            Some((id, _)) => Some(streams.get(id)?.info.name.clone()),
            None => None,
        };
        let stream_bytes = streams.list("", "").map(|stream| stream.kept_bytes()).sum();
        (streams.has_dead_records() && offset >= tables.archive().front()).then_some(LogFront {
            stream,
            offset: offset.0,
            age_ms,
            log_bytes,
            stream_bytes,
        })
    };
    let Some(front) = report(&context.log, describe).await? else { return Ok(None) };
    Ok(finds_dead_records(context, offset).await?.then_some(front))
}

/// Whether a sample of the log from `front` on has a dropped or trimmed record. The streams' sizes
/// do not tell that, because they leave out headers and the records outside of streams.
async fn finds_dead_records(context: &NodeContext, front: LogOffset) -> Result<bool, Failure> {
    let end = LogOffset(context.log.view.borrow().next_offset);
    let step = end.since(front).div_ceil(FRONT_SAMPLES).max(1);

    let mut at = front;
    while at < end {
        let mut feed = NodeFeed::new(&context.log, &context.storage, at, Some(end));
        let FeedItem::Frames(frames) = feed.next(1).await else { break };
        if let Some(mut sample) = appends_in(&frames, at)?.0.into_iter().next() {
            if let Some((_, offsets)) = &mut sample.stream {
                offsets.start = offsets.start.saturating_add(at.since(sample.offset));
                offsets.end = offsets.start.saturating_add(1);
            }
            if report(&context.log, move |tables| first_needed(tables, vec![sample])).await?.is_none() {
                return Ok(true);
            }
        }
        at += step;
    }
    Ok(false)
}
