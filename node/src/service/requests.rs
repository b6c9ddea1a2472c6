//! Dispatches the single-response requests of the `Request` enum. That enum is frozen: add new
//! requests as [operations](super::operations).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure, MemberChange, Request, Response};
use graven_protocol::stream_retention::{CreateStream, StreamRetention};
use graven_replica::features::cursors::table::Move;
use graven_replica::features::locks::table::LockCommand;
use graven_replica::features::streams::table::StreamCommand;
use graven_replica::{Answer, LogOffset, Rejection};
use tracing::info;

use super::access::{audit, rights, tokens};
use super::cluster::members;
use super::operations::execute::Execute as _;
use super::status::{self, fields};
use super::storage::{snapshots, trims};
use super::{cursors, locks, streams};
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{ask, response, submit};
use crate::requests::refused::Refused;

/// Answers a request on this node. The caller's role is checked already.
pub(super) fn answer<'a>(
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    request: Request,
) -> BoxFuture<'a, Result<Response, Refused>> {
    Box::pin(dispatch(context, caller, request))
}

async fn dispatch(context: &Arc<NodeContext>, caller: &Caller, request: Request) -> Result<Response, Refused> {
    rights::check_request(&context.log, caller, &request).await?;
    Ok(match request {
        Request::NodeStatus => status::report(context),
        Request::NodeStats => status::stats(&context.telemetry),
        Request::NodeHealth => status::health(context).await,
        Request::NodeValues => fields::values(context),
        Request::CanForward => Response::CanForward(true),
        Request::StageTimes => Response::StageTimes(context.telemetry.stages.read()),
        Request::Followers => Response::Followers(context.log.peer_status.read().followers),
        Request::Stopped => Response::Stopped(context.log.peer_status.read().stopped.into_iter().collect()),
        Request::Damage => Response::Damage(context.storage.log_health.borrow().range.clone()),
        Request::Bounds { linearizable } => status::bounds(context, linearizable).await?,

        Request::Members => members::list(&context.log)?,
        Request::Tokens => tokens::list(&context.log).await?,
        Request::Cursor { name } => cursors::get(&context.log, name).await?,
        Request::Cursors { after } => cursors::list(&context.log, after).await?,
        Request::Snapshots => snapshots::list(context).await?,
        Request::SnapshotHolders => snapshots::holders(&context.log).await?,
        Request::Locks { kind, after } => locks::list(&context.log, caller, kind, after).await?,
        Request::LockHolder { lock, known } => Response::LockHolder(locks::holder(context, lock, known).await?),
        Request::StreamInfo { name } => Response::StreamInfo(streams::info(&context.log, caller, &name).await?),
        Request::Streams { prefix, after } => streams::list(&context.log, caller, prefix, after).await?,

        Request::CreateStream { name, attributes, is_closed, source } => {
            // The operation checks the caller's rights itself.
            let operation = CreateStream { name, attributes, is_closed, source, retention: StreamRetention::default() };
            let (id, is_new) = operation.execute(context, caller).await?;
            Response::StreamOpened { id, is_new }
        }
        request => {
            let audited = audit::change_of(&request).filter(|_| !members::adds_a_voter_again(&context.log, &request));
            let node = Arc::clone(context);
            let by = caller.clone();
            let work = Box::pin(async move { change(&node, &by, request).await });
            response(match audited {
                Some(audited) => audit::audited(context, caller, audited, work).await?,
                None => work.await?,
            })
        }
    })
}

/// Executes a request that only the leader can answer, and waits for its commit.
async fn change(context: &NodeContext, caller: &Caller, request: Request) -> Result<Answer, Refused> {
    let log = &*context.log;
    let owner = caller.name.to_string();
    match request {
        Request::OpenSession => open_session(log, caller).await,
        Request::ChangeMembers(change) => members::change(log, change).await,
        Request::MoveMember { name, peer_address, client_address } => {
            members::change(log, MemberChange::Move { name, peer_address, client_address }).await
        }
        Request::Transfer { node } => members::transfer(log, &node)
            .await
            .inspect(|_| info!("{owner:?} asked to hand the leadership to {node:?}: done")),
        Request::FinishUpgrade => ask(log, |replica, now, id| replica.finish_upgrade(now, id))
            .await
            .inspect(|_| info!("{owner:?} asked to finish the upgrade: done")),

        Request::Trim { before } => trims::trim(context, LogOffset(before)).await,
        Request::Fence => ask(log, |replica, now, id| replica.fence(now, id)).await,
        Request::SetFence { fence } => ask(log, move |replica, now, id| replica.set_fence(now, id, fence)).await,
        Request::AddToken(token, digest) => tokens::add(log, token, digest, None).await,
        Request::RevokeToken { name } => ask(log, |replica, now, id| replica.revoke_token(now, id, name)).await,
        Request::DropSnapshot { name } => ask(log, move |replica, now, id| replica.drop_snapshot(now, id, &name)).await,

        Request::AdvanceCursor { name, offset } => submit(log, caller, Move::Advance(name, LogOffset(offset))).await,
        Request::SetCursor { name, offset } => submit(log, caller, Move::Set(name, LogOffset(offset))).await,
        Request::DropCursor { name } => submit(log, caller, Move::Drop(name)).await,

        Request::OpenLease { ttl_ms } => submit(log, caller, LockCommand::Open { owner, ttl_ms }).await,
        Request::RenewLeases { leases } => {
            ask(log, move |replica, now, id| replica.renew_leases(now, id, &owner, leases)).await
        }
        Request::EndLease { lease } => submit(log, caller, LockCommand::End { lease }).await,
        Request::ClaimLock(claim) => locks::claim(log, caller, claim).await,
        Request::ReleaseLock { lease, number } => submit(log, caller, LockCommand::Release { lease, number }).await,

        Request::CloseStream { id, producer } => submit(log, caller, StreamCommand::Close { id, producer }).await,
        Request::DropStream { id } => submit(log, caller, StreamCommand::Drop(id)).await,
        Request::TouchStream { id } => submit(log, caller, StreamCommand::Touch(id)).await,
        _ => Err(Failure::unknown_request().into()),
    }
}

async fn open_session(log: &ReplicatedLog, caller: &Caller) -> Result<Answer, Refused> {
    let tag = caller.name_tag();
    match ask(log, move |replica, now, request| replica.open_tagged_session(now, request, tag)).await {
        // Reports lost leadership as a plain redirect. Even if the client's session was created,
        // nothing has used it yet, so the client can safely open another session at the new leader.
        Err(Refused::Rejected(Rejection::LostLeadership { leader })) => Err(Rejection::NotLeader { leader }.into()),
        answered => answered,
    }
}
