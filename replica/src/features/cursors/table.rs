//! Named cursors: the position of each consumer in the log.
//!
//! A cursor has a name and the offset of the next record that its consumer reads. `Advance` never
//! moves it backwards, `Set` moves it to any offset, and `Drop` deletes it. Cursors do not prevent
//! trims, and trims do not move cursors: a consumer that continues from a trimmed offset gets an
//! error.
//!
//! Changes that arrive while the leader's last write is in flight share one entry. The leader
//! validates them against the cursor table, including uncommitted changes. When the entry takes
//! effect, every node applies the same rules again: advances never go backwards, there are at most
//! [`CURSORS_MAX`] cursors, and no cursor is beyond the last record.
//!
//! An entry's body, little-endian: version 1 (`u32`), number of changes (`u32`, 1 to 1,024), then
//! the changes. Each has a type (`u8`: 1 advance, 2 set, 3 drop), the length of the name (`u8`), an
//! offset (`u64`, zero for a drop), and the name. The list of changes may be followed by one owner
//! (`u32`) per change. Checkpoint format: `snapshot/FORMAT.md`.

use std::collections::BTreeMap;
use std::ops::Bound;

use graven_frame::{Frame, Kind};

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::features::audit::table::changes_audit;
use crate::features::idle_time::parts::is_outage_part;
use crate::features::keys::table::changes_keys;
use crate::features::locks::table::changes_locks;
use crate::features::names::is_name;
use crate::features::staged::entry::changes_transactional_ids;
use crate::features::streams::table::changes_streams;
use crate::features::work::table::changes_stream_cursors;
use crate::offsets::LogOffset;
use crate::shares::Owner;
use crate::tables::table::Table;
use crate::tables::tags;

/// Maximum number of cursors. Every checkpoint contains all cursors, which take 75 KiB if all have
/// names of maximum length.
pub const CURSORS_MAX: usize = 1024;
/// Maximum number of cursor changes in one log entry. Even with names of maximum length, the
/// changes take only 75 KiB, which is less than a full entry of records.
pub(crate) const MOVES_MAX: usize = 1024;

/// A change of a named cursor, which stores a consumer's position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    /// Move the cursor forward to the given offset. A cursor that is already past that offset stays
    /// where it is.
    Advance(String, LogOffset),
    /// Move the cursor to an offset in either direction.
    Set(String, LogOffset),
    /// Delete the cursor. Has no effect if it does not exist.
    Drop(String),
}

impl Move {
    /// The name of the cursor that this change applies to.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Move::Advance(name, _) | Move::Set(name, _) | Move::Drop(name) => name,
        }
    }

    pub(crate) fn offset(&self) -> Option<LogOffset> {
        match self {
            Move::Advance(_, offset) | Move::Set(_, offset) => Some(*offset),
            Move::Drop(_) => None,
        }
    }

    /// The cursor's offset after this change, given its offset `before`. In both, `None` means that
    /// the cursor does not exist.
    pub(crate) fn of(&self, before: Option<LogOffset>) -> Option<LogOffset> {
        match self {
            Move::Advance(_, offset) => before.max(Some(*offset)),
            Move::Set(_, offset) => Some(*offset),
            Move::Drop(_) => None,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let tag = match self {
            Move::Advance(..) => 1,
            Move::Set(..) => 2,
            Move::Drop(_) => 3,
        };
        out.extend([tag, self.name().len() as u8]);
        out.extend(self.offset().unwrap_or(LogOffset::ZERO).0.to_le_bytes());
        out.extend(self.name().as_bytes());
    }

    fn decode(from: &mut Fields<'_>) -> Option<Move> {
        let [tag, len] = from.bytes(2)?.try_into().ok()?;
        let offset = LogOffset(from.u64()?);
        let name = name_of(from.bytes(len.into())?)?;
        match tag {
            1 => Some(Move::Advance(name, offset)),
            2 => Some(Move::Set(name, offset)),
            3 if offset == LogOffset::ZERO => Some(Move::Drop(name)),
            _ => None,
        }
    }
}

fn name_of(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok().filter(|name| is_name(name))
}

pub(crate) fn encode_moves(moves: &[Move]) -> Vec<u8> {
    let mut out = [tags::CURSORS.to_le_bytes(), (moves.len() as u32).to_le_bytes()].concat();
    for change in moves {
        change.encode(&mut out);
    }
    out
}

fn decode_moves(body: &[u8], next_offset: LogOffset) -> Option<Moves> {
    let mut from = Fields::new(body);
    let version = from.u32()?;
    let count = from.u32()? as usize;
    if version != tags::CURSORS || !(1..=MOVES_MAX).contains(&count) {
        return None;
    }
    let moves = (0..count).map(|_| Move::decode(&mut from)).collect::<Option<_>>()?;
    let owners = decode_owners(&mut from, count)?;
    from.rest().is_empty().then_some(Moves { next_offset, moves, owners })
}

/// Encodes `owners`: for each cursor or cursor change, the client whose quota it counts against.
/// Writes nothing if no client is charged.
pub(crate) fn encode_owners(owners: &[Owner], out: &mut Vec<u8>) {
    if owners.iter().any(|owner| owner.is_some()) {
        for owner in owners {
            owner.encode(out);
        }
    }
}

fn decode_owners(from: &mut Fields<'_>, count: usize) -> Option<Vec<Owner>> {
    let count = if from.rest().is_empty() { 0 } else { count };
    (0..count).map(|_| Owner::decode(from)).collect()
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Moves {
    /// The log's next record offset when this entry was written. No cursor may move beyond that
    /// offset.
    next_offset: LogOffset,
    pub(crate) moves: Vec<Move>,
    /// For each cursor change, the client whose quota is charged if the change creates a cursor.
    /// Empty if no client is charged.
    owners: Vec<Owner>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cursors(BTreeMap<String, Cursor>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Cursor {
    offset: LogOffset,
    owner: Owner,
}

impl Cursors {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, name: &str) -> Option<LogOffset> {
        self.0.get(name).map(|cursor| cursor.offset)
    }

    pub(crate) fn owned_by(&self, owner: Owner) -> usize {
        self.0.values().filter(|cursor| cursor.owner == owner).count()
    }

    /// The cursors whose names sort after `name`, in ascending order; all cursors if `name` is
    /// empty.
    pub(crate) fn after<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, LogOffset)> {
        let range = (Bound::Excluded(name), Bound::Unbounded);
        self.0.range::<str, _>(range).map(|(name, cursor)| (name.as_str(), cursor.offset))
    }
}

impl Table for Cursors {
    type Command = Moves;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(1);

    fn command(frame: &Frame) -> Option<Moves> {
        let body = frame.body().concat();
        let is_other = [
            changes_keys,
            changes_locks,
            changes_streams,
            changes_stream_cursors,
            changes_audit,
            changes_transactional_ids,
            is_outage_part,
        ]
        .iter()
        .any(|is| is(&body));
        if is_other { Some(Moves::default()) } else { decode_moves(&body, LogOffset(frame.header().base_offset)) }
    }

    fn apply(&mut self, Moves { next_offset, moves, owners }: &Moves) {
        for (at, change) in moves.iter().enumerate() {
            let before = self.get(change.name());
            let has_room = before.is_some() || self.0.len() < CURSORS_MAX;
            match change.of(before) {
                Some(offset) if has_room && change.offset().is_some_and(|wanted| wanted <= *next_offset) => {
                    let owner = owners.get(at).copied().unwrap_or_default();
                    self.0.entry(change.name().to_owned()).or_insert(Cursor { offset, owner }).offset = offset;
                }
                Some(_) => {}
                None => drop(self.0.remove(change.name())),
            }
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }

        let mut out = (self.0.len() as u32).to_le_bytes().to_vec();
        for (name, Cursor { offset, .. }) in &self.0 {
            out.push(name.len() as u8);
            out.extend(offset.0.to_le_bytes());
            out.extend(name.as_bytes());
        }
        encode_owners(&self.0.values().map(|cursor| cursor.owner).collect::<Vec<_>>(), &mut out);
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Result<Cursors, TableError> {
        let mut cursors = BTreeMap::new();
        let count = from.u32().ok_or(Malformed)? as usize;
        if !(1..=CURSORS_MAX).contains(&count) {
            return Err(Invalid("the number of cursors is out of range"));
        }

        for _ in 0..count {
            let len = from.bytes(1).ok_or(Malformed)?[0];
            let offset = LogOffset(from.u64().ok_or(Malformed)?);
            let name = from.bytes(len.into()).and_then(name_of).ok_or(Malformed)?;
            if cursors.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return Err(Invalid("the cursors are out of order"));
            }
            cursors.insert(name, Cursor { offset, owner: Owner::default() });
        }

        for (cursor, owner) in cursors.values_mut().zip(decode_owners(from, count).ok_or(Malformed)?) {
            cursor.owner = owner;
        }
        Ok(Cursors(cursors))
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};
    use graven_raft::Index;

    use super::*;
    use crate::tables::table::{LogTable, Replicated};

    fn frame(index: u64, next_offset: u64, body: Vec<u8>) -> Frame {
        let spec =
            HeaderSpec { kind: Kind::COMMAND, term: 1, index, base_offset: next_offset, count: 0, timestamp_ms: 0 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn advance(name: &str, offset: u64) -> Move {
        Move::Advance(name.into(), LogOffset(offset))
    }

    fn set(name: &str, offset: u64) -> Move {
        Move::Set(name.into(), LogOffset(offset))
    }

    fn gone(name: &str) -> Move {
        Move::Drop(name.into())
    }

    fn table(cursors: &[(&str, u64)]) -> Cursors {
        let cursor = |offset| Cursor { offset, owner: Owner::default() };
        Cursors(cursors.iter().map(|(name, offset)| ((*name).to_owned(), cursor(LogOffset(*offset)))).collect())
    }

    /// A cursor table with `entries` applied at indexes 1, 2 and so on, in a log that ends at
    /// offset 100.
    fn cursors(entries: &[&[Move]]) -> Replicated<Cursors> {
        let mut cursors = Replicated::default();
        for (index, moves) in (1..).zip(entries) {
            cursors.note(&frame(index, 100, encode_moves(moves))).expect("well formed");
        }
        cursors
    }

    #[test]
    fn moves_are_read_back_and_others_refused() {
        let moves = vec![advance("a", 7), set("b.c", 0), gone("x-1"), advance(&"y".repeat(64), u64::MAX)];
        let body = encode_moves(&moves);
        assert_eq!(
            Cursors::command(&frame(3, 9, body.clone())),
            Some(Moves { next_offset: LogOffset(9), moves, owners: Vec::new() })
        );
        for end in 0..body.len() {
            assert!(Cursors::command(&frame(3, 9, body[..end].to_vec())).is_none(), "cut at {end}");
        }
        for at in [0, 4, 8, 9] {
            let mut other = body.clone();
            other[at] ^= 0x40;
            assert!(Cursors::command(&frame(3, 9, other)).is_none(), "byte {at}");
        }
        assert!(Cursors::command(&frame(3, 9, [body, vec![0]].concat())).is_none());
        assert!(Cursors::command(&frame(3, 9, encode_moves(&[]))).is_none());
        for name in ["", "-a", ".a", "a/b", "ä", &"x".repeat(65)] {
            assert!(Cursors::command(&frame(3, 9, encode_moves(&[advance(name, 1)]))).is_none(), "{name:?}");
        }
    }

    #[test]
    fn an_advance_never_goes_back_and_a_set_does() {
        let mut cursors =
            cursors(&[&[advance("a", 10), advance("b", 5)], &[advance("a", 3)], &[set("a", 4), gone("b"), gone("c")]]);
        cursors.pass(Index(1));
        assert_eq!(*cursors.visible(), table(&[("a", 10), ("b", 5)]));
        cursors.pass(Index(2));
        assert_eq!(*cursors.visible(), table(&[("a", 10), ("b", 5)]));
        cursors.pass(Index(3));
        assert_eq!(*cursors.visible(), table(&[("a", 4)]));
    }

    #[test]
    fn a_truncation_takes_back_what_it_took_out_of_the_log() {
        let mut cursors = cursors(&[&[advance("a", 10)], &[advance("a", 20)], &[gone("a")]]);
        cursors.pass(Index(1));
        assert_eq!(*cursors.latest(), table(&[]));
        cursors.truncate(Index(3), &mut crate::background::Background::default());
        assert_eq!(*cursors.latest(), table(&[("a", 20)]));
        cursors.truncate(Index(2), &mut crate::background::Background::default());
        cursors.pass(Index(9));
        assert_eq!((cursors.visible(), cursors.latest()), (&table(&[("a", 10)]), &table(&[("a", 10)])));
    }

    #[test]
    fn what_makes_no_sense_is_ignored_by_all_alike() {
        let many: Vec<Move> = (0..CURSORS_MAX).map(|at| advance(&format!("n{at}"), 1)).collect();
        let beyond = [advance("n0", 101), set("n1", 101), advance("n2", 100), advance("one-more", 1)];
        let mut cursors = cursors(&[&many, &beyond]);
        cursors.pass(Index(2));
        let at = |name: &str| cursors.visible().get(name).map(|offset| offset.0);
        assert_eq!((at("n0"), at("n1"), at("n2"), at("one-more")), (Some(1), Some(1), Some(100), None));
        assert_eq!(cursors.visible().0.len(), CURSORS_MAX);
    }

    #[test]
    fn a_checkpoint_has_what_readers_see() {
        let mut cursors = cursors(&[&[advance("a", 10), set("b", 0)], &[advance("a", 20)]]);
        assert_eq!(cursors.visible().encode(), None);
        cursors.pass(Index(1));
        let bytes = cursors.visible().encode().expect("cursors");
        let back = Cursors::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!(&back, cursors.visible());
        for end in 0..bytes.len() {
            assert!(Cursors::decode(&mut Fields::new(&bytes[..end])).is_err(), "cut at {end}");
        }
        let mut more = bytes;
        more[..4].copy_from_slice(&1025u32.to_le_bytes());
        assert!(Cursors::decode(&mut Fields::new(&more)).is_err());
    }
}
