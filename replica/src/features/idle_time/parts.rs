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
/// Maximum number of unfinished outages. A further outage is logged in one piece.
pub(crate) const UNFINISHED_MAX: usize = 8;
/// Upper bound of the table's size in a checkpoint. A position has a name of at most 255 bytes.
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

/// A row, in the order in which the parts of an outage reach the rows. Cursors come first, because
/// workers wait for them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Position {
    Cursor(CursorKey),
    Stream(u64),
    Group(String),
    End,
}

/// No cursor has this key, so only the first part of an outage begins here.
pub(crate) const START: Position = Position::Cursor((0, String::new()));

/// The log entry that excludes `outage` from the idle time of the rows in `from..to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutagePart {
    pub(crate) outage: Outage,
    /// No row's last use is moved beyond this time. The outage's end would not do, because a later
    /// outage may have reached the row first.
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

    /// The length of the outage, if this is its first part. Idempotency keys and transactional ids
    /// are postponed by that part alone.
    pub(crate) fn first_ms(&self) -> Option<u64> {
        (self.from == START).then_some(self.outage.ms)
    }

    /// The key from which this part covers cursors; `None` if it begins after all cursors.
    pub(crate) fn first_cursor(&self) -> Option<&CursorKey> {
        if let Position::Cursor(key) = &self.from { Some(key) } else { None }
    }

    /// The id from which this part covers streams; `None` if it begins after all streams.
    pub(crate) fn first_stream(&self) -> Option<u64> {
        match self.from {
            Position::Cursor(_) => Some(0),
            Position::Stream(id) => Some(id),
            Position::Group(_) | Position::End => None,
        }
    }

    /// The name from which this part covers groups.
    pub(crate) fn first_group(&self) -> &str {
        if let Position::Group(name) = &self.from { name } else { "" }
    }

    pub(crate) fn ends_after(&self, position: &Position) -> bool {
        *position < self.to
    }

    /// A part that covers all rows, which is what an outage in one piece does.
    pub(crate) fn whole(outage: Outage) -> OutagePart {
        OutagePart { outage, now_ms: outage.until_ms, from: START, to: Position::End }
    }
}

pub(crate) fn is_outage_part(body: &[u8]) -> bool {
    body.starts_with(&ENTRY_VERSION.to_le_bytes())
}

/// The unfinished outages, oldest first, each with the position at which its next part begins.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outages(pub(crate) VecDeque<(Outage, Position)>);

impl Outages {
    /// The start of the oldest outage that some rows still count as idle time.
    pub(crate) fn unfinished_since(&self) -> Option<u64> {
        self.0.front().map(|(outage, _)| outage.since_ms())
    }

    /// Whether an outage may still count against a worker's lease.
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
