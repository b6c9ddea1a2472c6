//! Reports embedded state machines that do not apply the log, or cannot save their state.

use graven_net::client::NodeStatus;
use graven_node::internals::{MACHINE_PROBLEM, MACHINE_STATE};

use super::{Findings, Level};
use crate::cluster::status::text_of;

pub(super) fn judge(nodes: &[NodeStatus], found: &mut Findings) {
    for node in nodes {
        let Some(problem) = text_of(node, MACHINE_PROBLEM) else { continue };
        match text_of(node, MACHINE_STATE) {
            Some("failed") => {
                let advice = "mend the cause, and start the embedding program again";
                found.add(Level::Error, "machine_failed", Some(&node.name), problem, advice);
            }
            Some("stuck") => {
                let advice = "find what blocks the embedding program in `apply`, `sync`, `snapshot` or a query";
                found.add(Level::Error, "machine_stuck", Some(&node.name), problem, advice);
            }
            Some("unsaved") => {
                let advice = "mend the cause; this finding goes with the node's next snapshot";
                found.add(Level::Warning, "machine_unsaved", Some(&node.name), problem, advice);
            }
            _ => {
                let advice = "wait; if no running member has a state, put a store back or restore a backup";
                found.add(Level::Warning, "machine_restoring", Some(&node.name), problem, advice);
            }
        }
    }
}
