//! The check that a cluster recovers once its faults end.
//!
//! The run begins with no message in flight. All clocks then advance together, to the deadlines
//! that the cores ask for, and messages and syncs take no time.

use crate::input::{Input, Packet};
use crate::node::Node;
use crate::safety::{Violation, catch_panic};

/// Checks that a leader is elected, and that all its members commit its whole log.
pub(crate) fn check(nodes: &[&Node]) -> Result<(), Violation> {
    let nodes = nodes.iter().map(|&node| node.clone()).collect();

    catch_panic(|| recover(nodes)).map_err(|Violation { property, detail }| {
        Violation::new(property, format!("in a run without faults from there, {detail}"))
    })
}

fn recover(mut nodes: Vec<Node>) -> Result<(), Violation> {
    let mut elapsed_us = 0;

    for _ in 0..TICKS_MAX {
        if has_recovered(&nodes) {
            return Ok(());
        }
        let Some(wait_us) = nodes.iter().filter_map(next_tick_us).min() else { break };
        elapsed_us += wait_us;
        if elapsed_us > RECOVERY_US {
            break;
        }

        let mut sent = Vec::new();
        for node in &mut nodes {
            if next_tick_us(node) == Some(wait_us) {
                node.tick_after(wait_us, &mut sent)?;
            } else {
                node.now = node.now.after(wait_us);
            }
        }
        deliver(&mut nodes, sent)?;
    }

    let states: Vec<String> = nodes.iter().map(|node| format!("\n      n{}: {node}", node.id())).collect();
    Err(Violation::new("liveness", format!("the nodes end as follows:{}", states.concat())))
}

fn next_tick_us(node: &Node) -> Option<u64> {
    node.core.next_deadline().map(|deadline| deadline.since(node.now))
}

/// Completes all writes, and delivers `in_flight` and all answers in order.
fn deliver(nodes: &mut [Node], mut in_flight: Vec<Packet>) -> Result<(), Violation> {
    for _ in 0..HOPS_MAX {
        for node in nodes.iter_mut() {
            while node.is_writing() {
                node.apply(&Input::Sync, &mut in_flight)?;
            }
        }
        if in_flight.is_empty() {
            return Ok(());
        }

        for packet in std::mem::take(&mut in_flight) {
            nodes[packet.to.0 as usize - 1].apply(&Input::Receive(packet), &mut in_flight)?;
        }
    }
    Err(Violation::new("liveness", "the nodes exchange messages for ever".to_owned()))
}

fn has_recovered(nodes: &[Node]) -> bool {
    nodes.iter().filter(|node| node.is_leader()).any(|leader| {
        let last = leader.core.last_id();
        let follows = |node: &Node| node.core.leader() == Some(leader.id()) && node.committed() == leader.log;
        let members = leader.members();

        last.term == leader.core.term() && nodes.iter().filter(|node| members.contains(node.id())).all(follows)
    })
}

/// One wait of 4 s for another candidate, and several election timeouts.
const RECOVERY_US: u64 = 6_000_000;
/// Ends a run whose time does not advance. Heartbeats take 600 ticks in [`RECOVERY_US`].
const TICKS_MAX: usize = 10_000;
/// Far more than an election and the repair of the longest log take.
const HOPS_MAX: usize = 200;
