//! Requests for a leader transfer.

use graven_raft::{NodeId, Tick, TransferError};

use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};

/// After a failed leadership transfer, the target node is reported as unreachable if it has been
/// silent for this long, or for an election timeout if that is longer. The threshold is generous
/// because a node with a busy CPU can be silent for a few election timeouts.
const DEAD_US: u64 = 1_000_000;

/// Client requests that wait for a leadership transfer to end, each with its target node.
#[derive(Debug, Default)]
pub(crate) struct LeaderTransfers(Vec<(NodeId, RequestId)>);

impl LeaderTransfers {
    pub(crate) fn begin(&mut self, ctx: &mut Context, now: Now, request: RequestId, to: NodeId) {
        if ctx.leads() && to == ctx.id() || !ctx.leads() && ctx.core.leader() == Some(to) {
            return ctx.answer(request, Ok(Answer::Transferred));
        }
        match ctx.core.transfer(now.tick, to) {
            Ok(()) => self.0.push((to, request)),
            Err(TransferError::NotLeader { leader }) => ctx.answer(request, Err(Rejection::NotLeader { leader })),
            Err(TransferError::Transferring { .. }) => ctx.answer(request, Err(Rejection::Transferring)),
            Err(_) => ctx.answer(request, Err(Rejection::TransferFailed)),
        }
    }

    /// Answers the client requests that waited for the leadership transfer to `to`, which has now
    /// ended.
    pub(crate) fn done(&mut self, ctx: &mut Context, now: Tick, to: NodeId, ok: bool) {
        let answer = if ok { Ok(Answer::Transferred) } else { Err(transfer_rejection(ctx, now, to)) };
        let (done, waiting): (Vec<_>, Vec<_>) = self.0.drain(..).partition(|(target, _)| *target == to || ok);
        self.0 = waiting;
        ctx.replies.ready.extend(done.into_iter().map(|(_, request)| (request, answer.clone())));
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

pub(crate) fn transfer_rejection(ctx: &Context, now: Tick, to: NodeId) -> Rejection {
    if !ctx.leads() {
        return ctx.not_leader();
    }
    let heard = ctx.core.progress().find(|follower| follower.node == to).map(|follower| follower.heard);
    let alive = heard.is_some_and(|heard| now.since(heard) < ctx.core.peer_timeout_us(to).max(DEAD_US));
    if alive { Rejection::TransferLate } else { Rejection::TransferFailed }
}
