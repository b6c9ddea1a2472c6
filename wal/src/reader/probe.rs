//! Reads the entry of one record with a single `pread`, for random access.
//!
//! A scan from an index point touches up to 128 KiB of a memory map, and mapping and unmapping
//! those pages costs several times as much as the entry itself. A probe instead interpolates the
//! record's position between two index points, and copies the bytes around it. It is best effort:
//! if entries are very uneven or damaged, the caller falls back to the scan.

use bytes::Bytes;
use graven_frame::Frame;

use crate::format::{BOUNDARY, PREFIX_BYTES, Prefix, PrefixFound, RecordKind};
use crate::reader::LogReader;
use crate::reader::index::Located;
use crate::reader::walk::is_at;

impl LogReader {
    /// A verified copy of the entry with the record at `offset`, if it is where it is expected.
    pub(crate) fn probe(&self, offset: u64) -> Option<Frame> {
        let lookup = self.shared().read().look_up(|point| point.base_offset, offset)?;
        let located = lookup.resolve(|point| point.base_offset, offset).ok()?;
        let low = located.point;
        let high = located.next?;

        let span = high.position - low.position;
        let entry_bytes = span / (high.index - low.index);
        if entry_bytes > ENTRY_BYTES_MAX {
            return None;
        }

        let records = high.base_offset.checked_sub(low.base_offset)?;
        let aim = low.position + span.checked_mul(offset - low.base_offset)?.checked_div(records)?;
        let reach = entry_bytes + SLACK_BYTES;
        let from = aim.saturating_sub(reach).max(low.position).next_multiple_of(BOUNDARY);
        let to = aim.saturating_add(reach).min(high.position).max(from);
        find(&located, &located.source.read(from, to).ok()?, from, offset)
    }
}

/// Searches `window`, which was read at file position `from`.
fn find(located: &Located, window: &Bytes, from: u64, offset: u64) -> Option<Frame> {
    let mut at = 0;
    while let Some(bytes) = window.get(at..).and_then(<[u8]>::first_chunk::<PREFIX_BYTES>) {
        let prefix = match Prefix::looks_like(bytes).then(|| Prefix::decode(bytes)) {
            Some(PrefixFound::Good(prefix)) if is_at(&prefix, &located.source, from + at as u64) => prefix,
            _ => {
                at += BOUNDARY as usize;
                continue;
            }
        };

        if prefix.kind == RecordKind::Frame {
            let (frame, _) = Frame::parse(window.slice(at + PREFIX_BYTES..)).ok()?;
            // Superseded entries between the two points have no offset below the second point's.
            if (frame.header().base_offset..frame.next_offset()).contains(&offset) {
                return frame.verify(None).is_ok().then_some(frame);
            }
        }
        at = (prefix.end() - from) as usize;
    }
    None
}

/// A scan passes only a few entries of more than this average size, and copies nothing.
const ENTRY_BYTES_MAX: u64 = 16 << 10;
/// Allows for entries that differ from the average.
const SLACK_BYTES: u64 = 1 << 10;
