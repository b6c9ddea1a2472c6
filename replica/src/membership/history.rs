//! Membership entries in the log, from the newest committed one on.

use graven_raft::Index;

use super::Members;

/// The newest committed membership entry and all later membership entries, with their indexes. The
/// older entries are kept because a truncation of the log can put one of them back in force.
#[derive(Debug, Default)]
pub(crate) struct MemberHistory {
    entries: Vec<(Index, Members)>,
    version: u64,
}

impl MemberHistory {
    pub(crate) fn new(entries: Vec<(Index, Members)>) -> MemberHistory {
        MemberHistory { entries, version: 1 }
    }

    pub(crate) fn entries(&self) -> &[(Index, Members)] {
        &self.entries
    }

    /// The members in force. A membership entry takes effect as soon as it is in the log (Raft
    /// paper 6).
    pub(crate) fn newest(&self) -> Option<&Members> {
        self.entries.last().map(|(_, members)| members)
    }

    /// Index of the newest membership entry; 0 if there is none.
    pub(crate) fn index(&self) -> Index {
        self.entries.last().map_or(Index::ZERO, |(index, _)| *index)
    }

    /// A counter that increases whenever the membership entries change, including by a truncation
    /// of the log.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn push(&mut self, index: Index, members: Members) {
        self.entries.push((index, members));
        self.version += 1;
    }

    pub(crate) fn truncate(&mut self, index: Index) {
        while self.entries.pop_if(|(at, _)| *at >= index).is_some() {
            self.version += 1;
        }
    }

    /// Drops the membership entries that are older than the newest committed membership entry,
    /// because no truncation can put them back in force.
    pub(crate) fn commit(&mut self, commit: Index) {
        let committed = self.entries.partition_point(|(index, _)| *index <= commit);
        let dropped = self.entries.drain(..committed.saturating_sub(1)).count();
        self.version += u64::from(dropped > 0);
    }

    /// Replaces all membership entries with the membership from an installed checkpoint.
    pub(crate) fn replace(&mut self, index: Index, members: Members) {
        self.entries = vec![(index, members)];
        self.version += 1;
    }

    /// All nodes to stay connected with: the members, and nodes whose removal is not committed yet.
    /// A leader that removes itself must stay reachable until it has committed that entry.
    pub(crate) fn all_to_reach(&self) -> Members {
        let mut all = self.newest().cloned().unwrap_or_default();
        for member in self.entries.iter().rev().skip(1).flat_map(|(_, members)| members.present()) {
            if all.by_id(member.id).is_none() {
                all.nodes.retain(|gone| gone.id != member.id);
                all.nodes.push(member.clone());
            }
        }
        all
    }
}
