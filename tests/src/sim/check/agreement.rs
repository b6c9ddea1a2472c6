//! State machine safety: no two nodes commit, or expose to readers, different entries at one index.
//! While a process runs, its commit index and readable index never decrease, and no committed entry
//! is overwritten (Raft paper, figure 3).

use std::ops::Range;

use graven_frame::Frame;

use super::{Checked, Violation, violated};

/// The committed log, as first seen, and both indexes of each node.
#[derive(Debug)]
pub struct Agreement {
    log: Vec<Frame>,
    commit: Vec<u64>,
    readable: Vec<u64>,
}

impl Agreement {
    /// A checker for nodes 1 to `nodes`.
    #[must_use]
    pub fn new(nodes: u64) -> Agreement {
        Agreement { log: Vec::new(), commit: vec![0; nodes as usize + 1], readable: vec![0; nodes as usize + 1] }
    }

    /// The committed log, from index 1 on.
    #[must_use]
    pub fn log(&self) -> &[Frame] {
        &self.log
    }

    /// The committed entry at `index`.
    #[must_use]
    pub fn entry(&self, index: u64) -> Option<&Frame> {
        self.log.get(usize::try_from(index).ok()?.checked_sub(1)?)
    }

    /// Resets the indexes of `node`, which starts a new process.
    pub fn restarted(&mut self, node: u64) {
        self.commit[node as usize] = 0;
        self.readable[node as usize] = 0;
    }

    /// Checks the new commit index of `node`, whose log is `log`. Returns the indexes that no node
    /// had committed before.
    ///
    /// # Errors
    /// The commit index decreased, or another entry is committed there.
    pub fn committed(&mut self, node: u64, commit: u64, log: &[Frame]) -> Result<Range<u64>, Violation> {
        let before = self.commit[node as usize];
        let fail = |detail| Err(Violation { property: "state-machine safety", detail });
        if commit < before {
            return fail(format!("commit index of node {node} goes back from {before} to {commit}"));
        }
        if commit > log.len() as u64 {
            return fail(format!("node {node} has the commit index {commit}, but its log ends at {}", log.len()));
        }
        self.commit[node as usize] = commit;
        let known = self.log.len() as u64;
        for index in before + 1..=commit.min(known) {
            let at = index as usize - 1;
            if log[at].header().chain != self.log[at].header().chain {
                return fail(format!(
                    "node {node} commits entry {index}, but another entry was committed at that index"
                ));
            }
        }
        for index in known + 1..=commit {
            self.log.push(log[index as usize - 1].clone());
        }
        Ok(known + 1..self.log.len() as u64 + 1)
    }

    /// Checks that `frame`, which `node` writes, is above its commit index.
    ///
    /// # Errors
    /// It is not.
    pub fn overwriting(&mut self, node: u64, frame: &Frame) -> Checked {
        let (index, commit) = (frame.header().index, self.commit[node as usize]);
        if index <= commit {
            return violated(
                "state-machine safety",
                format!("node {node} replaces entry {index}, but its commit index is {commit}"),
            );
        }
        Ok(())
    }

    /// Checks the new readable index of `node`, an entry that ends before `next_offset`.
    ///
    /// # Errors
    /// The readable index decreased, is not committed, or the offset is wrong.
    pub fn readable(&mut self, node: u64, readable: u64, next_offset: u64) -> Checked {
        let before = self.readable[node as usize];
        let expected = if readable == 0 { Some(0) } else { self.entry(readable).map(Frame::next_offset) };
        if readable < before || readable > self.commit[node as usize] || expected != Some(next_offset) {
            return violated(
                "state-machine safety",
                format!(
                    "node {node} shows entries to {readable} and offset {next_offset}; before {before}, commit index {}, committed offset {expected:?}",
                    self.commit[node as usize]
                ),
            );
        }
        self.readable[node as usize] = readable;
        Ok(())
    }

    /// Compares `frames`, which `node` reads from its files from index `first` on, with the
    /// committed log.
    ///
    /// # Errors
    /// They differ.
    pub fn read_back(&self, node: u64, first: u64, frames: &[Frame]) -> Checked {
        for (read, committed) in frames.iter().zip(self.log.iter().skip(first as usize - 1)) {
            if read.head() != committed.head() || read.body().concat() != committed.body().concat() {
                return violated(
                    "P2",
                    format!("node {node} reads another entry at {} than the committed one", committed.header().index),
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{frame, group};
    use super::*;

    fn logs() -> (Vec<Frame>, Vec<Frame>) {
        let first = frame(None, 1, &[]);
        let one = frame(Some(&first), 1, &[group(0, 0, &["a"])]);
        let two = frame(Some(&first), 2, &[group(0, 0, &["b"])]);
        (vec![first.clone(), one], vec![first, two])
    }

    #[test]
    fn two_entries_committed_at_one_index_are_seen() {
        let (one, two) = logs();
        let mut agreement = Agreement::new(2);
        assert_eq!(agreement.committed(1, 2, &one).expect("first commit"), 1..3);
        assert!(agreement.committed(2, 1, &two).expect("same entry").is_empty());
        agreement.committed(2, 2, &two).expect_err("conflicting entry");
    }

    #[test]
    fn a_commit_index_that_goes_back_or_past_the_log_is_seen() {
        let (one, _) = logs();
        let mut agreement = Agreement::new(1);
        agreement.committed(1, 3, &one).expect_err("beyond the end of the log");
        agreement.committed(1, 2, &one).expect("both entries");
        agreement.committed(1, 1, &one).expect_err("commit index goes back");
        agreement.overwriting(1, &one[1]).expect_err("committed entry");
        agreement.restarted(1);
        agreement.committed(1, 1, &one).expect("restarted node");
    }

    #[test]
    fn showing_what_is_not_committed_or_at_another_offset_is_seen() {
        let (one, two) = logs();
        let mut agreement = Agreement::new(1);
        agreement.committed(1, 1, &one).expect("first commit");
        agreement.readable(1, 2, 1).expect_err("not committed");
        agreement.readable(1, 1, 1).expect_err("wrong offset");
        agreement.readable(1, 1, 0).expect("correct offset");
        agreement.committed(1, 2, &one).expect("both entries");
        agreement.read_back(1, 1, &two).expect_err("other bytes");
        agreement.read_back(1, 1, &one).expect("same bytes");
        agreement.read_back(1, 2, &one[1..]).expect("same bytes");
        agreement.read_back(1, 1, &one[1..]).expect_err("wrong index");
    }
}
