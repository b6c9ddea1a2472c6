//! Batches the appends of concurrent HTTP requests on the leader.
//!
//! A *round* is the appends that a port starts during one pass over its ready connections. Each
//! caller's appends in a round reach the protocol thread as a [unit](super::units), so the two
//! threads wake each other once per unit instead of once per append.
//!
//! A unit never waits for the node's limits on pending appends. If the unit is not accepted at
//! once, each request submits its own append and waits alone. Cancelling a request thus frees its
//! waiting append.

use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use graven_frame::Group;
use graven_net::lock::lock;
use graven_net::server::{Ack, Caller};
use graven_net::task;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{unconstrained, yield_now};

use super::at_leader::submit;
use super::embedded::unanswered;
use crate::context::NodeContext;
use crate::requests::append_unit::UnitReply;
use crate::requests::write_error::WriteError;

/// The queue in which a port collects concurrent appends for its next batch, called a round.
#[derive(Debug, Default)]
pub(crate) struct AppendRounds(Mutex<Option<mpsc::Sender<Queued>>>);

impl AppendRounds {
    /// Appends `group` at this node, batched with the appends of other concurrent requests.
    pub(crate) async fn append(
        &self,
        context: &Arc<NodeContext>,
        caller: &Caller,
        group: &Group,
    ) -> Result<Ack, WriteError> {
        // Do not batch a restricted caller's appends. Checking its disk quota may have to wait for
        // the disk, and a batch is cancelled as soon as it has to wait. The check would thus never
        // finish, and the cached quota would never be refreshed.
        if caller.scope.is_some() {
            return append_alone(context, caller, group).await;
        }

        let (reply, answered) = oneshot::channel();
        if let Some(round) = self.enqueue(Queued { caller: caller.clone(), group: group.clone(), reply }) {
            task::spawn(run_round(Arc::clone(context), round));
        }

        match answered.await {
            Ok(Reply::Answered(result)) => result,
            Ok(Reply::NotSubmitted) => append_alone(context, caller, group).await,
            Err(_) => Err(unanswered().into()),
        }
    }

    /// Adds `append` to the batch (round) that is being collected. If that batch is full or closed,
    /// starts a new one with `append`, and returns its receiver.
    fn enqueue(&self, append: Queued) -> Option<mpsc::Receiver<Queued>> {
        let mut latest = lock(&self.0);
        if let Some(Ok(place)) = latest.as_ref().map(mpsc::Sender::try_reserve) {
            place.send(append);
            return None;
        }

        let (queue, round) = mpsc::channel(ROUND_APPENDS_MAX);
        // Cannot fail: the new queue is open and empty.
        let _ = latest.insert(queue).try_send(append);
        Some(round)
    }
}

/// Appends `group` without batching it with other appends. Waits until the caller's limits allow
/// it.
async fn append_alone(context: &Arc<NodeContext>, caller: &Caller, group: &Group) -> Result<Ack, WriteError> {
    let (reply, appending) = UnitReply::new(1, None);
    Box::pin(submit(Arc::clone(context), caller.clone(), vec![group.clone()], reply)).await;
    appending.await.pop().unwrap_or_else(|| Err(unanswered().into()))
}

async fn run_round(context: Arc<NodeContext>, mut round: mpsc::Receiver<Queued>) {
    // Let the other ready connections add their appends.
    yield_now().await;
    round.close();

    let mut appends = Vec::new();
    while round.recv_many(&mut appends, ROUND_APPENDS_MAX).await > 0 {}
    appends.retain(|append| !append.reply.is_closed());

    join_all(units_of(appends).into_iter().map(|unit| unit.submit(&context))).await;
}

/// Divides `appends` by caller and by size, keeping the order of each caller's appends.
fn units_of(mut appends: Vec<Queued>) -> Vec<Unit> {
    appends.sort_by(|left, right| left.caller.name.cmp(&right.caller.name));

    let mut units: Vec<Unit> = Vec::new();
    for Queued { caller, group, reply } in appends {
        let bytes = group.body().len();
        match units.last_mut() {
            Some(unit) if unit.caller == caller && unit.bytes + bytes <= UNIT_BYTES_MAX => {
                unit.groups.push(group);
                unit.replies.push(reply);
                unit.bytes += bytes;
            }
            _ => units.push(Unit { caller, groups: vec![group], replies: vec![reply], bytes }),
        }
    }
    units
}

struct Unit {
    caller: Caller,
    groups: Vec<Group>,
    replies: Vec<oneshot::Sender<Reply>>,
    bytes: usize,
}

impl Unit {
    async fn submit(self, context: &Arc<NodeContext>) {
        let (reply, appending) = UnitReply::new(self.groups.len(), None);
        let submitting = submit(Arc::clone(context), self.caller, self.groups, reply);

        // If the node cannot accept the batch at once, let each request submit its own append,
        // which is freed if that request is cancelled. This creates no duplicates, because
        // `submitting` submits nothing unless it completes.
        if unconstrained(submitting).now_or_never().is_none() {
            for reply in self.replies {
                let _ = reply.send(Reply::NotSubmitted);
            }
            return;
        }

        for (reply, result) in self.replies.into_iter().zip(appending.await) {
            let _ = reply.send(Reply::Answered(result));
        }
    }
}

struct Queued {
    caller: Caller,
    group: Group,
    reply: oneshot::Sender<Reply>,
}

enum Reply {
    Answered(Result<Ack, WriteError>),
    NotSubmitted,
}

/// Maximum number of appends that a port collects in one batch (round). The port's memory budget
/// for request bodies bounds their total size.
const ROUND_APPENDS_MAX: usize = 256;
/// Maximum size of several appends that are submitted together as one unit. It is small, because
/// each append's answer waits for the whole unit.
const UNIT_BYTES_MAX: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};
    use graven_net::tls::Role;

    use super::*;

    fn queued(name: &str, role: Role, bytes: usize) -> Queued {
        let mut builder = GroupBuilder::new();
        builder.push(b"", &vec![0; bytes]).expect("fits");
        let group = builder.finish(GroupHeaderSpec::default());
        Queued { caller: Caller::new(name, role), group, reply: oneshot::channel().0 }
    }

    #[test]
    fn a_unit_has_one_name_one_role_and_a_bounded_size() {
        let units = units_of(vec![
            queued("a", Role::Admin, 1),
            queued("b", Role::Admin, 2),
            queued("a", Role::Admin, 3),
            queued("a", Role::Admin, UNIT_BYTES_MAX),
            queued("b", Role::Read, 4),
        ]);

        let sizes = |unit: &Unit| unit.groups.iter().map(|group| group.first_record().payload_len()).collect();
        let sizes: Vec<Vec<usize>> = units.iter().map(sizes).collect();
        assert_eq!(sizes, [vec![1, 3], vec![UNIT_BYTES_MAX], vec![2], vec![4]]);
    }

    #[test]
    fn a_full_or_closed_round_is_followed_by_a_new_one() {
        let rounds = AppendRounds::default();
        let enqueue = || rounds.enqueue(queued("a", Role::Admin, 1));

        let mut begun: Vec<_> = (0..=ROUND_APPENDS_MAX).filter_map(|_| enqueue()).collect();
        assert_eq!(begun.iter().map(mpsc::Receiver::len).collect::<Vec<_>>(), [ROUND_APPENDS_MAX, 1]);

        begun[1].close();
        assert_eq!(enqueue().map(|round| round.len()), Some(1));
    }
}
