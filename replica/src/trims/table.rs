//! Trims: changes of the log's first offset.
//!
//! A trim takes effect when its entry is committed and durable on the node. The disk space is freed
//! later; see [`crate::disk::checkpoint`]. A leader with a full disk accepts trims, because they
//! free space.
//!
//! An entry's body has 16 bytes, little-endian: version 1 (`u32`), zero (`u32`), new first offset
//! (`u64`). A [`Loss`](super::losses::Loss) may follow.

use graven_frame::{Frame, Kind};

use super::losses::decode_offset;
use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid};
use crate::features::list::Tables;
use crate::offsets::LogOffset;
use crate::tables::table::Table;
use crate::tables::tags;

/// The offset of the oldest record that is not trimmed. This offset is stored in the checkpoint's
/// header, not in a section.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trims {
    pub(crate) first_offset: LogOffset,
}

impl Table for Trims {
    /// The offset before which all records are trimmed.
    type Command = LogOffset;
    const KIND: Kind = Kind::RESERVE_COMMAND;
    const SECTION: Option<u32> = None;

    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Kind::RESERVE_COMMAND && !Tables::is_feature_command(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<LogOffset> {
        decode_offset(&frame.body().concat(), tags::TRIM)
    }

    fn apply(&mut self, first_offset: &LogOffset) {
        self.first_offset = self.first_offset.max(*first_offset);
    }

    fn encode(&self) -> Option<Vec<u8>> {
        None
    }

    fn decode(_from: &mut Fields<'_>) -> Result<Trims, TableError> {
        Err(Invalid("trims have no section"))
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};
    use graven_raft::Index;

    use super::*;
    use crate::tables::table::{LogTable, Replicated};

    fn encode_trim(before: LogOffset) -> Vec<u8> {
        [tags::TRIM, before.0.to_le_bytes()].concat()
    }

    fn trim(index: u64, body: Vec<u8>) -> Frame {
        let spec =
            HeaderSpec { kind: Kind::RESERVE_COMMAND, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 0 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    #[test]
    fn trims_take_effect_in_order_where_they_may_be_seen_and_a_truncation_takes_them_back() {
        let mut trims = Replicated::<Trims>::default();
        for (index, offset) in [(3, 10), (5, 30), (8, 40)] {
            trims.note(&trim(index, encode_trim(LogOffset(offset)))).expect("well formed");
        }
        assert_eq!(trims.latest().first_offset, LogOffset(40));
        trims.truncate(Index(8), &mut crate::background::Background::default());
        assert_eq!(trims.latest().first_offset, LogOffset(30));
        for (passed, first_offset) in [(2, 0), (4, 10), (4, 10), (9, 30)] {
            trims.pass(Index(passed));
            assert_eq!(trims.visible().first_offset, LogOffset(first_offset), "behind entry {passed}");
        }
    }

    #[test]
    fn a_body_that_is_no_trim_is_refused() {
        let good = encode_trim(LogOffset(7));
        assert_eq!(Trims::command(&trim(1, good.clone())), Some(LogOffset(7)));
        for bad in [vec![], vec![1], good[..15].to_vec(), [good, vec![0]].concat(), vec![0; 16]] {
            assert_eq!(Trims::command(&trim(1, bad.clone())), None, "{bad:?}");
        }
    }
}
