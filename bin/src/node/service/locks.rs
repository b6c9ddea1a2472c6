//! Requests about leases, locks and elections, from clients and the HTTP port.

use std::time::Duration;

use graven_net::protocol::locks::{LOCK_BIT, LOCKS_LEVEL, LockClaim, LockHolder, LockKind, LockName};
use graven_net::server::{Caller, ErrorCode, Failure, Request, Response};
use tokio::time::{Instant, timeout, timeout_at};

use super::ask::{ask, look, look_linearizable};
use super::errors::{Refused, client_error};
use crate::node::context::NodeContext;
use crate::node::replica_requests::{LeaseEnded, LeaseOpened, LeasesRenewed, LockClaimed, LockReleased};
use crate::replica::tables::locks::LockCommand;
use crate::replica::{Rejection, Replica};

/// A waiting claim is answered after this time, and the client repeats it. Shorter than the timeout
/// of requests between nodes.
const CLAIM_WAIT: Duration = Duration::from_secs(3);
/// The same for observers of a lock, who may ask any node and switch to another one earlier.
const HOLDER_WAIT: Duration = Duration::from_secs(1);
/// Approximate size of a page of holders: half of what a message may have.
const PAGE_BYTES: usize = 32 << 10;

/// Answers a request about leases or locks.
pub(crate) async fn answer(context: &NodeContext, caller: &Caller, request: Request) -> Result<Response, Refused> {
    let owner = caller.name.to_string();
    Ok(match request {
        Request::OpenLease { ttl_ms } => {
            let command = LockCommand::Open { owner: owner.clone(), ttl_ms };
            let LeaseOpened { lease } =
                ask(context, move |replica, now, request| replica.change_locks(now, request, &owner, command)).await?;
            Response::LeaseOpened { lease }
        }
        Request::RenewLeases { leases } => {
            let LeasesRenewed { ended } =
                ask(context, move |replica, now, request| replica.renew_leases(now, request, &owner, leases)).await?;
            Response::LeasesRenewed { ended }
        }
        Request::EndLease { lease } => {
            let command = LockCommand::End { lease };
            let LeaseEnded {} =
                ask(context, move |replica, now, request| replica.change_locks(now, request, &owner, command)).await?;
            Response::LeaseEnded
        }
        Request::ClaimLock(claim) => Response::LockClaimed { fence: self::claim(context, owner, claim).await? },
        Request::ReleaseLock { lease, number } => {
            let command = LockCommand::Release { lease, number };
            let LockReleased {} =
                ask(context, move |replica, now, request| replica.change_locks(now, request, &owner, command)).await?;
            Response::LockReleased
        }
        Request::Locks { kind, after } => {
            let (holders, more) = look_linearizable(context, move |replica| page(replica, kind, &after)).await??;
            Response::Locks { holders, more }
        }
        Request::LockHolder { lock, known } => Response::LockHolder(holder(context, lock, known).await?),
        _ => return Err(Failure::refused(ErrorCode::Usage, "this is not a request about locks").into()),
    })
}

/// The fencing token to store with an append under a lock. Fails below the feature level for locks:
/// an earlier leader would treat the token as an ordinary fence, and reject all other appends from
/// then on.
pub(crate) async fn under_lock(context: &NodeContext, fence: u64) -> Result<u64, Failure> {
    look(context, check_level).await??;
    Ok(fence | LOCK_BIT)
}

/// Submits a claim. Returns the fencing token if the claim holds the lock, and `None` if it still
/// waits after [`CLAIM_WAIT`].
async fn claim(context: &NodeContext, owner: String, claim: LockClaim) -> Result<Option<u64>, Refused> {
    let (lease, number) = (claim.lease, claim.number);
    let command = LockCommand::Claim(claim);
    let claimed = ask(context, move |replica, now, request| replica.change_locks(now, request, &owner, command));
    if let Ok(claimed) = timeout(CLAIM_WAIT, claimed).await {
        let LockClaimed { fence } = claimed?;
        return Ok(fence);
    }
    if look(context, move |replica| replica.locks().has_claim(lease, number)).await? {
        return Ok(None);
    }
    Err(Failure::unknown(ErrorCode::Unavailable, "the claim is not committed yet; send it again").into())
}

fn check_level(replica: &Replica) -> Result<(), Failure> {
    let is_high = replica.feature_level() >= LOCKS_LEVEL;
    is_high.then_some(()).ok_or_else(|| client_error(Rejection::Level { needed: LOCKS_LEVEL }))
}

fn page(replica: &Replica, kind: LockKind, after: &str) -> Result<(Vec<LockHolder>, bool), Failure> {
    check_level(replica)?;
    let (mut page, mut bytes) = (Vec::new(), 0);
    for holder in replica.locks().holders(kind, after) {
        if bytes > PAGE_BYTES {
            return Ok((page, true));
        }
        bytes += holder.name.len() + holder.owner.len() + holder.value.len() + NUMBERS_BYTES;
        page.push(holder);
    }
    Ok((page, false))
}

/// Size of a holder's numbers and lengths.
const NUMBERS_BYTES: usize = 64;

/// The holder of a lock. With `known`, waits up to [`HOLDER_WAIT`] until the fencing token differs
/// from it.
async fn holder(context: &NodeContext, lock: LockName, known: Option<u64>) -> Result<Option<LockHolder>, Failure> {
    let find = move |replica: &Replica| check_level(replica).map(|()| replica.locks().holder(&lock));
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
