//! Finds an entry between two index points by reading record headers in the memory map.
//!
//! [`walk`] reads from record to record. Before it, [`approach`] skips most of them by
//! interpolation: it guesses the position of the entry and searches for a record there. A record
//! counts only if its prefix has a right CRC and the id, salt and position of this segment, so that
//! a copy inside a payload is not mistaken for one.
//!
//! Between two points there may be superseded entries. All of them have an index of at least
//! `until`, the entry of the next point: an entry that supersedes a lower index gets its own point,
//! so it is not between two points. So up to `until`, indexes, offsets and timestamps never
//! decrease.

use graven_frame::{HEADER_BYTES, Header, decode_header};

use crate::error::{Damage, ReadError};
use crate::format::{BOUNDARY, PREFIX_BYTES, Point, Prefix, PrefixFound, RecordKind, twin_of};
use crate::index::Located;
use crate::view::{Source, UNREADABLE};

/// An entry found by [`walk`].
pub(crate) struct Met {
    pub(crate) header: Header,
    /// The position of its frame.
    pub(crate) frame_at: u64,
}

/// Bytes searched for a record after each guess. If records are longer on average, there are few
/// between two points, and reading all of them is faster.
const LOOK_BYTES: u64 = 4 << 10;
/// Distance at which reading on costs no more than another guess.
const NEAR_BYTES: u64 = 1 << 10;
/// [`NEAR_BYTES`] as a difference of keys.
const NEAR_KEYS: u64 = 3;
/// Distance by which each guess is too low, because records can only be read forwards.
const AIM_LOW_BYTES: u64 = 512;

/// Moves a position forward to the entry with the highest key up to `wanted`, or to one shortly
/// before it. Changes nothing if that is not cheap, or if a record is damaged, which [`walk`] will
/// report.
pub(crate) fn approach(
    located: &mut Located,
    wanted: u64,
    key: impl Fn(&Header) -> u64,
    key_of: impl Fn(&Point) -> u64,
) {
    let written = located.source.written;
    let (mut low, mut high) = (located.position, located.next.map_or(written, |next| next.position).min(written));
    let entries = located.until.saturating_sub(located.index).max(1);
    if high.saturating_sub(low) / entries > LOOK_BYTES {
        return;
    }
    let (mut low_key, mut high_key) = (key_of(&located.point), located.next.as_ref().map(key_of));
    let mut guess = true;
    while high.saturating_sub(low) > NEAR_BYTES && wanted.saturating_sub(low_key) > NEAR_KEYS {
        // Interpolation may converge slowly for unevenly distributed keys, so every other step
        // takes the middle.
        let aim = match high_key {
            Some(high_key) if guess && high_key > low_key => {
                let part = u128::from(high - low) * u128::from(wanted.saturating_sub(low_key).min(high_key - low_key))
                    / u128::from(high_key - low_key);
                (low + part as u64).saturating_sub(AIM_LOW_BYTES)
            }
            _ => low + (high - low) / 2,
        };
        guess = !guess;
        let aim = aim.clamp(low + 1, high - BOUNDARY).next_multiple_of(BOUNDARY);
        match record_behind(&located.source, aim, high.min(aim + LOOK_BYTES)) {
            Some((at, header)) if header.index < located.until && key(&header) <= wanted => {
                (low, low_key) = (at, key(&header));
                (located.position, located.index) = (at, header.index);
            }
            Some((_, header)) => {
                high = aim;
                high_key = (header.index < located.until).then(|| key(&header)).or(high_key);
            }
            None => high = aim,
        }
    }
}

/// The first frame of this segment that begins in `from..to`.
fn record_behind(source: &Source, from: u64, to: u64) -> Option<(u64, Header)> {
    let mut at = from;
    let mut bytes = [0; PREFIX_BYTES + HEADER_BYTES];
    while at < to && at + bytes.len() as u64 <= source.written {
        let mut magic = [0; 4];
        source.copy(at, &mut magic).ok()?;
        if !Prefix::looks_like(&magic) {
            at += BOUNDARY;
            continue;
        }
        source.copy(at, &mut bytes).ok()?;
        let (prefix, head) = bytes.split_at(PREFIX_BYTES);
        let prefix = match prefix.first_chunk().map(Prefix::decode) {
            Some(PrefixFound::Good(prefix)) if is_at(&prefix, source, at) => prefix,
            _ => {
                at += BOUNDARY;
                continue;
            }
        };
        if prefix.kind == RecordKind::Frame {
            let header = decode_header(head).ok()?;
            return (header.frame_len() == prefix.payload_len as usize).then_some((at, header));
        }
        at = prefix.end();
    }
    None
}

fn is_at(prefix: &Prefix, source: &Source, at: u64) -> bool {
    prefix.salt == source.view.salt && prefix.segment == source.view.id && prefix.position == at
}

/// Reads frame headers from a position on until `stop` returns true, which must happen before entry
/// `until`.
pub(crate) fn walk(located: &Located, mut stop: impl FnMut(&Met) -> bool) -> Result<Met, ReadError> {
    let source = &located.source;
    let written = source.written;
    let (mut at, mut index) = (located.position, located.index);
    loop {
        let prefix_bytes = at..at + PREFIX_BYTES as u64;
        let damaged = |what| Err(ReadError::Damaged(Damage::new(source.view.id, prefix_bytes, index..=index, what)));
        let mut bytes = [0; PREFIX_BYTES + HEADER_BYTES];
        if at + PREFIX_BYTES as u64 > written {
            return damaged("the segment ends before the entry");
        }
        // Control records may be shorter than a frame's header. Do not read beyond the written
        // mark.
        let there = bytes.len().min((written - at) as usize);
        if source.copy(at, &mut bytes[..there]).is_err() {
            return damaged(UNREADABLE);
        }
        let (prefix, head) = bytes.split_at(PREFIX_BYTES);
        let prefix = match prefix.first_chunk().map(Prefix::decode) {
            Some(PrefixFound::Good(prefix)) if is_at(&prefix, source, at) => prefix,
            _ => match second_copy(source, at) {
                // Only the first copy of a hard state is damaged. Continue after the record.
                Some(second) => {
                    at = second.end();
                    continue;
                }
                None => return damaged("no record where one was written"),
            },
        };
        if prefix.end() > written {
            return damaged("the segment ends inside the record");
        }
        if prefix.kind == RecordKind::Frame {
            let Ok(header) = decode_header(head) else { return damaged("frame header is damaged") };
            if header.index != index || header.frame_len() != prefix.payload_len as usize {
                return damaged("another entry is there");
            }
            let met = Met { header, frame_at: at + PREFIX_BYTES as u64 };
            if stop(&met) {
                return Ok(met);
            }
            index += 1;
        }
        at = prefix.end();
    }
}

/// The second copy of a hard state with a damaged first copy at `at`.
fn second_copy(source: &Source, at: u64) -> Option<Prefix> {
    let second = twin_of(at);
    if second + PREFIX_BYTES as u64 > source.written {
        return None;
    }
    let mut bytes = [0; PREFIX_BYTES];
    source.copy(second, &mut bytes).ok()?;
    match Prefix::decode(&bytes) {
        PrefixFound::Good(prefix) if is_at(&prefix, source, second) && prefix.second_copy_of(at) => Some(prefix),
        _ => None,
    }
}
