//! Requests for a leader transfer.

use graven_raft::{NodeId, Tick, TransferError};

use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};

/// After a failed transfer, the target counts as dead if it was silent for this long, or for an
/// election timeout if that is longer. A node with a busy CPU can miss a few election timeouts.
const DEAD_US: u64 = 1_000_000;

/// Requests waiting for a transfer, with the target node.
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

    /// Answers the requests for a transfer that has ended.
    pub(crate) fn done(&mut self, ctx: &mut Context, now: Tick, to: NodeId, ok: bool) {
        let answer = if ok { Ok(Answer::Transferred) } else { Err(why_not(ctx, now, to)) };
        let (done, waiting): (Vec<_>, Vec<_>) = self.0.drain(..).partition(|(target, _)| *target == to || ok);
        self.0 = waiting;
        ctx.replies.ready.extend(done.into_iter().map(|(_, request)| (request, answer.clone())));
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

fn why_not(ctx: &Context, now: Tick, to: NodeId) -> Rejection {
    if !ctx.leads() {
        return ctx.not_leader();
    }
    let heard = ctx.core.progress().find(|follower| follower.node == to).map(|follower| follower.heard);
    let alive = heard.is_some_and(|heard| now.since(heard) < ctx.config.raft.election_us.max(DEAD_US));
    if alive { Rejection::TransferLate } else { Rejection::TransferFailed }
}
