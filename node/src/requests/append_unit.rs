//! The results of a *unit*: the appends of one caller that the HTTP or Kafka port submits together.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use graven_net::byte_budget;
use graven_net::lock::lock;
use graven_net::server::{Ack, CallerLimits, ErrorCode, Failure};
use graven_replica::Rejection;
use tokio::sync::oneshot;

use crate::handle::budget::BudgetCharge;
use crate::requests::write_error::WriteError;

/// The results of several appends that were submitted together, in the order of the appends.
pub type AppendResults = Vec<Result<Ack, WriteError>>;

/// Collects the results of appends that one caller has submitted together. The results are sent
/// when the last reference is dropped. An append without a result by then has an unknown outcome.
#[derive(Debug)]
pub(crate) struct Unit {
    answers: Mutex<Answers>,
    reply: Option<UnitReply>,
    limits: CallerLimits,
    caller: Arc<str>,
    /// The memory reserved for these appends. It counts against three limits: the caller's limit
    /// for HTTP and Kafka appends, the caller's total limit, and the node's limit.
    charges: Option<[byte_budget::Charge; 3]>,
}

#[derive(Debug, Default)]
struct Answers {
    results: Vec<Option<Result<Ack, WriteError>>>,
    /// The number of appends that were refused for any reason other than a leader change.
    refusals: u32,
}

impl Unit {
    /// Creates the result collector for appends that are submitted together. `forbidden` lists the
    /// position and error of each append that was refused before submission.
    pub(crate) fn new(
        reply: UnitReply,
        limits: CallerLimits,
        caller: Arc<str>,
        charges: [byte_budget::Charge; 3],
        forbidden: Vec<(usize, Failure)>,
    ) -> Arc<Unit> {
        let mut results = vec![None; reply.count];
        for (position, failure) in forbidden {
            results[position] = Some(Err(failure.into()));
        }

        let answers = Mutex::new(Answers { results, refusals: 0 });
        Arc::new(Unit { answers, reply: Some(reply), limits, caller, charges: Some(charges) })
    }

    /// Creates the handle through which the append at `position` is answered.
    ///
    /// `refusal` is set if this node has refused the append. The append may be a retry of a stored
    /// one, which must still succeed. So the node submits a placeholder, which the replica
    /// acknowledges if it is a retry, and otherwise rejects with a conflict. The caller gets
    /// `refusal` in place of that conflict.
    pub(crate) fn slot(self: &Arc<Unit>, client: u64, position: usize, refusal: Option<Failure>) -> Slot {
        Slot { unit: Arc::clone(self), client, position, refusal: refusal.map(Box::new) }
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        let Answers { results, refusals } =
            std::mem::take(self.answers.get_mut().unwrap_or_else(PoisonError::into_inner));
        self.limits.add_refusals(&self.caller, refusals);
        // Release the budget charges before replying, so that the caller's next appends need not
        // wait for the budget.
        self.charges = None;

        let stopped = || {
            let message = "the node stopped before it answered; the records may or may not be in the log";
            Err(Failure::unknown(ErrorCode::Unavailable, message).into())
        };
        if let Some(reply) = self.reply.take() {
            reply.send(results.into_iter().map(|result| result.unwrap_or_else(stopped)).collect());
        }
    }
}

/// A handle for storing the result of one append in its [`Unit`].
#[derive(Debug)]
pub(crate) struct Slot {
    unit: Arc<Unit>,
    /// The caller's numeric id, under which its appends are queued.
    pub(crate) client: u64,
    pub(crate) position: usize,
    refusal: Option<Box<Failure>>,
}

impl Slot {
    /// Stores the replica's answer to this append. Returns the reference to the shared result
    /// collector, which sends all results when its last reference is dropped.
    pub(crate) fn fill(self, answer: Result<Ack, Rejection>) -> Arc<Unit> {
        let mut answers = lock(&self.unit.answers);
        let result = match answer {
            Ok(ack) => Ok(ack),
            Err(Rejection::NotLeader { .. } | Rejection::Transferring | Rejection::ReadFailed) => {
                Err(Failure::leader_changed().into())
            }
            Err(rejection @ Rejection::LostLeadership { .. }) => Err(rejection.into()),
            Err(rejection) => {
                answers.refusals += 1;
                Err(match (rejection, self.refusal) {
                    (Rejection::Conflict { .. }, Some(refusal)) => (*refusal).into(),
                    (rejection, _) => rejection.into(),
                })
            }
        };

        answers.results[self.position] = Some(result);
        drop(answers);
        self.unit
    }
}

/// Sends the results of a batch of appends to their caller. Dropping this handle without sending
/// reports that none of the appends has reached the leader.
#[derive(Debug)]
pub(crate) struct UnitReply {
    to: oneshot::Sender<AppendResults>,
    count: usize,
    charge: Option<BudgetCharge>,
}

impl UnitReply {
    pub(crate) fn new(count: usize, charge: Option<BudgetCharge>) -> (UnitReply, Appending) {
        let (to, answered) = oneshot::channel();
        (UnitReply { to, count, charge }, Appending { answered, count })
    }

    pub(crate) fn send(self, results: AppendResults) {
        drop(self.charge);
        // Fails only if the caller has disconnected.
        let _ = self.to.send(results);
    }

    pub(crate) fn fail(self, failure: &Failure) {
        let results = vec![Err(failure.clone().into()); self.count];
        self.send(results);
    }
}

/// A future for the results of [`start_appends`](crate::handle::Admitted::start_appends).
/// Dropping the future does not cancel the appends.
#[derive(Debug)]
pub struct Appending {
    answered: oneshot::Receiver<AppendResults>,
    count: usize,
}

impl Future for Appending {
    type Output = AppendResults;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AppendResults> {
        let lost = || Failure::refused(ErrorCode::Unavailable, "the connection to the leader is lost");
        self.answered.poll_unpin(cx).map(|results| results.unwrap_or_else(|_| vec![Err(lost().into()); self.count]))
    }
}

#[cfg(test)]
mod tests {
    use graven_net::server::{Caller, Outcome, Role, ServerConfig};

    use super::*;

    #[tokio::test]
    async fn each_append_of_a_unit_gets_its_own_result_once_the_unit_is_released() {
        let limits = CallerLimits::new(&ServerConfig::new(([127, 0, 0, 1], 0).into()));
        let caller = Caller::new("app", Role::Append);
        let charges = limits.reserve_appends(&caller, std::iter::empty()).await.charges;
        let (reply, mut appending) = UnitReply::new(5, None);
        let refused = |code| Failure::refused(code, "no");
        let unit = Unit::new(reply, limits, caller.name, charges, vec![(0, refused(ErrorCode::Forbidden))]);

        let ack = Ack { first: 7, last: 7, records: 1, term: 1, timestamp: 1 };
        let placeholder = |position| unit.slot(1, position, Some(refused(ErrorCode::DiskFull)));
        placeholder(1).fill(Ok(ack));
        placeholder(2).fill(Err(Rejection::Conflict { next_offset: 9 }));
        unit.slot(1, 3, None).fill(Err(refused(ErrorCode::Conflict).with("share", 5).into()));
        drop(unit.slot(1, 4, None));
        assert!((&mut appending).now_or_never().is_none());

        drop(unit);
        let mut results = Vec::from_iter(appending.await.into_iter().map(|result| result.map_err(Failure::from)));
        assert_eq!(results.pop().map(|result| result.map_err(|failure| failure.outcome)), Some(Err(Outcome::Unknown)));
        let with_detail = refused(ErrorCode::Conflict).with("share", 5);
        assert_eq!(
            results,
            [Err(refused(ErrorCode::Forbidden)), Ok(ack), Err(refused(ErrorCode::DiskFull)), Err(with_detail)]
        );
    }
}
