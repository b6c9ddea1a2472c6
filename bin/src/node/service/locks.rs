//! Requests about leases, locks and elections, from clients and the HTTP port.

use std::time::Duration;

use graven_net::protocol::locks::{LOCK_BIT, LOCKS_LEVEL, LockClaim, LockHolder, LockKind, LockName};
use graven_net::server::{Caller, ErrorCode, Failure, Response};
use graven_net::tls::Access;
use tokio::time::{Instant, timeout, timeout_at};

use super::ask::{check_level, look, look_linearizable, page_of, submit};
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::replica::tables::locks::LockCommand;
use crate::replica::{Answer, Replica};

/// A waiting claim is answered after this time, and the client repeats it. Shorter than the timeout
/// of requests between nodes.
const CLAIM_WAIT: Duration = Duration::from_secs(3);
/// Longest wait for a lock's next holder. Short, so that an observer soon notices a dead node.
const HOLDER_WAIT: Duration = Duration::from_secs(1);
/// Approximate size of a page of holders: half of what a message may have.
const PAGE_BYTES: usize = 32 << 10;

/// The fencing token to store with an append under a lock. Fails below the feature level for locks:
/// an earlier leader would treat the token as an ordinary fence, and reject all other appends from
/// then on.
pub(crate) async fn under_lock(context: &NodeContext, fence: u64) -> Result<u64, Failure> {
    look(context, has_locks).await??;
    Ok(fence | LOCK_BIT)
}

/// Submits a claim. The answer has no fencing token if the claim still waits after [`CLAIM_WAIT`].
pub(super) async fn claim(context: &NodeContext, caller: &Caller, claim: LockClaim) -> Result<Answer, Refused> {
    let (lease, number) = (claim.lease, claim.number);
    if let Ok(claimed) = timeout(CLAIM_WAIT, submit(context, caller, LockCommand::Claim(claim))).await {
        return claimed;
    }
    if look(context, move |replica| replica.locks().has_claim(lease, number)).await? {
        return Ok(Answer::LockClaimed { fence: None });
    }
    Err(Failure::unknown(ErrorCode::Unavailable, "the claim is not committed yet; send it again").into())
}

fn has_locks(replica: &Replica) -> Result<(), Failure> {
    check_level(replica.feature_level(), LOCKS_LEVEL)
}

/// Lists one page of the holders of locks or elections, after the name `after`.
pub(super) async fn list(
    context: &NodeContext,
    caller: &Caller,
    kind: LockKind,
    after: String,
) -> Result<Response, Failure> {
    let scope = caller.scope.clone();
    let page = move |replica: &Replica| {
        has_locks(replica)?;
        let size = |holder: &LockHolder| holder.name.len() + holder.owner.len() + holder.value.len() + NUMBERS_BYTES;
        let is_readable = |it: &LockHolder| scope.as_ref().is_none_or(|scope| scope.allows(&it.name, Access::Read));
        let (holders, more) = page_of(replica.locks().holders(kind, &after).filter(is_readable), PAGE_BYTES, size);
        Ok(Response::Locks { holders, more })
    };
    look_linearizable(context, page).await?
}

/// Size of a holder's numbers and lengths.
const NUMBERS_BYTES: usize = 64;

/// The holder of a lock. With `known`, waits up to [`HOLDER_WAIT`] until the fencing token differs
/// from it.
pub(super) async fn holder(
    context: &NodeContext,
    lock: LockName,
    known: Option<u64>,
) -> Result<Option<LockHolder>, Failure> {
    let find = move |replica: &Replica| has_locks(replica).map(|()| replica.locks().holder(&lock));
    // This receiver registers the observer as a reader. The leader sends commits without delay to
    // nodes that have readers.
    let _reader = context.view.clone();
    let mut changes = context.lock_changes.clone();
    // Linearizable, because a lagging node would return an earlier holder.
    let mut found = look_linearizable(context, find.clone()).await??;
    let Some(known) = known else { return Ok(found) };
    let until = Instant::now() + HOLDER_WAIT;
    while found.as_ref().map_or(0, |holder| holder.fence) == known
        && matches!(timeout_at(until, changes.changed()).await, Ok(Ok(())))
    {
        found = look(context, find.clone()).await??;
    }
    Ok(found)
}
