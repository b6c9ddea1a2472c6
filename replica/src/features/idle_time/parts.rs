//! Outages that concern more rows than one log entry may change.
//!
//! The usual entries for an outage change every stream, group and cursor that can expire. With
//! large tables, that would stall each new leader for longer than an election takes. So the leader
//! logs such an outage in *parts*, each for a range of rows, and each after the previous part is
//! committed. The [`Outages`] table remembers where an outage continues, so a later leader finishes
//! it. Nothing expires meanwhile.
//!
//! Parts are `Cursor` entries. The body: version 12 (`u32`, little-endian), then an [`OutagePart`]
//! in bincode's standard encoding.

use std::collections::VecDeque;

use graven_frame::{Frame, Kind};
use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use crate::codec::Fields;
use crate::features::names::CursorKey;
use crate::tables::table::Table;

const ENTRY_VERSION: u32 = 12;
/// Maximum number of outages that are only partly logged. At this limit, a new outage is logged at
/// once instead of in parts.
pub(crate) const UNFINISHED_MAX: usize = 8;
/// Upper bound of the size of the `Outages` table in a checkpoint. Each outage has one `Position`,
/// which contains a name of at most 255 bytes.
pub(crate) const OUTAGES_BYTES_MAX: usize = UNFINISHED_MAX * 512;
/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 4 * OUTAGES_BYTES_MAX;

/// A time in which the cluster was unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub(crate) ms: u64,
    pub(crate) until_ms: u64,
}

impl Outage {
    pub(crate) fn since_ms(self) -> u64 {
        self.until_ms.saturating_sub(self.ms)
    }
}

/// Identifies a cursor, stream or consumer group. The sort order is the order in which an outage is
/// applied to these rows. Cursors come first, because workers must wait until the cursors are done.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Position {
    Cursor(CursorKey),
    Stream(u64),
    Group(String),
    End,
}

/// The position at which the first part of an outage begins. No cursor has this key, so no later
/// part begins here.
pub(crate) const START: Position = Position::Cursor((0, String::new()));

/// One part of an outage: a log entry that subtracts `outage` from the idle time of the cursors,
/// streams and consumer groups in the range `from..to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutagePart {
    pub(crate) outage: Outage,
    /// Upper limit for a row's time of last use, which this part moves forward. The end of this
    /// outage would be too low a limit, because a later outage may already have been applied to the
    /// row.
    pub(crate) now_ms: u64,
    pub(crate) from: Position,
    pub(crate) to: Position,
}

impl OutagePart {
    /// Decodes the part in a log entry; `None` if the entry is of another type, or is malformed.
    pub(crate) fn of(frame: &Frame) -> Option<OutagePart> {
        if !Outages::concerns(frame) {
            return None;
        }
        wire::decode::<DECODED_BYTES_MAX, _>(frame.body().concat().get(4..)?).ok()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let part = wire::encode::<DECODED_BYTES_MAX>(self).expect("names are short");
        [&ENTRY_VERSION.to_le_bytes()[..], &part].concat()
    }

    /// The length of the outage in milliseconds, if this is its first part. Only the first part
    /// postpones the expiry of idempotency keys and transactional ids.
    pub(crate) fn first_ms(&self) -> Option<u64> {
        (self.from == START).then_some(self.outage.ms)
    }

    /// The lowest cursor key in this part's range; `None` if the range begins after all cursors.
    pub(crate) fn first_cursor(&self) -> Option<&CursorKey> {
        if let Position::Cursor(key) = &self.from { Some(key) } else { None }
    }

    /// The lowest stream id in this part's range; `None` if the range begins after all streams.
    pub(crate) fn first_stream(&self) -> Option<u64> {
        match self.from {
            Position::Cursor(_) => Some(0),
            Position::Stream(id) => Some(id),
            Position::Group(_) | Position::End => None,
        }
    }

    /// The lowest consumer group name in this part's range; empty if the range begins before all
    /// groups.
    pub(crate) fn first_group(&self) -> &str {
        if let Position::Group(name) = &self.from { name } else { "" }
    }

    pub(crate) fn ends_after(&self, position: &Position) -> bool {
        *position < self.to
    }

    /// A part whose range includes all rows. It has the same effect as an outage that is not split
    /// into parts.
    pub(crate) fn whole(outage: Outage) -> OutagePart {
        OutagePart { outage, now_ms: outage.until_ms, from: START, to: Position::End }
    }
}

pub(crate) fn is_outage_part(body: &[u8]) -> bool {
    body.starts_with(&ENTRY_VERSION.to_le_bytes())
}

/// The outages that are only partly logged, oldest first. Each has the position at which its next
/// part begins.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outages(pub(crate) VecDeque<(Outage, Position)>);

impl Outages {
    /// The start time of the oldest outage that is not applied to all rows yet.
    pub(crate) fn unfinished_since(&self) -> Option<u64> {
        self.0.front().map(|(outage, _)| outage.since_ms())
    }

    /// Whether some outage is not applied to all cursors yet, so that it may still count towards
    /// the expiry of a worker's lease.
    pub(crate) fn concerns_cursors(&self) -> bool {
        self.0.iter().any(|(_, next)| matches!(next, Position::Cursor(_)))
    }
}

impl Table for Outages {
    type Command = OutagePart;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(16);

    #[inline]
    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Kind::COMMAND && is_outage_part(&frame.body().slice(0..frame.body().len().min(4)))
    }

    fn command(frame: &Frame) -> Option<OutagePart> {
        OutagePart::of(frame)
    }

    fn apply(&mut self, part: &OutagePart) {
        if part.from == START && self.0.len() < UNFINISHED_MAX {
            self.0.push_back((part.outage, START));
        }
        for (_, next) in self.0.iter_mut().filter(|(outage, next)| *outage == part.outage && *next == part.from) {
            *next = part.to.clone();
        }
        self.0.retain(|(_, next)| *next != Position::End);
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| wire::encode::<DECODED_BYTES_MAX>(&self.0).expect("the table is bounded"))
    }

    fn decode(from: &mut Fields<'_>) -> Option<Outages> {
        let outages = Outages(wire::decode::<DECODED_BYTES_MAX, _>(from.bytes(from.rest().len())?).ok()?);
        (1..=UNFINISHED_MAX).contains(&outages.0.len()).then_some(outages)
    }
}
