//! Append units. A unit is a batch of appends from one caller that the HTTP or Kafka port hands to
//! the leader together.
//!
//! A unit costs one message to the protocol thread, or to the network stream that forwards the
//! unit, and one reply. Each append in a unit is validated and answered separately.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::task;
use graven_protocol::reason::Numbering;
use tokio::task::unconstrained;

use super::at_leader;
use crate::handle::budget::BudgetCharge;
use crate::requests::append_unit::{Appending, UnitReply};
use crate::service::Admitted;
use crate::service::leader::{Leader, leader_of};

impl Admitted {
    /// Starts the appends of Kafka's batches through the leader, without a client session and
    /// without retries. The appends stay in order, also relative to the appends of later calls.
    /// `charge` is released when all appends are answered.
    ///
    /// The appends of one call count against the caller's limits all at once, so together they
    /// should not be much larger than a megabyte.
    pub fn start_appends(&self, groups: Vec<Group>, charge: Option<BudgetCharge>) -> Appending {
        let node = &self.node.context;
        let (reply, appending) = UnitReply::new(groups.len(), charge);
        match leader_of(&node.log) {
            Ok(Leader::Here) => {
                start(Box::pin(at_leader::submit(Arc::clone(node), self.caller.clone(), groups, reply)))
            }
            Ok(Leader::There(_, leader)) => {
                start(self.node.forwarder.queue(node, leader, &self.caller, groups, Numbering::Kafka, reply))
            }
            Err(failure) => reply.fail(&failure),
        }
        appending
    }
}

/// Starts the future `queueing`, which submits appends. Its first poll must put these appends in
/// line, so that later appends cannot overtake them. If the future is then still pending, a spawned
/// task finishes it, because it holds up the appends behind it.
fn start(mut queueing: BoxFuture<'static, ()>) {
    if unconstrained(&mut queueing).now_or_never().is_none() {
        task::spawn(queueing);
    }
}
