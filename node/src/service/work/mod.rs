//! Cursors of streams and work queues; their rules are in
//! [`graven_replica::features::work::queue`].

pub(crate) mod dead_letters;
pub(crate) mod info;
mod reads;
mod take;
pub(crate) mod topic;
mod topic_info;
mod topic_start;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure, Outcome};
use graven_net::task;
use graven_net::tls::{Access, Role, Scope};
use graven_net::wall_clock::now_ms;
use graven_protocol::streams::StreamStart;
use graven_protocol::topics::split_partition;
use graven_protocol::work::{
    CursorName, FinishWork, Finished, ManageCursor, Management, MoveCursor, MoveCursorOf, Report, Taken, Terms,
    WorkRecord, dropped_during_read,
};
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::queue::{TOO_LARGE, TRIMMED, WorkQueue};
use graven_replica::features::work::table::{Applied, CursorChange, CursorCommand, CursorKey};
use graven_replica::workers::streams::reader::StreamCursor;
use graven_replica::{LogOffset, Replica, StreamOffset};
use tokio::time::{Instant, timeout_at};

use self::reads::{Records, read, size};
use super::access::reach::Reach;
use super::operations::execute::{Change, Execute, Target};
use super::read::positions::lost_in_stream_since;
use super::streams::feed::{follow, unread};
use crate::context::{NodeContext, ReplicatedLog};
use crate::disk::calls::with_permit;
use crate::requests::ask::{inspect, inspect_linearizable, submit};
use crate::requests::refused::Refused;

/// Maximum total size of the records handed to a worker at once, so that they fit into one reply.
const TAKE_BYTES_MAX: usize = 1900 << 10;
/// How often a waiting worker's request polls for records that are due for redelivery. A new append
/// wakes the request immediately.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How often a waiting worker's request polls a queue that has finished all records. The poll only
/// has to notice that the cursor was set or dropped.
const CHECK_DRAINED_EVERY: Duration = Duration::from_secs(1);
/// Redelivery delay for records that were leased but could not be handed to their worker. Meanwhile
/// workers get later records, which may be readable.
const UNDELIVERED_DELAY_MS: u64 = 2000;

/// Checks the caller's right to a cursor, and looks up its stream.
pub(super) async fn stream_of(
    log: &ReplicatedLog,
    caller: &Caller,
    cursor: &CursorName,
) -> Result<Arc<Stream>, Failure> {
    check_cursor(caller, cursor)?;
    named(log, caller, &cursor.stream, Reach::of(caller).access_for_cursor(&cursor.name)).await
}

/// Refuses a cursor that the caller cannot reach, judging by the names alone.
pub(super) fn check_cursor(caller: &Caller, CursorName { stream, name }: &CursorName) -> Result<(), Failure> {
    let may_reach = |scope: &Scope| scope.allows_stream(stream, scope.access_for_cursor(name));
    caller.check_scope(may_reach, || format!("use the cursor {name:?} of {stream:?}"))
}

/// Looks up the stream with this name, if the caller has `access` to it. Asks the leader only if
/// the stream is missing from this node's local state, is being dropped, or is out of reach.
pub(super) async fn named(
    log: &ReplicatedLog,
    caller: &Caller,
    name: &str,
    access: Access,
) -> Result<Arc<Stream>, Failure> {
    caller.check_stream(name, access)?;
    let reach = Reach::of(caller);
    let owned = name.to_owned();
    let find = move |replica: &Replica| {
        let streams = replica.streams();
        let is_gone = |name: &str| streams.named(name).is_none_or(|stream| stream.info.is_dropped);
        // The consumers of a dropped topic are told of the drop, and not of missing rights.
        if is_gone(&owned) && is_gone(split_partition(&owned).0) {
            return Ok(None);
        }
        reach.find(streams, &owned, access).map(|found| found.filter(|stream| !stream.info.is_dropped))
    };
    let find_settled = {
        let find = find.clone();
        move |replica: &Replica| {
            find(replica).ok()?.filter(|stream| !replica.streams().has_pending_drop(&stream.info.name))
        }
    };
    if let Some(stream) = inspect(log, find_settled).await? {
        return Ok(stream);
    }

    let found = inspect_linearizable(log, find).await??;
    found.ok_or_else(|| {
        Failure::refused(ErrorCode::NotFound, format!("there is no stream {name:?}; `graven stream create` makes one"))
    })
}

pub(super) async fn change(
    log: &ReplicatedLog,
    caller: &Caller,
    stream: &Stream,
    name: &str,
    change: CursorChange,
) -> Result<Applied, Refused> {
    Ok(submit(log, caller, CursorCommand::new(stream.info.id, name.to_owned(), change)).await?.typed()?)
}

/// Converts `start` to an offset in the named stream. Linearizable: it sees all acknowledged
/// appends. Fails with `trimmed` for a time from which on records were trimmed.
async fn resolve(
    context: &NodeContext,
    caller: &Caller,
    name: &str,
    start: StreamStart,
) -> Result<StreamOffset, Failure> {
    if let StreamStart::Offset(offset) = start {
        return Ok(StreamOffset(offset));
    }

    inspect_linearizable(&context.log, |_| ()).await?;
    let stream = named(&context.log, caller, name, Access::Read).await?;
    let reader = context.storage.records.clone();
    let first = LogOffset(context.log.view.borrow().first_offset);
    let searched = Arc::clone(&stream);
    let search = move || StreamCursor::open(&reader, &searched, first, start);
    let found = with_permit(&context.storage.disk_reads.old, search).await?;
    let (_, offset) = found.map_err(|error| unread(&context.storage, &error))?;

    match start {
        StreamStart::Time(ms) => lost_in_stream_since(&stream, ms, offset).map_or(Ok(offset), Err),
        _ => Ok(offset),
    }
}

/// The offset at which to create `cursor`. A trimmed `start` does not matter if the cursor exists.
async fn resolve_new(
    context: &NodeContext,
    caller: &Caller,
    stream: &Stream,
    cursor: &CursorName,
    start: StreamStart,
) -> Result<StreamOffset, Failure> {
    check_not_future(start)?;
    match resolve(context, caller, &cursor.stream, start).await {
        Err(failure) if failure.code == ErrorCode::Trimmed => {
            let key = (stream.info.id, cursor.name.clone());
            let exists = inspect(&context.log, move |replica| replica.stream_cursors().get(&key).is_some()).await?;
            // If the cursor is dropped meanwhile, the new one's reader meets the trim at offset 0.
            if exists { Ok(StreamOffset::ZERO) } else { Err(failure) }
        }
        resolved => resolved,
    }
}

/// Refuses to begin a cursor in the future, because its reader would get the records before then.
fn check_not_future(start: StreamStart) -> Result<(), Failure> {
    /// The caller may mean the present, by a clock that is ahead.
    const CLOCK_SLACK_MS: u64 = 60_000;

    if matches!(start, StreamStart::Time(ms) if ms > now_ms() + CLOCK_SLACK_MS) {
        let message =
            "a cursor is an offset, and cannot start in the future; start at the end, or read without a cursor";
        return Err(Failure::refused(ErrorCode::Usage, message));
    }
    Ok(())
}

impl Execute for MoveCursor {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        let stream = stream_of(&context.log, caller, self.cursor()).await?;
        move_cursor(context, caller, &stream, &self).await
    }
}

impl Execute for MoveCursorOf {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        let MoveCursorOf { stream_id, request } = self;
        check_cursor(caller, request.cursor())?;

        let name = request.cursor().stream.clone();
        let reach = Reach::of(caller);
        let access = reach.access_for_cursor(&request.cursor().name);
        let find = move |replica: &Replica| {
            let live = |name: &str| replica.streams().named(name).filter(|stream| !stream.info.is_dropped);
            let has_id = |name: &str| live(name).is_some_and(|stream| stream.info.id == stream_id);
            let is_same = has_id(&name) || (replica.streams().is_partition(&name) && has_id(split_partition(&name).0));
            let found = if is_same { reach.find(replica.streams(), &name, access)? } else { None };
            found.ok_or_else(|| dropped_during_read(&name))
        };
        let stream = inspect_linearizable(&context.log, find).await??;

        // The command names the stream by its id, so the replica refuses it after a later drop.
        move_cursor(context, caller, &stream, &request).await
    }
}

async fn move_cursor(
    context: &NodeContext,
    caller: &Caller,
    stream: &Stream,
    request: &MoveCursor,
) -> Result<(u64, bool), Refused> {
    let cursor = request.cursor();
    let wanted = match *request {
        MoveCursor::Create { start, .. } => {
            CursorChange::Create(resolve_new(context, caller, stream, cursor, start).await?)
        }
        // Moving a cursor past records that workers have not finished discards that work. Only
        // an admin may do so, and only without an `expected` offset. A reader such as
        // `graven read --cursor` sets `expected`, so it never discards work.
        MoveCursor::Advance { offset, expected, .. } => CursorChange::Advance {
            offset: StreamOffset(offset),
            expected: expected.map(StreamOffset),
            by_admin: caller.role == Role::Admin && expected.is_none(),
        },
    };

    let applied = change(&context.log, caller, stream, &cursor.name, wanted).await?;
    if matches!(*request, MoveCursor::Advance { offset, expected: Some(_), .. } if offset != applied.offset.0) {
        let message = format!("something else has moved the cursor {:?} to {}", cursor.name, applied.offset);
        return Err(Failure::refused(ErrorCode::Conflict, message).with("offset", applied.offset.0).into());
    }
    Ok((applied.offset.0, applied.is_new))
}

impl Execute for ManageCursor {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let ManageCursor(CursorName { stream, name }, management) = self;
        matches!(management, Management::Drop)
            .then(|| Change::new("drop", Target::Other(format!("cursor {name} of stream {stream}"))))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<u64, Refused> {
        let ManageCursor(cursor, management) = self;
        let stream = stream_of(&context.log, caller, &cursor).await?;
        let wanted = match management {
            Management::Set(start) => CursorChange::Set(resolve(context, caller, &cursor.stream, start).await?),
            Management::Drop => CursorChange::Drop,
            Management::Retry(offsets) => CursorChange::Retry(stream_offsets(offsets)),
            Management::Skip(offsets) => {
                return Ok(skip(context, caller, &stream, &cursor.name, stream_offsets(offsets)).await?.0);
            }
        };
        Ok(change(&context.log, caller, &stream, &cursor.name, wanted).await?.offset.0)
    }
}

/// Converts a request's plain integers to stream offsets, reusing the vector's allocation.
fn stream_offsets(offsets: Vec<u64>) -> Vec<StreamOffset> {
    offsets.into_iter().map(StreamOffset).collect()
}

/// Makes a work queue give up on the records at `offsets` and moves them to `STREAM/failed`.
/// Returns the cursor's new offset.
async fn skip(
    context: &NodeContext,
    caller: &Caller,
    stream: &Stream,
    name: &str,
    mut offsets: Vec<StreamOffset>,
) -> Result<StreamOffset, Refused> {
    offsets.sort_unstable();
    let key = (stream.info.id, name.to_owned());
    let next = {
        let key = key.clone();
        inspect_linearizable(&context.log, move |replica| replica.stream_cursors().get(&key).map(|queue| queue.next))
            .await?
    };
    // `stream` was looked up before this node caught up, so it may lack acknowledged records.
    let end = current(&context.log, stream.info.id).await?.next_offset();

    // The caller may skip only offsets below `reach`. That includes records that no worker has
    // received yet, but only if they are consecutive and start at the cursor's next offset.
    let reach = next.map_or(StreamOffset::MAX, |next| {
        offsets.iter().fold(next, |next, offset| next + u64::from(*offset == next)).min(end)
    });
    if let Some(early) = offsets.last().filter(|last| **last >= reach) {
        let message = format!("nothing was skipped: the cursor has not reached record {early}");
        return Err(Failure::refused(ErrorCode::OutOfRange, message).into());
    }

    let error = format!("skipped by {}", caller.name);
    let skipped = change(&context.log, caller, stream, name, CursorChange::Skip { offsets, error, end }).await?;
    // Move the skipped records to the dead-letter stream. Best effort: if the move fails, the
    // leader's background task retries it later.
    let _ = dead_letters::move_all(context, &key).await;

    // Another task may have moved the records, so only the cursor itself has the new offset.
    let offset = move |replica: &Replica| replica.stream_cursors().get(&key).map(WorkQueue::offset);
    Ok(inspect(&context.log, offset).await.ok().flatten().unwrap_or(skipped.offset))
}

impl Execute for FinishWork {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Finished, Refused> {
        let FinishWork { cursor, hold, offsets, report } = self;
        let stream = stream_of(&context.log, caller, &cursor).await?;
        let _in_use = context.streams.uses.begin(stream.info.id);

        let is_failure = matches!(report, Report::Fail(_));
        let report = CursorChange::Report { hold, offsets: stream_offsets(offsets), report };
        let finished = change(&context.log, caller, &stream, &cursor.name, report).await?.finished;
        if is_failure {
            // Move the failed records to the dead-letter stream if they block the queue. If that
            // fails, the leader's background task moves them later.
            let _ = unblock(context, (stream.info.id, cursor.name)).await;
        }
        Ok(finished)
    }
}

/// Moves an ordered work queue's failed records to the dead-letter stream immediately, if they
/// block the delivery of the queue's next record.
fn unblock(context: &NodeContext, key: CursorKey) -> BoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let owned = key.clone();
        let is_blocked =
            move |replica: &Replica| replica.stream_cursors().get(&owned).is_some_and(WorkQueue::awaits_dead_letter);
        if inspect(&context.log, is_blocked).await? {
            dead_letters::move_all(context, &key).await?;
        }
        Ok(())
    })
}

/// Waits until the work queue has records to give out, as far as this node knows. Returns `false`
/// at the deadline `until`.
pub(super) async fn wait(context: &NodeContext, stream: &Stream, name: &str, until: Instant) -> Result<bool, Failure> {
    let key = (stream.info.id, name.to_owned());
    let _in_use = context.streams.uses.begin(stream.info.id);
    let mut followed = follow(context, stream.info.id).await?;
    while Instant::now() < until {
        let key = key.clone();
        let end = followed.stream.borrow_and_update().as_deref().map_or(StreamOffset::ZERO, Stream::next_offset);
        // A deleted cursor ends the wait too, so that the worker's next request gets the error.
        let pause_without_work = move |replica: &Replica| {
            let queue = replica.stream_cursors().get(&key).filter(|queue| !queue.has_work(end, now_ms()))?;
            Some(if queue.offset() >= end { CHECK_DRAINED_EVERY } else { CHECK_EVERY })
        };
        let Some(pause) = inspect(&context.log, pause_without_work).await? else { return Ok(true) };
        let _ = timeout_at(until.min(Instant::now() + pause), followed.stream.changed()).await;
    }
    Ok(false)
}

/// Whether the work queue has reached its limit of unfinished records, and so delivers no new
/// records. The answer comes from this node's local state.
pub(super) async fn is_full(log: &ReplicatedLog, key: CursorKey) -> Result<bool, Failure> {
    inspect(log, move |replica| {
        replica.stream_cursors().get(&key).is_some_and(|queue| replica.stream_cursors().is_full(queue))
    })
    .await
}

/// Reads the records that were just leased to a worker, and releases the lease if the read fails.
/// The result is empty if none of the leased records can ever be delivered.
fn deliver<'a>(
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    stream: &'a Stream,
    name: &'a str,
    terms: &'a Terms,
    Applied { hold, taken, .. }: Applied,
) -> BoxFuture<'a, Result<Taken, Failure>> {
    Box::pin(async move {
        let release = |delay_ms| {
            let report = CursorChange::Report { hold, offsets: Vec::new(), report: Report::Release(delay_ms) };
            CursorCommand::new(stream.info.id, name.to_owned(), report)
        };

        // If this request is cancelled, release the records, unless the worker has numbered the
        // request (`terms.take`). A retry with the same number gets the same records, and may
        // already have delivered them to the worker.
        let mut abandoned = Undelivered { context, caller, release: (terms.take == 0).then(|| release(0)) };
        let loaded = load(context, caller, stream, name, hold, taken).await;
        abandoned.release = None;
        let failure = match loaded {
            Ok(records) => return Ok(Taken { hold, records, is_drained: false }),
            Err(failure) => failure,
        };

        // The records could not be read. Delay their redelivery only if the queue has other records
        // to deliver. If it has none, workers would wrongly be told during the delay that the queue
        // is empty.
        let key = (stream.info.id, name.to_owned());
        let end = stream.next_offset();
        let has_more = move |replica: &Replica| {
            replica.stream_cursors().get(&key).is_some_and(|queue| queue.has_work(end, now_ms()))
        };
        let delay_ms = if inspect(&context.log, has_more).await.unwrap_or(false) { UNDELIVERED_DELAY_MS } else { 0 };

        // No worker has seen the records, so release them without counting an attempt. If the
        // release fails too, the cluster has an outage, and a lease that expires in an outage
        // counts no attempt either.
        let _ = submit(&context.log, caller, release(delay_ms)).await;
        // The records were leased, so the error must not claim that nothing has happened.
        Err(Failure { outcome: Outcome::Unknown, ..failure })
    })
}

/// A guard that releases leased records if the worker's request is cancelled while the records are
/// being read.
struct Undelivered<'a> {
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    release: Option<CursorCommand>,
}

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        if let (Some(release), Ok(_)) = (self.release.take(), tokio::runtime::Handle::try_current()) {
            let context = Arc::clone(self.context);
            let caller = self.caller.clone();
            task::spawn(async move { submit(&context.log, &caller, release).await.is_ok() });
        }
    }
}

async fn current(log: &ReplicatedLog, id: u64) -> Result<Arc<Stream>, Failure> {
    inspect(log, move |replica| replica.streams().get(id).cloned()).await?.ok_or_else(super::streams::feed::gone)
}

/// Reads the records `taken`, which are leased under the lease id `hold`. Releases records that do
/// not fit into the reply, and gives up on records that can never be delivered.
async fn load(
    context: &NodeContext,
    caller: &Caller,
    stream: &Stream,
    name: &str,
    hold: u64,
    taken: Vec<(StreamOffset, u32)>,
) -> Result<Vec<WorkRecord>, Failure> {
    let latest = current(&context.log, stream.info.id).await?;
    let Records { mut found, trimmed, mut left } =
        read(&context.log, &context.storage, &context.work, latest, Some(name), taken, TAKE_BYTES_MAX).await?;

    let mut skipped = trimmed;
    let mut error = TRIMMED;
    if found.first().is_some_and(|record| size(record) > TAKE_BYTES_MAX) {
        tracing::warn!(
            stream = stream.info.name,
            cursor = name,
            offset = found[0].offset,
            "a record above {TAKE_BYTES_MAX} bytes is too large for a work queue, and becomes a dead letter"
        );
        left.append(&mut skipped);
        skipped = found.drain(..).map(|record| StreamOffset(record.offset)).collect();
        error = TOO_LARGE;
    }

    if !left.is_empty() {
        let release = CursorChange::Report { hold, offsets: left, report: Report::Release(0) };
        change(&context.log, caller, stream, name, release).await?;
    }
    if !skipped.is_empty() {
        let skip = CursorChange::Skip { offsets: skipped, error: error.to_owned(), end: StreamOffset::ZERO };
        change(&context.log, caller, stream, name, skip).await?;
    }
    Ok(found)
}
