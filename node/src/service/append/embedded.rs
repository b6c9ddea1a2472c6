//! Sends the appends of the program that embeds this node to the leader, which may be this node or
//! another one.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::server::{Caller, ErrorCode, Failure, Request, Response, Role};
use graven_protocol::reason::Numbering;
use graven_replica::append::sessions::Placed;
use graven_replica::{LogOffset, Rejection};
use tokio::sync::oneshot;

use crate::context::ReplicatedLog;
use crate::handle::NodeHandle;
use crate::requests::append_unit::UnitReply;
use crate::requests::input::{Input, PendingAppend};
use crate::requests::write_error::WriteError;
use crate::service::Admitted;
use crate::service::leader::{Leader, leader_of};

/// The caller name for the appends of the program that embeds this node. No certificate or token
/// can have this name.
pub(crate) const PROGRAM: &str = "(program)";
/// Pause before appends are sent again. A change of leader ends it early.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Resolves to the offset of an append's first record.
pub(crate) type Confirmation = BoxFuture<'static, Result<LogOffset, WriteError>>;

/// Sends requests to the current leader. Tests implement this trait with a faulty cluster.
pub(crate) trait LeaderLink: Send + Sync {
    fn open_session(&self) -> BoxFuture<'_, Result<u64, Failure>>;

    /// Makes one attempt at an append. Resolves when later appends can no longer overtake it.
    fn send(&self, group: Group) -> BoxFuture<'_, Confirmation>;

    /// Resolves when another attempt is worthwhile.
    fn pause(&self) -> BoxFuture<'_, ()>;

    /// Resolves when the node has stopped.
    fn stopped(&self) -> BoxFuture<'_, ()>;
}

pub(crate) struct OwnAppends(Admitted);

impl OwnAppends {
    pub(crate) fn new(node: NodeHandle) -> OwnAppends {
        OwnAppends(node.admit(Caller::new(PROGRAM, Role::Append)))
    }
}

/// Submits an append from this node itself or from the program that embeds it. The per-caller
/// limits do not apply. Resolves when later appends can no longer overtake this one.
pub(crate) async fn send_here(log: &ReplicatedLog, group: Group) -> Confirmation {
    let (reply, answered) = oneshot::channel();
    let on_answer = move |answer: Result<Placed, Rejection>| {
        // Treat the offset as a log offset, because the embedding program appends only to the log.
        // The node also appends dead letters here. They get a stream offset, which nobody uses.
        let _ = reply.send(answer.map(|placed| LogOffset(placed.first)).map_err(WriteError::from));
    };

    // If the node is stopping, the dropped channel reports that.
    let _ = log.inputs.send(Input::Append(group, PendingAppend::local(Box::new(on_answer)))).await;
    Box::pin(answered.map(|answer| answer.unwrap_or_else(|_| Err(unanswered().into()))))
}

impl LeaderLink for OwnAppends {
    fn open_session(&self) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(async {
            match self.0.request(&Request::OpenSession).await? {
                Response::SessionOpened { session } => Ok(session),
                other => Err(Failure::unexpected(&other)),
            }
        })
    }

    #[allow(clippy::async_yields_async, reason = "sending and confirming are awaited separately")]
    fn send(&self, group: Group) -> BoxFuture<'_, Confirmation> {
        Box::pin(async {
            let Admitted { node, caller } = &self.0;
            let leader = match leader_of(&node.context.log) {
                Ok(Leader::Here) => return send_here(&node.context.log, group).await,
                Ok(Leader::There(_, leader)) => leader,
                Err(failure) => return std::future::ready(Err(failure.into())).boxed(),
            };

            node.context.log.readers.count_program();
            let (reply, appending) = UnitReply::new(1, None);
            node.forwarder.queue(&node.context, leader, caller, vec![group], Numbering::None, reply).await;
            let result = appending.map(|mut results| results.pop().unwrap_or_else(|| Err(unanswered().into())));
            result.map(|result| result.map(|ack| LogOffset(ack.first))).boxed()
        })
    }

    fn pause(&self) -> BoxFuture<'_, ()> {
        let mut leader = self.0.node.leader().clone();
        leader.mark_unchanged();
        Box::pin(async move { drop(tokio::time::timeout(RETRY_PAUSE, leader.changed()).await) })
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.node.context.log.inputs.closed())
    }
}

pub(crate) fn unanswered() -> Failure {
    Failure::unknown(ErrorCode::Unavailable, "the leader did not answer; the records may or may not be in the log")
}
