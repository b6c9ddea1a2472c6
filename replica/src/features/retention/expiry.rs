//! Expiry: applies the log's retention to old records that cannot be trimmed yet.
//!
//! A trim removes a prefix of the log, so it stops at the first record that a stream's own
//! retention keeps. Only an admin's stream may stop the log's retention in this way. For any other
//! stream, the log's retention continues by *expiring* the old offsets instead:
//!
//! - readers of the whole log find the expired offsets trimmed;
//! - streams without their own retention are [trimmed](crate::features::streams::trim) up to the
//!   first unexpired offset;
//! - expired records that belong to no stream count as dead, so the archive frees their space.
//!
//! The entry has the kind `Trim`. Its body has 16 bytes, little-endian: 1 (`u32`), 1 (`u32`), and
//! the first offset that has not expired (`u64`). A [`Loss`](crate::trims::losses::Loss) may
//! follow.

use graven_frame::{Frame, Kind};

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::tables::table::Table;
use crate::tables::tags;
use crate::trims::losses::decode_offset;

/// A replicated table with one value: the first log offset that has not expired under the log's
/// retention.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expiry {
    pub(crate) before: LogOffset,
}

impl Table for Expiry {
    type Command = LogOffset;
    const KIND: Kind = Kind::RESERVE_COMMAND;
    const SECTION: Option<u32> = Some(14);

    #[inline]
    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Kind::RESERVE_COMMAND && is_expiry(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<LogOffset> {
        decode_offset(&frame.body().concat(), tags::EXPIRY)
    }

    fn apply(&mut self, before: &LogOffset) {
        self.before = self.before.max(*before);
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (self.before > LogOffset::ZERO).then(|| self.before.0.to_le_bytes().to_vec())
    }

    fn decode(from: &mut Fields<'_>) -> Result<Expiry, TableError> {
        match from.u64().ok_or(Malformed)? {
            0 => Err(Invalid("the offset is zero")),
            before => Ok(Expiry { before: LogOffset(before) }),
        }
    }
}

impl Replica {
    /// The offset before which the log's retention has expired all records, except those that
    /// streams keep. Readers of the whole log cannot read before this offset.
    #[must_use]
    pub fn expired_before(&self) -> LogOffset {
        self.tables.expiry.visible().before
    }
}

pub(crate) fn is_expiry(body: &[u8]) -> bool {
    body.starts_with(&tags::EXPIRY)
}
