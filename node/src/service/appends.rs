//! Append units. A unit is a batch of appends from one caller that the HTTP or Kafka port hands to
//! the leader together.
//!
//! A unit costs one message to the protocol thread, or to the network stream that forwards the
//! unit, and one reply. Each append in a unit is validated and answered separately.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::server::{Ack, ErrorCode, Failure};
use graven_net::task;
use tokio::sync::oneshot;
use tokio::task::unconstrained;

use super::leader::{Leader, leader_of};
use super::{Admitted, forward};
use crate::budget::Charge;

/// The results of several appends that were submitted together, in the order of the appends.
pub type AppendResults = Vec<Result<Ack, Failure>>;

impl Admitted {
    /// Starts appends through the leader, without a client session and without retries. The appends
    /// stay in order, also relative to the appends of later calls. `charge` is released when all
    /// appends are answered.
    ///
    /// The appends of one call count against the caller's limits all at once, so together they
    /// should not be much larger than a megabyte.
    pub fn start_appends(&self, groups: Vec<Group>, charge: Option<Charge>) -> Appending {
        let node = &self.node.context;
        let (reply, appending) = UnitReply::new(groups.len(), charge);
        match leader_of(&node.log) {
            Ok(Leader::Here) => {
                let done = move |results: Vec<Result<_, _>>| {
                    reply.send(results.into_iter().map(|result| result.map_err(forward::failure)).collect());
                };
                start(node.clients.forwarded.append_all(&self.caller, groups, Box::new(done)));
            }
            Ok(Leader::There(_, leader)) => start(self.node.forwarded.queue(node, leader, &self.caller, groups, reply)),
            Err(failure) => reply.fail(&failure),
        }
        appending
    }
}

/// Polls the future `queueing` once, which fixes the position of its appends in the append order.
/// The future must not yield before that position is fixed. If the future is still pending, a
/// spawned task finishes it, because later appends wait for it.
fn start(mut queueing: BoxFuture<'static, ()>) {
    if unconstrained(&mut queueing).now_or_never().is_none() {
        task::spawn(queueing);
    }
}

/// Sends the results of a batch of appends to their caller. Dropping this handle without sending
/// reports that none of the appends has reached the leader.
#[derive(Debug)]
pub(super) struct UnitReply {
    to: oneshot::Sender<AppendResults>,
    count: usize,
    charge: Option<Charge>,
}

impl UnitReply {
    pub(super) fn new(count: usize, charge: Option<Charge>) -> (UnitReply, Appending) {
        let (to, answered) = oneshot::channel();
        (UnitReply { to, count, charge }, Appending { answered, count })
    }

    pub(super) fn send(self, results: AppendResults) {
        drop(self.charge);
        // Fails only if the caller has disconnected.
        let _ = self.to.send(results);
    }

    pub(super) fn fail(self, failure: &Failure) {
        let results = vec![Err(failure.clone()); self.count];
        self.send(results);
    }
}

/// A future for the results of [`Admitted::start_appends`]. Dropping the future does not cancel the
/// appends.
#[derive(Debug)]
pub struct Appending {
    answered: oneshot::Receiver<AppendResults>,
    count: usize,
}

impl Future for Appending {
    type Output = AppendResults;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AppendResults> {
        let lost = || Failure::refused(ErrorCode::Unavailable, "the connection to the leader is lost");
        self.answered.poll_unpin(cx).map(|results| results.unwrap_or_else(|_| vec![Err(lost()); self.count]))
    }
}
