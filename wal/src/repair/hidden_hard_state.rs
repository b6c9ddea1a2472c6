//! Decides whether damaged bytes may have contained a hard state that is newer than all readable
//! hard states.

use crate::format::{SMALL_RECORD, TWIN_BLOCK};
use crate::repair::LEAST_FRAME_RECORD;
use crate::repair::build::Filling;
use crate::repair::survey::Broken;

/// Size of one copy of a hard state. Each hard state is stored as two copies, in different disk
/// blocks.
const COPY_BYTES: u64 = SMALL_RECORD;

/// A damaged range that may have contained the latest hard state.
pub(crate) struct Hidden {
    pub(crate) broken: Broken,
    /// The gap (range of missing entries) that lay entirely in this damaged range, if any, as a
    /// position in the list of gaps. Once the gap's entries are fetched, their sizes may prove that
    /// there was no room for a hard state.
    pub(crate) gap: Option<usize>,
    pub(crate) ruled_out: bool,
}

/// Checks whether a damaged byte range has room for a hard state. The result is preliminary: once
/// the lost entries are fetched, their sizes may show that they filled the range.
pub(crate) fn hidden_in(broken: &Broken, gaps: &[Filling]) -> Hidden {
    let gap = gaps.iter().position(|filling| filling.gap.places.contains(broken));
    let alone = gap.filter(|gap| {
        let large = |place: &&Broken| place.room >= LEAST_FRAME_RECORD;
        gaps[*gap].gap.places.iter().filter(large).count() == 1
    });
    let ruled_out = alone.is_none() && !hides_pair(broken.from, broken.room, &[]);
    Hidden { broken: *broken, gap: alone, ruled_out }
}

/// Whether a damaged range can have held both copies of a hard state, in addition to its lost
/// entries. The range starts at position `from`, and `room` is its length in bytes. `extents` lists
/// the on-disk sizes of the lost entries.
pub(crate) fn hides_pair(from: u64, room: u64, extents: &[u64]) -> bool {
    let taken = extents.iter().fold(0_u64, |sum, extent| sum.saturating_add(*extent));
    // If the fetched entries do not fit into the damaged range, some of them lay outside it. Their
    // sizes then cannot rule out a lost hard state, so ignore all sizes.
    let (rest, extents) = if taken <= room { (room - taken, extents) } else { (room, [].as_slice()) };

    let mut start = from;
    let borders = |start: u64| {
        let border = start.saturating_add(COPY_BYTES).checked_next_multiple_of(TWIN_BLOCK);
        border.is_some_and(|border| border.saturating_add(COPY_BYTES) <= start.saturating_add(rest))
    };
    if borders(start) {
        return true;
    }
    for extent in extents {
        start += extent;
        if borders(start) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use graven_frame::HEADER_BYTES;

    use super::*;
    use crate::repair::NO_LAST;

    /// The two copies of a hard state straddle a block boundary. So a damaged range can have held a
    /// hard state only if it has bytes on both sides of a boundary that no lost entry occupied.
    #[test]
    fn a_hidden_hard_state_needs_a_block_boundary_and_enough_bytes() {
        assert!(!hides_pair(4096, 255, &[]), "too little for both copies");
        assert!(hides_pair(4096 - 128, 256, &[]), "just on both sides of a border");
        assert!(!hides_pair(4096, 4096, &[]), "no border inside but its ends");
        assert!(hides_pair(4096, 4096 + 128, &[]), "the first copy at the start of the block");
        assert!(!hides_pair(4096, 8192, &[8192]), "the entries fill it");
        assert!(!hides_pair(4096, 8192, &[8192 - 64]), "a sync point is left");
        assert!(hides_pair(4096, 8192 + 256, &[4096 - 128, 4096 + 128]), "between the two entries");
        assert!(!hides_pair(4096, 8192 + 256, &[4096, 4096]), "no entry ends before a border");
        assert!(hides_pair(4096, 8192 + 320, &[9000]), "entries that cannot all have been there prove nothing");
        assert!(hides_pair(0, NO_LAST, &[]), "an unknown number of bytes");
        assert_eq!(LEAST_FRAME_RECORD, crate::format::extent(HEADER_BYTES));
    }
}
