//! P2 and P3: the records of an append are complete and contiguous, and an acknowledged record
//! keeps its offset and bytes.

use bytes::Bytes;
use graven_frame::{Frame, Group, Kind};
use graven_protocol::streams::StreamHeadRef;
use graven_replica::workers::archive::file::FEATURE_COMPACTED;

use super::{Checked, violated};

/// Metadata and payload of the committed records, by offset.
#[derive(Debug, Default)]
pub struct Records {
    records: Vec<(Bytes, Bytes)>,
}

impl Records {
    /// Number of committed records, which is the next offset.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.records.len() as u64
    }

    /// Whether no record is committed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Adds the records of `frame`, the next committed entry. Its offsets were checked by
    /// [`super::offsets`].
    pub fn committed(&mut self, frame: &Frame) {
        if frame.header().kind == Kind::Records {
            self.records.extend(frame.records().flatten().map(|(_, record)| (record.meta(), record.payload())));
        }
    }

    /// Checks the acknowledgement of `group` at offset `first`.
    ///
    /// # Errors
    /// Its records are not at these offsets.
    pub fn acknowledged(&self, first: u64, group: &Group) -> Checked {
        for (offset, record) in (first..).zip(group.records()) {
            self.holds(offset, &record.meta(), &record.payload())?;
        }
        Ok(())
    }

    /// As [`Records::holds`], for a record of `frame`. If compaction has thinned its append out,
    /// each run of records begins with a stream header of its own.
    ///
    /// # Errors
    /// The record differs in more than that.
    pub fn holds_in(&self, frame: &Frame, offset: u64, meta: &[u8], payload: &[u8]) -> Checked {
        let own = |meta: &[u8]| meta[StreamHeadRef::decode(meta).map_or(0, |head| head.len)..].to_vec();
        let is_thinned = frame.header().optional_features & FEATURE_COMPACTED != 0;
        let known = self.records.get(offset as usize).filter(|(known, _)| is_thinned && own(known) == own(meta));
        self.holds(offset, known.map_or(meta, |(known, _)| known), payload)
    }

    /// Compares a record that was read at `offset` with the committed one.
    ///
    /// # Errors
    /// The bytes differ, or there is no such record.
    pub fn holds(&self, offset: u64, meta: &[u8], payload: &[u8]) -> Checked {
        match self.records.get(offset as usize) {
            Some((its_meta, its_payload)) if its_meta == meta && its_payload == payload => Ok(()),
            found => violated(
                "P2",
                format!(
                    "record {offset} was {:?}, is {:?}",
                    Bytes::copy_from_slice(payload),
                    found.map(|(_, payload)| payload)
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{frame, group};
    use super::*;

    #[test]
    fn acknowledged_records_that_are_elsewhere_or_others_are_seen() {
        let mut records = Records::default();
        records.committed(&frame(None, 1, &[group(0, 0, &["a", "b"]), group(0, 0, &["c"])]));
        records.acknowledged(0, &group(0, 0, &["a", "b"])).expect("correct bytes");
        records.acknowledged(1, &group(0, 0, &["a", "b"])).expect_err("wrong offset");
        records.acknowledged(2, &group(0, 0, &["c", "d"])).expect_err("incomplete");
        records.acknowledged(2, &group(0, 0, &["x"])).expect_err("other bytes");
    }
}
