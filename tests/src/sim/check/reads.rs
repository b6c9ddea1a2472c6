//! P8: a linearizable read sees every append that any node acknowledged before it began, all
//! records that an earlier read saw, and only committed records. This checker fails at the first
//! wrong answer; [`super::linearizability`] checks the whole history at the end.

use super::{Checked, violated};

/// The highest log length in any answer.
#[derive(Debug, Default)]
pub struct Reads {
    answered: u64,
    /// Number of answered reads.
    pub checked: u64,
}

impl Reads {
    /// Notes the acknowledgement of an append that ends before offset `end`.
    pub fn acknowledged(&mut self, end: u64) {
        self.answered = self.answered.max(end);
    }

    /// The minimum length that a read must see if it begins now.
    #[must_use]
    pub fn floor(&self) -> u64 {
        self.answered
    }

    /// Checks the answer `next_offset` to a read that began at `floor`, while `committed` records
    /// are committed.
    ///
    /// # Errors
    /// The read missed records, or saw uncommitted ones.
    pub fn answered(&mut self, floor: u64, next_offset: u64, committed: u64) -> Checked {
        self.checked += 1;
        if next_offset < floor || next_offset > committed {
            return violated(
                "P8",
                format!("a read after {floor} acknowledged records returned {next_offset}; {committed} are committed"),
            );
        }
        self.answered = self.answered.max(next_offset);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_read_is_seen() {
        let mut reads = Reads::default();
        let early = reads.floor();
        reads.acknowledged(5);
        let late = reads.floor();
        reads.answered(early, 0, 6).expect("read began before the append");
        reads.answered(late, 4, 6).expect_err("misses an entry");
        reads.answered(late, 7, 6).expect_err("beyond the end");
        reads.answered(late, 6, 6).expect("complete");
        reads.answered(reads.floor(), 5, 6).expect_err("earlier read saw more");
    }
}
