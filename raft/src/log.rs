//! Metadata of the log: the first index of each term, the end of the log, and its memberships.
//!
//! Terms are run-length encoded: a run is the consecutive entries of one term. A few runs describe
//! millions of entries, and finding a conflict (Raft paper 5.3) is a lookup. Invariants, checked by
//! [`Log::check`]:
//!
//! - runs ascend strictly in term and in first index; the first begins right after `base`, the last
//!   at or below `last`;
//! - memberships ascend in index, none is above `last`.

use std::collections::VecDeque;

use crate::config::Restored;
use crate::message::ConflictHint;
use crate::types::{Index, LogId, Membership, Term};

#[derive(Debug, Clone)]
pub(crate) struct Log {
    base: LogId,
    last: Index,
    runs: VecDeque<Run>,
    memberships: Vec<(Index, Membership)>,
    no_members: Membership,
}

/// The consecutive log entries of one term. They begin at `first` and end where the next `Run`
/// begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    term: Term,
    first: Index,
}

impl Log {
    pub(crate) fn restore(restored: &Restored) -> Self {
        let base = restored.base;
        let mut runs = VecDeque::new();
        let ends = restored.term_runs.iter().skip(1).map(|(_, first)| *first).chain([restored.last.next()]);
        for (&(term, first), end) in restored.term_runs.iter().zip(ends) {
            if end > base.index.next() {
                let first = first.max(base.index.next());
                runs.push_back(Run { term, first });
            }
        }

        let log = Self {
            base,
            last: restored.last.max(base.index),
            runs,
            memberships: restored.memberships.clone(),
            no_members: Membership::default(),
        };
        // With wrong terms, the node would vote for a candidate that lacks committed entries.
        if let Err(cause) = log.check() {
            panic!("`Restored` does not describe a log: {cause}");
        }
        log
    }

    pub(crate) fn base(&self) -> LogId {
        self.base
    }

    pub(crate) fn last(&self) -> Index {
        self.last
    }

    pub(crate) fn last_id(&self) -> LogId {
        LogId { term: self.runs.back().map_or(self.base.term, |run| run.term), index: self.last }
    }

    /// The term of the entry at `index`; `None` if it was compacted away or is past the end of the
    /// log.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last {
            return None;
        }
        self.run_of(index).map(|run| run.term)
    }

    pub(crate) fn id_at(&self, index: Index) -> Option<LogId> {
        self.term_at(index).map(|term| LogId { term, index })
    }

    fn run_of(&self, index: Index) -> Option<Run> {
        // Nearly all lookups concern the current term.
        if let Some(run) = self.runs.back().filter(|run| run.first <= index) {
            return Some(*run);
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        after.checked_sub(1).map(|at| self.runs[at])
    }

    pub(crate) fn append(&mut self, term: Term, membership: Option<Membership>) -> Index {
        let index = self.last.next();
        match self.runs.back() {
            Some(run) if run.term == term => {}
            back => {
                debug_assert!(back.is_none_or(|run| run.term < term), "terms never decrease in a log");
                self.runs.push_back(Run { term, first: index });
            }
        }
        if let Some(membership) = membership {
            self.memberships.push((index, membership));
        }
        self.last = index;
        index
    }

    /// Removes the entry at index `from` and all later entries. If that removes a membership entry,
    /// the previous membership is in force again (Raft paper 6).
    pub(crate) fn truncate(&mut self, from: Index) {
        debug_assert!(from > self.base.index && from <= self.last);
        while self.runs.back().is_some_and(|run| run.first >= from) {
            self.runs.pop_back();
        }
        while self.memberships.last().is_some_and(|(index, _)| *index >= from) {
            self.memberships.pop();
        }
        self.last = from.previous();
    }

    /// Removes the entries up to `base`. Keeps the membership in force at `base`.
    pub(crate) fn trim(&mut self, base: Index) {
        let Some(id) = self.id_at(base).filter(|id| id.index > self.base.index) else {
            return;
        };

        while self.runs.get(1).is_some_and(|run| run.first <= base.next()) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first = base.next();
        }
        if base == self.last {
            self.runs.clear();
        }

        let below = self.memberships.partition_point(|(index, _)| *index <= base);
        self.memberships.drain(..below.saturating_sub(1));
        self.base = id;
    }

    /// Drops the memberships that are older than the newest committed membership, because no
    /// truncation can bring them back into force.
    pub(crate) fn forget_memberships(&mut self, commit: Index) {
        let committed = self.memberships.partition_point(|(index, _)| *index <= commit);
        self.memberships.drain(..committed.saturating_sub(1));
    }

    /// Discards all entries and restarts the log after `base`, the last entry of an installed
    /// checkpoint (Raft paper 7).
    pub(crate) fn reset(&mut self, base: LogId, memberships: Vec<(Index, Membership)>) {
        self.base = base;
        self.last = base.index;
        self.runs.clear();
        self.memberships = memberships;
    }

    /// Finds the last entry that has an index of at most `index` and a term of at most `term`. Also
    /// returns the index at which that entry's term begins.
    pub(crate) fn conflict_hint(&self, index: Index, term: Term) -> ConflictHint {
        let mut end = index.min(self.last);
        for run in self.runs.iter().rev().filter(|run| run.first <= index) {
            if run.term <= term {
                let at = LogId { term: run.term, index: end };
                return ConflictHint { at, first: run.first };
            }
            end = run.first.previous();
        }
        ConflictHint { at: self.base, first: self.base.index }
    }

    /// The `prevLogIndex` to try next, after a follower refused an append with `hint`. Each refusal
    /// skips at least one whole term of the leader's or the follower's log.
    pub(crate) fn prev_after_conflict(&self, hint: ConflictHint) -> Index {
        if hint.at.index < self.base.index {
            // The follower needs entries that were compacted out of the leader's log, so the
            // follower will be offered a checkpoint.
            return hint.at.index;
        }

        let ours = self.conflict_hint(hint.at.index, hint.at.term);
        if ours.at.term == hint.at.term {
            if ours.at.index >= hint.first {
                return ours.at.index;
            }
            // The leader's last entry of the hinted term has a lower index than the follower's
            // first entry of that term. So the two logs share no entry of that term. Retry just
            // before the leader's first entry of that term.
            return ours.first.previous();
        }
        ours.at.index.min(hint.first.previous())
    }

    /// The membership in force: the last one in the log, committed or not (Raft paper 6).
    pub(crate) fn membership(&self) -> &Membership {
        self.memberships.last().map_or(&self.no_members, |(_, membership)| membership)
    }

    /// The log index of the newest membership entry; 0 if there is none.
    pub(crate) fn membership_index(&self) -> Index {
        self.memberships.last().map_or(Index(0), |(index, _)| *index)
    }

    pub(crate) fn memberships(&self) -> &[(Index, Membership)] {
        &self.memberships
    }

    /// Checks the invariants in the module's documentation.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.last < self.base.index {
            return Err(format!("last {} is below base {}", self.last, self.base));
        }
        if self.runs.is_empty() != (self.last == self.base.index) {
            return Err(format!("{} runs for entries {}..={}", self.runs.len(), self.base.index.next(), self.last));
        }
        if let Some(run) = self.runs.front().filter(|run| run.first != self.base.index.next()) {
            return Err(format!("the first run begins at {}, base is {}", run.first, self.base));
        }
        let ascending = self.runs.iter().zip(self.runs.iter().skip(1));
        if let Some((a, b)) = ascending.into_iter().find(|(a, b)| a.term >= b.term || a.first >= b.first) {
            return Err(format!("runs do not ascend: {a:?}, {b:?}"));
        }
        if self.runs.back().is_some_and(|run| run.first > self.last) {
            return Err(format!("the last run begins above last {}", self.last));
        }

        if self.memberships.windows(2).any(|pair| pair[0].0 >= pair[1].0) || self.membership_index() > self.last {
            return Err("memberships do not ascend, or pass the end".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(terms: &[u64]) -> Log {
        let mut log = Log::restore(&Restored::default());
        for &term in terms {
            log.append(Term(term), None);
        }
        log
    }

    #[test]
    fn terms_are_found_and_truncation_pops_runs() {
        let mut log = log(&[1, 1, 2, 2, 2, 5]);
        assert_eq!(log.term_at(Index(2)), Some(Term(1)));
        assert_eq!(log.term_at(Index(5)), Some(Term(2)));
        assert_eq!(log.term_at(Index(6)), Some(Term(5)));
        assert_eq!(log.term_at(Index(7)), None);
        log.truncate(Index(3));
        assert_eq!(log.last_id(), LogId { term: Term(1), index: Index(2) });
        assert_eq!(log.check(), Ok(()));
    }

    #[test]
    fn trim_keeps_the_membership_in_force() {
        let mut log = log(&[1]);
        log.append(Term(1), Some(Membership::of_voters([crate::NodeId(7)])));
        log.append(Term(3), None);
        log.append(Term(3), None);
        for base in 2..=4 {
            log.trim(Index(base));
            assert_eq!(log.check(), Ok(()), "base {base}");
            assert!(log.membership().is_voter(crate::NodeId(7)));
        }
        assert_eq!(log.last_id(), LogId { term: Term(3), index: Index(4) });
        assert_eq!(log.term_at(Index(4)), Some(Term(3)));
        assert_eq!(log.term_at(Index(3)), None);
    }

    #[test]
    #[should_panic(expected = "`Restored` does not describe a log: 0 runs")]
    fn entries_without_their_terms_are_refused() {
        Log::restore(&Restored { last: Index(10), ..Restored::default() });
    }

    /// After a rejected append, the leader backs up by a whole term, not by one entry (Raft paper
    /// 5.3).
    #[test]
    fn hints_step_over_whole_terms_of_both_logs() {
        let leader = log(&[1, 1, 3, 3, 3, 3, 7]);
        let follower = log(&[1, 1, 2, 2, 2, 2, 2, 2]);
        // The follower rejects an append whose previous entry has index 6 and term 3. Its conflict
        // hint names term 2. The leader has no entry of term 2, so the leader skips that whole
        // term.
        let hint = follower.conflict_hint(Index(6), Term(3));
        assert_eq!(hint, ConflictHint { at: LogId { term: Term(2), index: Index(6) }, first: Index(3) });
        assert_eq!(leader.prev_after_conflict(hint), Index(2));
        // A leader whose log has only terms 1 and 9 also skips all of the follower's entries of
        // term 2.
        assert_eq!(log(&[1, 1, 1, 1, 1, 1, 9]).prev_after_conflict(hint), Index(2));
        // If a follower has no conflicting entries and only a shorter log, replication resumes
        // after its last entry.
        let short = log(&[1, 1, 3]);
        assert_eq!(leader.prev_after_conflict(short.conflict_hint(Index(6), Term(3))), Index(3));
    }
}
