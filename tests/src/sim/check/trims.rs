//! P2 and P4 across trims: on every node the log begins at the committed trim, and only trimmed
//! or archived records are deleted.

use graven_frame::Frame;
use graven_replica::features::archive::table::{ArchiveCommand, FileId, Step};

use super::{Checked, violated};

/// The committed trims.
#[derive(Debug, Default)]
pub struct Trims {
    /// Index of each trim's entry, and the first offset after it; both ascend.
    committed: Vec<(u64, u64)>,
    /// The steps of the archive, in the order of their numbers.
    steps: Vec<Step>,
    /// The archive's front.
    pub(super) archived: u64,
    /// The offset at which the log of a new cluster begins.
    inherited: u64,
}

impl Trims {
    /// Applies `frame`, the next committed entry.
    ///
    /// # Errors
    /// It trims records that do not exist.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        match ArchiveCommand::of(frame) {
            Some(ArchiveCommand::Offer(step)) if step.serial == self.steps.len() as u64 + 1 => {
                self.archived = self.archived.max(if step.files().next().is_none() { step.replaces.end.0 } else { 0 });
                self.steps.push(step);
            }
            Some(ArchiveCommand::Complete(serial)) if serial == self.steps.len() as u64 => {
                self.archived = self.archived.max(self.steps.last().map_or(0, |step| step.replaces.end.0));
            }
            _ => {}
        }
        if !super::trims_log(frame) {
            return Ok(());
        }
        let (index, end) = (frame.header().index, frame.header().base_offset);
        let body = frame.body().concat();
        let before = body.get(8..16).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
        let Some(before) = before.filter(|before| *before <= end) else {
            return violated("P2", format!("the entry at {index} trims up to {before:?}, the log has {end} records"));
        };
        let first = self.first_offset_at(index).max(before);
        self.committed.push((index, first));
        Ok(())
    }

    /// Notes that the log of a new cluster begins at offset `first`. The entry of that trim may be
    /// lost, and is then written again.
    pub fn inherits(&mut self, first: u64) {
        self.inherited = self.inherited.max(first);
    }

    /// The files of the archive's step with this number.
    #[must_use]
    pub fn files_of(&self, serial: u64) -> Vec<FileId> {
        self.steps.iter().filter(|step| step.serial == serial).flat_map(Step::files).map(|file| file.id).collect()
    }

    /// The first offset according to the whole committed log.
    #[must_use]
    pub fn first_offset(&self) -> u64 {
        self.first_offset_at(u64::MAX).max(self.inherited)
    }

    /// The first offset according to the committed log up to `index`.
    #[must_use]
    pub fn first_offset_at(&self, index: u64) -> u64 {
        let known = self.committed.partition_point(|(at, _)| *at <= index);
        known.checked_sub(1).map_or(0, |at| self.committed[at].1)
    }

    /// Checks the first offset that `node` reports at the readable index `readable`. The node may
    /// know of later trims, from before a restart or from a checkpoint.
    ///
    /// # Errors
    /// Untrimmed records are missing, or trimmed ones are visible.
    pub fn shows(&self, node: u64, readable: u64, first: u64) -> Checked {
        let (least, most) = (self.first_offset_at(readable), self.first_offset());
        if first < least || first > most {
            let range = format!("the expected one is from {least} to {most}");
            return violated(
                "P2",
                format!("node {node} at entry {readable} reports the first offset {first}; {range}"),
            );
        }
        Ok(())
    }

    /// Checks that the files of `node`, which begin at offset `first`, lack only trimmed or
    /// archived records.
    ///
    /// # Errors
    /// They lack others.
    pub fn holds(&self, node: u64, first: u64) -> Checked {
        let trimmed = self.first_offset().max(self.archived);
        if first > trimmed {
            return violated(
                "P2",
                format!("node {node} holds records from {first} on; only those before {trimmed} may go"),
            );
        }
        Ok(())
    }

    /// Checks the answer `first` to a trim up to `before`.
    ///
    /// # Errors
    /// The log does not begin there.
    pub fn answered(&self, before: u64, first: u64) -> Checked {
        if first < before || first > self.first_offset() {
            let committed = self.first_offset();
            return violated(
                "P1",
                format!("the answer to a trim up to {before} is {first}; the committed first offset is {committed}"),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, HeaderSpec};

    use super::super::testing::{frame, group};
    use super::*;

    fn trim(prev: &Frame, before: u64) -> Frame {
        let body = Body::from_chunks(vec![[1, before].map(u64::to_le_bytes).concat().into()]);
        let (crc, header) = (body.crc(), prev.header());
        let (index, base_offset) = (header.index + 1, prev.next_offset());
        let spec =
            HeaderSpec { kind: graven_frame::Kind::Trim, term: 1, index, base_offset, count: 0, timestamp_ms: 0 };
        Frame::seal(spec, header.chain, body, crc)
    }

    #[test]
    fn records_hidden_or_gone_without_a_trim_are_seen() {
        let first = frame(None, 1, &[group(0, 0, &["a", "b", "c"])]);
        let second = trim(&first, 2);
        let mut trims = Trims::default();
        trims.committed(&trim(&first, 4)).expect_err("beyond the end of the log");
        trims.holds(1, 1).expect_err("nothing was trimmed");
        trims.committed(&second).expect("on two of three nodes");
        trims.holds(1, 2).expect("no more than trimmed");
        trims.holds(1, 3).expect_err("one untrimmed record is missing");
        trims.shows(1, 2, 2).expect("begins at the trim");
        trims.shows(1, 1, 0).expect("trim is not applied yet");
        trims.shows(1, 1, 2).expect("files begin at the trim");
        trims.shows(1, 2, 0).expect_err("shows trimmed records");
        trims.shows(1, 2, 3).expect_err("hides a record");
        trims.answered(2, 2).expect("trimmed that far");
        trims.answered(3, 2).expect_err("not trimmed that far");
        trims.answered(2, 3).expect_err("not committed");
        assert_eq!((trims.first_offset_at(1), trims.first_offset_at(2)), (0, 2));
    }
}
