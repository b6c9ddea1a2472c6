//! Requests about leases, locks and elections, from clients and the HTTP port.

use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure, Response};
use graven_net::tls::Access;
use graven_protocol::locks::{LockClaim, LockHolder, LockKind, LockName};
use graven_replica::features::locks::table::LockCommand;
use graven_replica::features::reports::view::TableView;
use graven_replica::{Answer, Replica};
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{inspect, inspect_linearizable, page_of, report_linearizable, submit};
use crate::requests::refused::Refused;

/// How long a lock request waits for the lock. After this time the node answers "not yet", and the
/// client asks again. The value is shorter than the timeout of requests between nodes.
const CLAIM_WAIT: Duration = Duration::from_secs(3);
/// How long a request that observes a lock waits for the lock's holder to change. The wait is
/// short, so that the observer soon notices if this node dies.
const HOLDER_WAIT: Duration = Duration::from_secs(1);
/// Approximate size of one response in a listing of lock holders: half of the message size limit.
const PAGE_BYTES: usize = 32 << 10;

/// Requests a lock. If the lock is not granted within [`CLAIM_WAIT`], the request stays queued and
/// the answer has no fencing token.
pub(super) async fn claim(log: &ReplicatedLog, caller: &Caller, claim: LockClaim) -> Result<Answer, Refused> {
    let lease = claim.lease;
    let number = claim.number;
    if let Ok(claimed) = timeout(CLAIM_WAIT, submit(log, caller, LockCommand::Claim(claim))).await {
        return claimed;
    }
    if inspect(log, move |replica| replica.locks().has_claim(lease, number)).await? {
        return Ok(Answer::LockClaimed { fence: None });
    }
    Err(Failure::unknown(ErrorCode::Unavailable, "the claim is not committed yet; send it again").into())
}

/// Lists one page of the holders of locks or elections, starting with the first name that sorts
/// after `after`.
pub(super) async fn list(
    log: &ReplicatedLog,
    caller: &Caller,
    kind: LockKind,
    after: String,
) -> Result<Response, Failure> {
    let scope = caller.scope.clone();
    let page = move |tables: &TableView| {
        let size = |holder: &LockHolder| holder.name.len() + holder.owner.len() + holder.value.len() + NUMBERS_BYTES;
        let is_readable =
            |holder: &LockHolder| scope.as_ref().is_none_or(|scope| scope.allows(&holder.name, Access::Read));
        let (holders, more) = page_of(tables.locks().holders(kind, &after).filter(is_readable), PAGE_BYTES, size);
        Response::Locks { holders, more }
    };
    report_linearizable(log, page).await
}

/// Estimated encoded size of one lock holder in a response, not counting its strings.
const NUMBERS_BYTES: usize = 64;

/// Returns the current holder of a lock. If the caller passes the fencing token that it already
/// knows, waits up to [`HOLDER_WAIT`] for the holder to change.
pub(super) async fn holder(
    context: &NodeContext,
    lock: LockName,
    known: Option<u64>,
) -> Result<Option<LockHolder>, Failure> {
    let find = move |replica: &Replica| replica.locks().holder(&lock);
    let _waiting = context.log.readers.waiting.enter();
    let mut changes = context.lock_changes.clone();

    // The read is linearizable, because a lagging node could otherwise return a previous holder of
    // the lock.
    let mut found = inspect_linearizable(&context.log, find.clone()).await?;
    let Some(known) = known else { return Ok(found) };

    let until = Instant::now() + HOLDER_WAIT;
    while found.as_ref().map_or(0, |holder| holder.fence) == known
        && matches!(timeout_at(until, changes.changed()).await, Ok(Ok(())))
    {
        found = inspect(&context.log, find.clone()).await?;
    }
    Ok(found)
}
