//! Finds an entry between two points of the sparse index, by reading record headers in the memory
//! map.
//!
//! [`walk`] scans record by record. [`approach`] runs first and skips most records by interpolation
//! search: it guesses the entry's position and looks for a record there. A record counts only if
//! its CRC, segment id, salt and position are right, so bytes in a payload cannot be mistaken for a
//! record.
//!
//! The search ends at the log index of the second index point, called `until`. Overwritten entries
//! may lie between the two points, but never with an index below `until`, because an entry that
//! overwrites others always gets its own index point. So up to `until`, indexes, offsets and
//! timestamps never decrease.

use graven_frame::{HEADER_BYTES, Header, decode_header};

use crate::error::{Damage, ReadError};
use crate::format::{BOUNDARY, PREFIX_BYTES, Point, Prefix, PrefixFound, RecordKind, extent, twin_of};
use crate::reader::index::Located;
use crate::reader::view::{Source, UNREADABLE};

pub(crate) struct ScannedEntry {
    pub(crate) header: Header,
    /// File position of the entry's frame, just after the record prefix.
    pub(crate) frame_at: u64,
}

/// How many bytes the interpolation search scans for a record after each guessed position. If the
/// average record is longer than this, a plain scan is faster and is used instead.
const SCAN_BYTES: u64 = 4 << 10;
/// The interpolation search stops once the remaining byte range is this small, because a linear
/// scan of such a range is just as cheap.
const NEAR_BYTES: u64 = 1 << 10;
/// The interpolation search also stops when its key (index, offset or timestamp) is this close to
/// the target.
const NEAR_KEYS: u64 = 3;
/// The interpolation search starts looking this many bytes before its estimated position, because
/// records can only be scanned forwards.
const AIM_LOW_BYTES: u64 = 512;

/// Moves the scan position `located` forward by interpolation search. The target is the last entry
/// whose key (index, offset or timestamp) is at most `wanted`; the search may stop shortly before
/// it. Best effort: damaged records are left for [`walk`] to report.
pub(crate) fn approach(
    located: &mut Located,
    wanted: u64,
    key: impl Fn(&Header) -> u64,
    key_of: impl Fn(&Point) -> u64,
) {
    let written = located.source.written;
    let mut low = located.position;
    let mut high = located.next.map_or(written, |next| next.position).min(written);
    let entries = located.until.saturating_sub(located.index).max(1);
    if high.saturating_sub(low) / entries > SCAN_BYTES {
        return;
    }

    let mut low_key = key_of(&located.point);
    let mut high_key = located.next.as_ref().map(key_of);
    let mut guess = true;
    while high.saturating_sub(low) > NEAR_BYTES && wanted.saturating_sub(low_key) > NEAR_KEYS {
        // Interpolation may converge slowly for unevenly distributed keys, so every other step
        // bisects instead.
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
        match first_entry_in(&located.source, aim, high.min(aim + SCAN_BYTES)) {
            Some((at, header)) if header.index < located.until && key(&header) <= wanted => {
                low = at;
                low_key = key(&header);
                located.position = at;
                located.index = header.index;
            }
            Some((_, header)) => {
                high = aim;
                high_key = (header.index < located.until).then(|| key(&header)).or(high_key);
            }
            None => high = aim,
        }
    }
}

/// Moves the scan position `located` past damaged records, to the last intact entry header whose
/// key is at most `wanted`.
pub(crate) fn skip_damage(located: &mut Located, wanted: u64, key: impl Fn(&Header) -> u64) {
    let end = located.next.map_or(located.source.written, |next| next.position);
    let mut at = located.position;
    while at < end {
        match first_entry_in(&located.source, at, at + BOUNDARY) {
            Some((_, header)) if header.index >= located.until || key(&header) > wanted => return,
            Some((_, header)) => {
                located.position = at;
                located.index = header.index;
                at += extent(header.frame_len());
            }
            None => at += BOUNDARY,
        }
    }
}

/// Finds the first log entry whose record begins in the byte range `from..to`.
fn first_entry_in(source: &Source, from: u64, to: u64) -> Option<(u64, Header)> {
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

pub(crate) fn is_at(prefix: &Prefix, source: &Source, at: u64) -> bool {
    prefix.salt == source.view.salt && prefix.segment == source.view.id && prefix.position == at
}

/// Scans entry headers, starting at the position `located`, and returns the first entry for which
/// `stop` is true. `stop` must be true for some entry with an index below `located.until`.
pub(crate) fn walk(located: &Located, mut stop: impl FnMut(&ScannedEntry) -> bool) -> Result<ScannedEntry, ReadError> {
    let source = &located.source;
    let written = source.written;
    let mut at = located.position;
    let mut index = located.index;
    loop {
        let prefix_bytes = at..at + PREFIX_BYTES as u64;
        let damaged = |what| Err(ReadError::Damaged(Damage::new(source.view.id, prefix_bytes, index..=index, what)));

        let mut bytes = [0; PREFIX_BYTES + HEADER_BYTES];
        if at + PREFIX_BYTES as u64 > written {
            return damaged("the segment ends before the entry");
        }
        // The last record may be shorter than a frame header, so do not read past the written
        // bytes.
        let len = bytes.len().min((written - at) as usize);
        if source.copy(at, &mut bytes[..len]).is_err() {
            return damaged(UNREADABLE);
        }

        let (prefix, head) = bytes.split_at(PREFIX_BYTES);
        let prefix = match prefix.first_chunk().map(Prefix::decode) {
            Some(PrefixFound::Good(prefix)) if is_at(&prefix, source, at) => prefix,
            _ => match second_copy(source, at) {
                // The damaged record is the first copy of a hard state, and the second copy is
                // intact. Skip both.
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
            let entry = ScannedEntry { header, frame_at: at + PREFIX_BYTES as u64 };
            if stop(&entry) {
                return Ok(entry);
            }
            index += 1;
        }
        at = prefix.end();
    }
}

/// Assumes that a hard state's first copy at file position `at` is damaged, and reads the record
/// prefix of its second copy.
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
