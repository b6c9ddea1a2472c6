//! Postpones expiry times after an outage in several log entries, if the tables are large.
//!
//! An outage is a time in which the cluster was unavailable. The usual entries for it change every
//! stream, group and cursor that can expire. With large tables, that would stall each new leader
//! for longer than an election takes. So the leader writes a series of entries, called *parts*.
//! Each covers a range of table rows, and is written after the previous part is committed. The
//! [`Outages`] table remembers the next row, so that a later leader can continue the series.
//! Nothing expires meanwhile.
//!
//! Parts are `Cursor` entries. The body: version 12 (`u32`, little-endian), then an [`OutagePart`]
//! in bincode's standard encoding.

use std::collections::VecDeque;

use graven_frame::{Frame, Kind};
use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::features::names::CursorKey;
use crate::tables::table::Table;
use crate::tables::tags;

/// Maximum number of outages for which expiry times are still being postponed, one range of rows
/// per log entry. At this limit, a new outage is handled for all rows at once.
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

/// Identifies a table row: a cursor, stream or consumer group. After an outage, the leader
/// postpones the rows' expiry times in this sort order. Cursors come first, because workers must
/// wait until all cursors are updated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Position {
    Cursor(CursorKey),
    Stream(u64),
    Group(String),
    End,
}

/// The position before all rows, at which postponing expiry times begins. No cursor has this key,
/// so only the first log entry for an outage starts here.
pub(crate) const START: Position = Position::Cursor((0, String::new()));

/// A log entry that subtracts `outage` from the idle time of some cursors, streams and consumer
/// groups: those whose keys are in `from..to`. A series of such entries covers all rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutagePart {
    pub(crate) outage: Outage,
    /// The current time. No cursor, stream or group has its time of last use moved beyond this
    /// limit. The end of `outage` would be too low a limit, because a later outage may already have
    /// moved that time forward.
    pub(crate) now_ms: u64,
    pub(crate) from: Position,
    pub(crate) to: Position,
}

impl OutagePart {
    /// Decodes `frame`; `None` if it is another type of log entry, or is malformed.
    pub(crate) fn of(frame: &Frame) -> Option<OutagePart> {
        if !Outages::concerns(frame) {
            return None;
        }
        wire::decode::<DECODED_BYTES_MAX, _>(frame.body().concat().get(4..)?).ok()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let part = wire::encode::<DECODED_BYTES_MAX>(self).expect("names are short");
        [&tags::OUTAGES.to_le_bytes()[..], &part].concat()
    }

    /// The outage's length in milliseconds, if `self` is the first of the log entries for that
    /// outage. Only the first entry postpones the expiry of idempotency keys and transactional ids.
    pub(crate) fn first_ms(&self) -> Option<u64> {
        (self.from == START).then_some(self.outage.ms)
    }

    /// The lowest cursor key that this log entry covers; `None` if its range of rows begins after
    /// all cursors.
    pub(crate) fn first_cursor(&self) -> Option<&CursorKey> {
        if let Position::Cursor(key) = &self.from { Some(key) } else { None }
    }

    /// The lowest stream id that this log entry covers; `None` if its range of rows begins after
    /// all streams.
    pub(crate) fn first_stream(&self) -> Option<u64> {
        match self.from {
            Position::Cursor(_) => Some(0),
            Position::Stream(id) => Some(id),
            Position::Group(_) | Position::End => None,
        }
    }

    /// The lowest consumer group name that this log entry covers; empty if its range of rows begins
    /// before all groups.
    pub(crate) fn first_group(&self) -> &str {
        if let Position::Group(name) = &self.from { name } else { "" }
    }

    pub(crate) fn ends_after(&self, position: &Position) -> bool {
        *position < self.to
    }

    /// Builds a single entry that subtracts `outage` from the idle time of all cursors, streams and
    /// consumer groups.
    pub(crate) fn whole(outage: Outage) -> OutagePart {
        OutagePart { outage, now_ms: outage.until_ms, from: START, to: Position::End }
    }
}

pub(crate) fn is_outage_part(body: &[u8]) -> bool {
    body.starts_with(&tags::OUTAGES.to_le_bytes())
}

/// The outages for which only some table rows have had their expiry postponed, oldest first. Each
/// is paired with the next row to update.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outages(pub(crate) VecDeque<(Outage, Position)>);

impl Outages {
    /// The start of the oldest cluster outage that is not fully accounted for: some leases or
    /// timeouts have yet to be extended by its length.
    pub(crate) fn unfinished_since(&self) -> Option<u64> {
        self.0.front().map(|(outage, _)| outage.since_ms())
    }

    /// Whether some cursors still wait for their workers' leases to be extended by the length of an
    /// outage. Until then, those leases could expire too early.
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

    fn decode(from: &mut Fields<'_>) -> Result<Outages, TableError> {
        let outages = Outages(wire::decode::<DECODED_BYTES_MAX, _>(from.bytes(from.rest().len()).ok_or(Malformed)?)?);
        if !(1..=UNFINISHED_MAX).contains(&outages.0.len()) {
            return Err(Invalid("the number of outages is out of range"));
        }
        Ok(outages)
    }
}
