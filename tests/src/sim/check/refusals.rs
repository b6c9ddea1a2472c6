//! P10: the reason of a refusal matches the committed log.
//!
//! A leader decides about conflicts, fences and gaps by the end of its log, committed or not. It
//! may answer only once these entries are committed, so the committed log must then contain the
//! offset, fence or number in the refusal.

use std::collections::BTreeMap;

use graven_frame::{Frame, GroupHeader, Kind};

use super::{Checked, violated};

/// Values in the committed log that refusals may name.
#[derive(Debug, Default)]
pub struct Refusals {
    highest_fence: u64,
    last_sequence: BTreeMap<u64, u64>,
    length: u64,
}

impl Refusals {
    /// Updates the values with `frame`, the next committed entry.
    pub fn committed(&mut self, frame: &Frame) {
        self.length = frame.next_offset();
        if frame.header().kind != Kind::Records {
            return;
        }
        for header in frame.groups().flatten().map(|group| *group.header()) {
            self.highest_fence = self.highest_fence.max(header.fence.filter(|fence| fence >> 62 == 0).unwrap_or(0));
            if let (Some(session), Some(sequence)) = (header.session, header.sequence) {
                self.last_sequence.insert(session, sequence);
            }
        }
    }

    /// Checks a refusal of the append with this header because of a conflict: the next offset was
    /// `next_offset`.
    ///
    /// # Errors
    /// The append expected this offset, or the committed log does not reach it.
    pub fn conflict(&self, header: &GroupHeader, next_offset: u64) -> Checked {
        if header.expected_offset.is_none_or(|expected| expected == next_offset) || next_offset > self.length {
            return violated(
                "P10",
                format!(
                    "{header:?} is refused with the next offset {next_offset}; {} records are committed",
                    self.length
                ),
            );
        }
        Ok(())
    }

    /// Checks a refusal of the append with this header because `fence` had been used.
    ///
    /// # Errors
    /// No committed append used it, or it is not above the append's own fence.
    pub fn fenced(&self, header: &GroupHeader, fence: u64) -> Checked {
        if header.fence.is_none_or(|own| own >= fence) || fence > self.highest_fence {
            return violated(
                "P10",
                format!(
                    "{header:?} is refused with fence {fence}; the highest committed one is {}",
                    self.highest_fence
                ),
            );
        }
        Ok(())
    }

    /// Checks a refusal of the append with this header because of a gap: its session must continue
    /// with `expected`. All appends of the session up to `acknowledged` had been acknowledged when
    /// the append reached the node.
    ///
    /// # Errors
    /// The append before `expected` is not committed, or `expected` is the append's own number, a
    /// later one, or an acknowledged one.
    pub fn gap(&self, header: &GroupHeader, expected: u64, acknowledged: u64) -> Checked {
        let last = header.session.and_then(|session| self.last_sequence.get(&session)).copied().unwrap_or(0);
        if header.sequence.is_none_or(|sequence| sequence <= expected)
            || expected > last + 1
            || expected <= acknowledged
        {
            return violated(
                "P10",
                format!("{header:?}: the refusal expects {expected}; {last} is committed, {acknowledged} acknowledged"),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};

    use super::super::testing::{frame, group};
    use super::*;

    fn header(expected_offset: Option<u64>, fence: Option<u64>) -> GroupHeader {
        let mut builder = GroupBuilder::new();
        builder.push(&[], b"a").expect("within the size limits");
        let spec = GroupHeaderSpec { session: Some(9), sequence: Some(5), expected_offset, fence };
        *builder.finish(spec).header()
    }

    #[test]
    fn refusals_that_name_what_is_not_committed_are_seen() {
        let mut refusals = Refusals::default();
        refusals.committed(&frame(None, 1, &[group(9, 1, &["a", "b"])]));
        refusals.conflict(&header(Some(1), None), 2).expect("the log ends at 2");
        refusals.conflict(&header(Some(1), None), 3).expect_err("beyond the committed entries");
        refusals.conflict(&header(Some(2), None), 2).expect_err("expected offset is correct");
        refusals.conflict(&header(None, None), 2).expect_err("no expected offset");
        refusals.fenced(&header(None, Some(1)), 2).expect_err("unknown fence");
        refusals.gap(&header(None, None), 2, 1).expect("1 is committed, 5 was sent");
        refusals.gap(&header(None, None), 1, 1).expect_err("1 was acknowledged before");
        refusals.gap(&header(None, None), 3, 0).expect_err("2 is not committed");
        refusals.gap(&header(None, None), 5, 0).expect_err("5 was sent");
    }

    #[test]
    fn a_fence_must_be_committed_and_above_the_appends_own() {
        let mut builder = GroupBuilder::new();
        builder.push(&[], b"a").expect("within the size limits");
        let fencing = builder.finish(GroupHeaderSpec {
            session: Some(9),
            sequence: Some(1),
            expected_offset: None,
            fence: Some(4),
        });
        let mut refusals = Refusals::default();
        refusals.committed(&frame(None, 1, &[fencing]));
        refusals.fenced(&header(None, Some(3)), 4).expect("4 is committed");
        refusals.fenced(&header(None, Some(3)), 5).expect_err("5 is not committed");
        refusals.fenced(&header(None, Some(4)), 4).expect_err("own fence is as high");
        refusals.fenced(&header(None, None), 4).expect_err("no fence");
    }
}
