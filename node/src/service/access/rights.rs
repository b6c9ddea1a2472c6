//! Authorization of callers that are restricted to certain streams, keys and locks.
//!
//! Requests are refused unless they are listed here. [`super::reach`] decides about streams.

use std::sync::Arc;

use graven_frame::Group;
use graven_net::server::{Caller, ErrorCode, Failure, Request};
use graven_net::tls::{Access, Scope};
use graven_protocol::locks::{LockKind, LockName};
use graven_replica::LogOffset;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;
use graven_replica::shares::{Capacity, Submitter};
use graven_replica::workers::streams::usage::{Tally, dead_letters_beside};

use super::reach::{Reach, check_append, check_stream, check_stream_id};
use crate::context::archive_state::ArchiveState;
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::{read_index, report};
use crate::service::append::embedded::PROGRAM;
use crate::service::large_work::survey_if_large;
use crate::service::storage::space::waives_share;

/// Checks whether a restricted caller may make `request`. List requests always pass, because their
/// results are filtered later.
pub(crate) async fn check_request(log: &ReplicatedLog, caller: &Caller, request: &Request) -> Result<(), Failure> {
    if caller.scope.is_none() {
        return Ok(());
    }
    match request {
        Request::OpenSession | Request::CanForward | Request::Locks { .. } | Request::Streams { .. } => Ok(()),
        // Cluster status is open to all callers: it reveals no names of streams, keys or locks.
        Request::NodeStatus | Request::NodeValues | Request::Followers | Request::Stopped | Request::Members => Ok(()),
        Request::Bounds { .. } => Ok(()),
        Request::NodeHealth | Request::NodeStats | Request::StageTimes | Request::Damage => {
            caller.check_monitoring("make requests about the whole log or cluster")
        }
        // These requests pass here, because the leader checks that a lease belongs to the caller.
        Request::OpenLease { .. } | Request::RenewLeases { .. } | Request::EndLease { .. } => Ok(()),
        Request::ReleaseLock { .. } => Ok(()),
        Request::ClaimLock(claim) => check_lock(caller, &claim.lock, Access::Write),
        Request::LockHolder { lock, .. } => check_lock(caller, lock, Access::Read),
        // The lookup makes the full check.
        Request::StreamInfo { name } => caller.check_stream(name, Access::Read),
        // The `CreateStream` operation, to which this request is translated, checks the rights.
        Request::CreateStream { .. } => Ok(()),
        Request::CloseStream { id, .. } | Request::DropStream { id } => {
            check_stream_id(log, caller, *id, Access::Write).await
        }
        // A touch only restarts the stream's time to live. A read also restarts the time to live,
        // so read access suffices.
        Request::TouchStream { id } => check_stream_id(log, caller, *id, Access::Read).await,
        _ => caller.check_unrestricted("make requests about the whole log or cluster"),
    }
}

fn check_lock(caller: &Caller, lock: &LockName, access: Access) -> Result<(), Failure> {
    caller.check_name(if lock.kind == LockKind::Lock { "lock" } else { "election" }, &lock.name, access)
}

/// Checks the caller's right to create a stream. If the new stream is a fork, also checks the right
/// to read the parent stream, whose id is `source`.
pub(crate) async fn check_create(
    log: &ReplicatedLog,
    caller: &Caller,
    name: &str,
    source: Option<u64>,
) -> Result<(), Failure> {
    // Catch up first, so that a partition whose topic was just dropped is not created as a stream.
    if caller.scope.as_ref().is_some_and(|scope| !scope.allows(name, Access::Write)) {
        caller.check_stream(name, Access::Write)?;
        read_index(log).await?;
    }
    check_stream(log, caller, name, Access::Write).await?;

    let Some(source) = source else { return Ok(()) };
    check_stream_id(log, caller, source, Access::Read).await
}

/// Restricts a listing of names with `prefix` to the names that `scope` may read. Returns the
/// sorted prefixes to search.
pub(crate) fn ranges<'a>(scope: Option<&'a Scope>, prefix: &'a str) -> Vec<&'a str> {
    scope.map_or_else(|| vec![prefix], |scope| scope.ranges(prefix))
}

/// Fails if appends are reserved for the program that embeds the nodes, and `caller` is not that
/// program.
fn may_append(context: &NodeContext, caller: &Caller) -> Result<(), Failure> {
    if context.local.config.limits.direct_appends || *caller.name == *PROGRAM {
        return Ok(());
    }
    let message = "only the program in the nodes may append (limits.direct_appends is false); call it instead";
    Err(Failure::refused(ErrorCode::Forbidden, message))
}

/// Decides whether the caller may make the append `group`, on any port.
pub(crate) async fn admit_append(context: &NodeContext, caller: &Caller, group: &Group) -> Result<(), Failure> {
    check_append(context, caller, group).await?;
    survey_if_large(context, group).await?;
    admit_records(context, caller, waives_share(context, caller, group)).await
}

/// Decides whether the caller may add records, by an append, a transaction or a schedule. Only
/// restricted callers have a disk quota. `is_waived` is awaited only if that quota is used up, and
/// tells whether the records are exempt because they free space.
pub(crate) async fn admit_records(
    context: &NodeContext,
    caller: &Caller,
    is_waived: impl Future<Output = bool>,
) -> Result<(), Failure> {
    may_append(context, caller)?;
    if caller.scope.is_some()
        && let Err(failure) = check_disk_share(context, caller).await
        && !is_waived.await
    {
        return Err(failure);
    }
    Ok(())
}

/// Fails if the disk is nearly full and the caller has exceeded its quota. A caller is charged for
/// the disk space of all streams that it may write to.
pub(crate) async fn check_disk_share(context: &NodeContext, caller: &Caller) -> Result<(), Failure> {
    let shares = &context.clients.disk_shares;
    if let Some(result) = shares.cached(&caller.name) {
        return result;
    }

    let result = check_disk(context, caller).await;
    if result.is_ok() {
        context.storage.space.forget_tombstones(&caller.name);
    }
    shares.store(&caller.name, result.clone());
    result
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The disk's capacity and its used bytes. Returns `None` unless the disk is so full that callers'
/// disk quotas are enforced.
fn scarce_disk(storage: &Storage, archive: &ArchiveState) -> Option<(Capacity, usize)> {
    let used = size(storage.reader.stats().bytes + archive.summary().bytes);
    let room = size(storage.space.balance()?.room_bytes);
    let disk = Capacity { limit: used.saturating_add(room), of: "bytes of disk" };
    disk.is_scarce(used).then_some((disk, used))
}

/// Checks the disk quota for dead letters, which applies to the caller that created the stream
/// `source`. The leader appends dead letters itself, so they bypass the quota check of that
/// caller's appends and need their own.
pub(crate) async fn check_dead_letters(
    log: &ReplicatedLog,
    storage: &Storage,
    archive: &ArchiveState,
    source: &Arc<Stream>,
) -> Result<(), Failure> {
    let Some((disk, used)) = scarce_disk(storage, archive) else { return Ok(()) };
    let name = format!("the creator of stream {}", source.info.name);
    let source = Arc::clone(source);
    disk.check(&name, used, size(report(log, move |tables| dead_letters_beside(tables.streams(), &source)).await?))
}

async fn check_disk(context: &NodeContext, caller: &Caller) -> Result<(), Failure> {
    let Some((disk, used)) = scarce_disk(&context.storage, &context.archive) else { return Ok(()) };
    let reach = Reach::of(caller);
    let record_bytes_max = context.local.config.limits.max_record_bytes as u64;
    let by = Submitter::new(Arc::clone(&caller.name), false);
    let held = move |tables: &TableView| {
        let streams = reach.list(tables.streams(), Access::Write, "", "");
        // The staged batches of Kafka transactions count twice, because a commit copies them into
        // their streams.
        let staged = 2 * tables.transactional_ids().staged_by(&by);
        (Tally::of(tables.streams(), streams, record_bytes_max, LogOffset(tables.view().first_offset)), staged)
    };

    // Reading the tables fails only while the node shuts down. The append is then refused anyway.
    let Ok((tally, staged)) = report(&context.log, held).await else { return Ok(()) };
    if disk.check(&caller.name, used, size(tally.bytes_max() + staged)).is_ok() {
        return Ok(());
    }

    let reader = context.storage.records.clone();
    let sampled =
        with_permit(&context.storage.disk_reads.old, move || Waiter::Hurried.run(|| tally.sample(&reader))).await?;
    disk.check(&caller.name, used, size(sampled + staged))
}
