//! Submits the appends of an HTTP or Kafka caller to this node's protocol thread.
//!
//! The appends meet the same checks and limits as those of a native client. The port has already
//! validated their records.

use std::sync::Arc;

use graven_frame::Group;
use graven_net::server::{AppendPermit, Caller, Failure, unstorable};
use graven_protocol::{Action, role_needed};

use crate::context::NodeContext;
use crate::requests::append_unit::{Unit, UnitReply};
use crate::requests::input::{Input, PendingAppend};
use crate::service::access::rights::admit_append;
use crate::service::large_work::compute;

/// Submits the appends `groups` as one [`Unit`]. The future resolves when they are in the protocol
/// thread's queue. A caller's units enter that queue in the order in which their futures were first
/// polled.
///
/// # Cancel safety
/// A future that is dropped before it resolves has submitted nothing.
pub(crate) async fn submit(context: Arc<NodeContext>, caller: Caller, groups: Vec<Group>, reply: UnitReply) {
    let mut forbidden = Vec::new();
    let mut allowed = Vec::with_capacity(groups.len());
    for (position, group) in groups.into_iter().enumerate() {
        match caller.check_role(role_needed(Action::Append)).and_then(|()| caller.check_append(&group)) {
            Ok(()) => allowed.push(Allowed { position, group, refusal: None }),
            Err(failure) => forbidden.push((position, failure)),
        }
    }
    if allowed.is_empty() {
        return reply.send(forbidden.into_iter().map(|(_, failure)| Err(failure.into())).collect());
    }

    let limits = &context.clients.limits;
    let AppendPermit { number, charges, turn: _turn } =
        limits.reserve_appends(&caller, allowed.iter().map(|append| &append.group)).await;
    mark_refused(&context, &caller, &mut allowed).await;

    let bytes = allowed.iter().map(|append| append.group.body().len()).sum();
    let mut charge = context.clients.charge(bytes).await;
    // If the protocol thread has ended, the dropped reply reports the appends as refused.
    let Ok(place) = context.log.inputs.reserve().await else { return };

    let unit = Unit::new(reply, limits.clone(), caller.name, charges, forbidden);
    let pending = |Allowed { position, group, refusal }| {
        let pending = PendingAppend::of_port(unit.slot(number, position, refusal), charge.split(group.body().len()));
        (group, pending)
    };
    let appends = allowed.into_iter().map(pending).collect();
    // Drop this reference before sending. The protocol thread must hold the last reference to
    // `unit`, because that thread decides when the appends are answered.
    drop(unit);
    place.send(Input::Appends(appends));
}

/// An append that the caller's rights allow.
struct Allowed {
    position: usize,
    group: Group,
    /// The error for an append that this node does not accept. It does not apply if the append
    /// turns out to be a retry of one that is already stored.
    refusal: Option<Failure>,
}

/// Marks the appends that this node must refuse, by replacing each with a placeholder that cannot
/// be stored. They still go to the replica, because a retry of a stored append must succeed. The
/// replica acknowledges such a retry, and refuses every other placeholder.
async fn mark_refused(context: &NodeContext, caller: &Caller, appends: &mut [Allowed]) {
    for append in appends {
        if let Err(failure) = admit_append(context, caller, &append.group).await {
            append.refusal = Some(failure);
            let group = append.group.clone();
            let placeholder = compute(context, group.body().len(), move || unstorable(&group)).await;
            append.group = placeholder.unwrap_or_else(|_| unstorable(&append.group));
        }
    }
}
