//! The safety properties of several nodes (Raft paper, figure 3), and durability.
//!
//! Leader Append-Only concerns one node, and is among [`graven_raft::invariants`].

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::input::last_id;
use crate::node::Node;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) property: &'static str,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn new(property: &'static str, detail: String) -> Violation {
        Violation { property, detail }
    }
}

/// Turns a failed assertion of the core into a violation, so that it gets a trace.
pub(crate) fn catch_panic(run: impl FnOnce() -> Result<(), Violation>) -> Result<(), Violation> {
    let panicked = |_| Err(Violation::new("invariant", "a panic, whose message is above".to_owned()));
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(panicked)
}

pub(crate) fn check(nodes: &[&Node]) -> Result<(), Violation> {
    for (at, one) in nodes.iter().enumerate() {
        for other in &nodes[at + 1..] {
            check_election_safety(one, other)?;
            check_log_matching(one, other)?;
        }
    }

    for node in nodes {
        check_leader_completeness(node, nodes)?;
        check_state_machine_safety(node, nodes)?;
        check_durability(node, nodes)?;
    }
    Ok(())
}

/// No two nodes have ever led the same term.
fn check_election_safety(one: &Node, other: &Node) -> Result<(), Violation> {
    for ours in &one.leaderships {
        if other.leaderships.iter().any(|theirs| theirs.term == ours.term) {
            let detail = format!("n{} and n{} have both led term {}", one.id(), other.id(), ours.term);
            return Err(Violation::new("election safety", detail));
        }
    }
    Ok(())
}

/// Two logs that have the same term at an index are equal up to that index.
fn check_log_matching(one: &Node, other: &Node) -> Result<(), Violation> {
    let last_match = one.log.iter().zip(&other.log).rposition(|(ours, theirs)| ours.term == theirs.term);
    if let Some(at) = last_match.filter(|at| one.log[..=*at] != other.log[..=*at]) {
        let detail = format!("n{} and n{} share {}, and differ before", one.id(), other.id(), last_id(&one.log[..=at]));
        return Err(Violation::new("log matching", detail));
    }
    Ok(())
}

/// A leader holds all entries that were committed in earlier terms.
fn check_leader_completeness(node: &Node, nodes: &[&Node]) -> Result<(), Violation> {
    if !node.is_leader() {
        return Ok(());
    }

    for earlier in nodes.iter().flat_map(|other| &other.leaderships) {
        if earlier.term < node.core.term() && !node.log.starts_with(&earlier.committed) {
            let lacked = last_id(&earlier.committed);
            let detail = format!("n{} leads without {lacked}, which was committed in term {}", node.id(), earlier.term);
            return Err(Violation::new("leader completeness", detail));
        }
    }
    Ok(())
}

/// A node commits only entries that a leader has committed, and contradicts no leader's commit.
fn check_state_machine_safety(node: &Node, nodes: &[&Node]) -> Result<(), Violation> {
    let ours = node.committed();
    let commits = || nodes.iter().flat_map(|other| &other.leaderships).map(|leadership| &leadership.committed);

    let has_source = ours.is_empty() || commits().any(|theirs| theirs.starts_with(ours));
    let agrees = commits().all(|theirs| theirs.starts_with(ours) || ours.starts_with(theirs));
    if !has_source || !agrees {
        let detail = format!("n{} has committed {}, unlike the leaders", node.id(), last_id(ours));
        return Err(Violation::new("state-machine safety", detail));
    }
    Ok(())
}

/// The entries that `node` has committed as a leader are on the disks of a quorum, and stay there.
fn check_durability(node: &Node, nodes: &[&Node]) -> Result<(), Violation> {
    for leadership in &node.leaderships {
        let holders = nodes.iter().filter(|other| other.disk.log.starts_with(&leadership.committed));
        if !leadership.members.is_quorum(holders.map(|holder| holder.id())) {
            let last = last_id(&leadership.committed);
            let detail = format!("n{} has committed {last}, which is not on the disks of a quorum", node.id());
            return Err(Violation::new("durability", detail));
        }
    }
    Ok(())
}
