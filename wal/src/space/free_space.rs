//! Estimate of the space for records on a nearly full disk.

use crate::format::{OPENING_BYTES, extent};
use crate::writer::segment_fill::least_capacity;

/// An estimate of the disk space left for client records. Callers reserve space from this estimate
/// before they append entries.
///
/// There is no limit until the allocation of a segment fails. From then on only the segments
/// allocated before are available. The last of those segments is reserved for hard states and
/// control entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// The space that is left; `None` (no limit) as long as new segments can be allocated.
    left: Option<Left>,
    /// Size of the largest segment that can be allocated without deleting spare segments, if known.
    largest_segment: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Left {
    /// Bytes left in the active segment.
    active: u64,
    /// Number of spare (preallocated, still unused) segments. Does not count the last one, which is
    /// reserved for hard states and control entries.
    segments: u64,
    segment_bytes: u64,
    full: bool,
}

impl Default for FreeSpace {
    fn default() -> FreeSpace {
        FreeSpace::unlimited()
    }
}

impl FreeSpace {
    /// Unlimited free space, in which every frame fits. This is the state as long as new segments
    /// can be allocated.
    #[must_use]
    pub fn unlimited() -> FreeSpace {
        FreeSpace { left: None, largest_segment: None }
    }

    /// Creates an estimate of limited space. `active` is the number of free bytes in the active
    /// segment, and `segments` the number of spare (preallocated) segments.
    ///
    /// The disk counts as full if neither the active segment nor the spare segments have enough
    /// space: `margin` bytes, but at least an eighth of a segment. The two amounts are not added,
    /// because an entry cannot span segments.
    pub(crate) fn left(active: u64, segments: u64, segment_bytes: u64, margin: u64) -> FreeSpace {
        let full = active.max(segments.saturating_mul(segment_bytes)) < margin.max(segment_bytes / 8);
        FreeSpace {
            left: Some(Left { active: active.saturating_sub(footer_bytes(active)), segments, segment_bytes, full }),
            largest_segment: None,
        }
    }

    /// Disk space that a frame of `frame_len` bytes takes, including record prefix and padding.
    #[must_use]
    pub fn record_bytes(frame_len: usize) -> u64 {
        extent(frame_len)
    }

    /// Whether the caller should refuse new client records. Entries already in flight are still
    /// accepted as long as [`FreeSpace::reserve`] succeeds.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.left.is_some_and(|left| left.full)
    }

    /// Notes that no segment larger than `bytes` can be allocated; see [`FreeSpace::admits`].
    #[must_use]
    pub fn with_largest_segment(self, bytes: u64) -> FreeSpace {
        FreeSpace { largest_segment: Some(bytes), ..self }
    }

    /// Whether a leader should accept a new frame of `frame_len` bytes.
    ///
    /// Stricter than [`FreeSpace::reserve`] for a frame that exceeds a normal segment. Such a frame
    /// needs a larger segment, and is refused if the disk has room for that only after deleting
    /// spare segments. The spare segments are the safety margin for entries in flight.
    #[must_use]
    pub fn admits(mut self, frame_len: usize) -> bool {
        self.largest_segment.is_none_or(|largest| least_capacity(frame_len) <= largest) && self.reserve(frame_len)
    }

    /// Reserves space for a frame of `frame_len` bytes, in addition to all earlier reservations.
    /// Returns whether the frame fits. The log may have slightly more space than estimated.
    pub fn reserve(&mut self, frame_len: usize) -> bool {
        let Some(left) = &mut self.left else { return true };
        let bytes = extent(frame_len);
        let fresh = left.segment_bytes.saturating_sub(OPENING_BYTES + footer_bytes(left.segment_bytes));
        if bytes <= left.active {
            left.active -= bytes;
        } else if bytes <= fresh && left.segments > 0 {
            left.segments -= 1;
            left.active = fresh - bytes;
        } else {
            // The frame is too large for a normal segment and needs a larger one. Spare segments
            // are deleted to make space for that segment.
            let needed = least_capacity(frame_len).div_ceil(left.segment_bytes);
            let Some(segments) = left.segments.checked_sub(needed) else { return false };
            left.active = 0;
            left.segments = segments;
        }
        true
    }
}

/// Upper bound on the size of a segment's footer, if the segment holds `bytes` bytes of records:
/// 1 KiB for fixed fields and Raft terms, plus twice the expected size of the sparse index.
fn footer_bytes(bytes: u64) -> u64 {
    1024 + bytes / 2048
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_use_up_the_space_but_not_the_reserve() {
        let mut space = FreeSpace::left(10 << 10, 1, 64 << 10, 8 << 20);
        assert!(space.is_full(), "less than the margin");
        assert!(space.reserve(8 << 10), "in the active segment");
        assert!(space.reserve(8 << 10), "in the next one");
        assert!(space.reserve(40 << 10));
        assert!(!space.reserve(20 << 10), "the rest is the reserve");
        assert!(space.reserve(1 << 10), "a smaller one still fits");
        assert!(!space.reserve(64 << 10), "larger than a segment");
    }

    #[test]
    fn a_frame_larger_than_a_segment_takes_several() {
        let mut space = FreeSpace::left(0, 5, 64 << 10, 8 << 20);
        assert!(!space.reserve(320 << 10));
        assert!(space.reserve(200 << 10) && space.reserve(50 << 10));
        assert!(!space.reserve(50 << 10));
    }

    #[test]
    fn without_a_limit_everything_fits() {
        let mut space = FreeSpace::unlimited();
        assert!(space.reserve(usize::MAX / 2) && !space.is_full());
        assert!(!FreeSpace::left(0, 3, 64 << 20, 8 << 20).is_full(), "three segments are more than the margin");
    }
}
