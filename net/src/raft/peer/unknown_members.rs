//! Unknown members: nodes that joined the cluster too recently to appear in this node's log.
//!
//! A node learns the members from its log, which it receives from other members. A new node knows
//! no members, and a node that was down for long may know only members that have been replaced in
//! the meantime. So a node is accepted when its certificate belongs to this cluster and its id is
//! above every id in the log (Raft paper, section 6: servers accept requests from servers outside
//! of their configuration).
//!
//! Such a node is dialled at the address that it announces, and is never asked for a vote. Once
//! this node's log reaches that node's id, the node becomes an ordinary member or is dropped.

use std::collections::BTreeMap;

use graven_raft::NodeId;

use super::roster::{Roster, RosterEntry};

/// Limit on connected nodes that this node's log does not list yet. It suffices even if all voters
/// of the largest cluster were replaced.
pub(super) const UNKNOWN_MEMBERS_MAX: usize = 7;

/// The members according to this node's log, and the connected nodes that joined too recently to
/// appear in that log.
#[derive(Debug, Default)]
pub(super) struct UnknownMembers {
    members: Roster,
    entries: BTreeMap<NodeId, RosterEntry>,
}

impl UnknownMembers {
    /// Replaces the list of members that comes from the log. Returns those members, plus the
    /// connected new members that the log does not list yet.
    pub(super) fn set_members(&mut self, members: Roster) -> Roster {
        self.entries.retain(|node, _| *node > members.newest && !members.members.contains_key(node));
        self.members = members;
        self.roster()
    }

    /// Adds or updates a new member that this node's log does not list yet. Returns all nodes that
    /// may connect now. Returns `None` if there are too many unlisted members, or if `node` is not
    /// new: a new member's id is higher than every node id in the log.
    pub(super) fn add(&mut self, node: NodeId, entry: RosterEntry) -> Option<Roster> {
        let is_full = self.entries.len() >= UNKNOWN_MEMBERS_MAX && !self.entries.contains_key(&node);
        if node <= self.members.newest || is_full {
            return None;
        }
        self.entries.insert(node, entry);
        Some(self.roster())
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&RosterEntry> {
        self.entries.get(&node)
    }

    fn roster(&self) -> Roster {
        let mut roster = self.members.clone();
        roster.members.extend(self.entries.iter().map(|(node, entry)| (*node, entry.clone())));
        roster
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str) -> RosterEntry {
        RosterEntry { name: name.into(), address: "h:1".into(), incarnation: 5 }
    }

    #[test]
    fn an_unknown_member_stays_until_the_log_names_its_id() {
        let mut unknown = UnknownMembers::default();
        let roster = unknown.add(NodeId(4), entry("n4")).expect("there is room");
        assert!(roster.members.contains_key(&NodeId(4)));
        let older = Roster { members: [(NodeId(1), entry("n1"))].into(), newest: NodeId(3) };
        assert_eq!(unknown.set_members(older).members.len(), 2, "the log does not name the node yet");
        let removed = Roster { members: [(NodeId(1), entry("n1"))].into(), newest: NodeId(4) };
        assert_eq!(unknown.set_members(removed).members.len(), 1);
        assert!(unknown.add(NodeId(4), entry("n4")).is_none(), "the node was removed");
    }

    #[test]
    fn unknown_members_are_bounded_and_may_move() {
        let mut unknown = UnknownMembers::default();
        for node in 1..=UNKNOWN_MEMBERS_MAX as u64 {
            assert!(unknown.add(NodeId(node), entry("n")).is_some());
        }
        assert!(unknown.add(NodeId(99), entry("n")).is_none());
        assert_eq!(unknown.add(NodeId(1), entry("m")).expect("known").members[&NodeId(1)].name, "m");
    }
}
