//! Handles unreadable disk blocks that held no known record, such as those in unused space.

use std::io;

use crate::error::SegmentId;
use crate::format::{OPENING_BYTES, segment_name, segment_of};
use crate::open::Surveyed;
use crate::open::recovery::RecordsIn;
use crate::reader::view::UNREADABLE;
use crate::repair::Place;
use crate::repair::survey::{Part, Segment};
use crate::repair::tolerant_disk::{TolerantDisk, UnreadableRange};
use crate::storage::disk::{DIRECT_BYTES, Disk, DiskFile, WriteMode};

/// Adds every unreadable block to the damage of its segment, even if the block held no records.
/// Returns the remaining unreadable ranges, which lie in spare files.
pub(crate) fn note_refused<D: Disk>(tolerant: &TolerantDisk<D>, segments: &mut [Segment]) -> Vec<Place> {
    let mut prepared = Vec::new();
    for UnreadableRange { name, from, to } in tolerant.refused() {
        let Some(segment) = segments.iter_mut().find(|segment| segment_name(segment.id) == name) else {
            prepared.extend(segment_of(&name).map(|id| Place { segment: SegmentId(id), from, to }));
            continue;
        };

        let known = segment.parts.iter().any(|(part, _)| match part {
            Part::Hidden(broken) | Part::Spare(broken) => broken.from <= from && to <= broken.to,
            _ => false,
        });
        if !known {
            segment.parts.push((Part::spare(segment.id, from, to, UNREADABLE), 0));
        }
    }
    prepared
}

/// Whether `next`, the file after a sealed segment, may have been in use although its header block
/// is unreadable. True if the file has records, or unreadable blocks where records would begin.
pub(crate) fn hides_records<D: Disk>(tolerant: &TolerantDisk<D>, next: &Surveyed) -> bool {
    let refuses = |at| tolerant.refuses_at(&segment_name(next.id), at);
    refuses(0) && (next.records != RecordsIn::None || refuses(OPENING_BYTES))
}

/// Zeroes the unreadable blocks of a spare segment file, which makes them readable again. A spare
/// file has no records to lose.
pub(crate) fn rewrite_prepared<D: Disk>(disk: &D, place: &Place) -> io::Result<()> {
    let file = disk.open(&segment_name(place.segment.0), Some(WriteMode::Buffered))?;
    let from = place.from - place.from % DIRECT_BYTES;
    let to = place.to.next_multiple_of(DIRECT_BYTES).min(file.len()?);
    file.write_at(from, &vec![0; to.saturating_sub(from) as usize])?;
    file.sync_data()
}
