//! Copies the kept entries of a damaged journal into new segments.
//!
//! The new segments follow the old ones after a gap in the ids, so the journal does not open while
//! the directory has both. The steps, each durable before the next:
//!
//! 1. Write the new segments under temporary names, and give the first one the name of a marker.
//! 2. Give the later segments their final names. After a power failure, the next salvage finds the
//!    marker and deletes them.
//! 3. Give the first segment its final name. It begins with a reset record, so the next salvage
//!    would ignore all old entries.
//! 4. Replace the state file, and move the old segments to the quarantine.

use std::io;

use graven_frame::Frame;

use super::remains::{EntryPlace, Remains};
use super::replace_state;
use crate::error::SegmentId;
use crate::format::{OPENING_BYTES, Opening, segment_name, segment_of};
use crate::journal::batch;
use crate::journal::state::{State, SyncedLog};
use crate::open::Surveyed;
use crate::repair::{REPLACEMENT_PREFIX, Replacement, put_in_place, remove_unfinished, replacement_name};
use crate::salvage::{Consent, SalvagePlan};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{HardState, LogBase};
use crate::writer::segment_fill::MIN_SEGMENT_BYTES;

pub(super) struct Rebuild<'a, D> {
    pub(super) disk: &'a D,
    pub(super) surveyed: &'a [Surveyed],
    pub(super) remains: &'a Remains,
    pub(super) state: &'a State,
}

impl<D: Disk> Rebuild<'_, D> {
    /// The plan, with the indexes that the entries have in the damaged log.
    pub(super) fn plan(&self) -> SalvagePlan {
        let Remains { entries, last_entry, kept, known, known_last_index, .. } = self.remains;
        let last_kept = last_entry.map_or(self.state.synced.base_index, |last| last.index);
        SalvagePlan {
            reason: None,
            keeps: last_entry.map(|last| (last.index + 1 - entries.len() as u64, last.index)),
            loses: (kept.end < known.end).then_some((last_kept + 1, *known_last_index)),
            hard_state: HardState::default(),
            cut: None,
            moved: self.surveyed.iter().map(|old| SegmentId(old.id)).collect(),
            quarantine: None,
            done: false,
        }
    }

    pub(super) fn run(&self, quarantine: &str) -> io::Result<()> {
        let disk = self.disk;
        let first_id = self.surveyed.last().map_or(0, |last| last.id) + 2;
        let last = self.write_segments(first_id).inspect_err(|_| {
            // Best effort: a copy that has filled the disk gives its space back.
            let _ = remove_unfinished(disk);
        })?;

        let marker = format!("{REPLACEMENT_PREFIX}{}", segment_name(first_id));
        disk.sync_dir()?;
        disk.rename(&replacement_name(first_id), &marker)?;
        disk.sync_dir()?;

        for id in first_id + 1..=last.opening.segment {
            put_in_place(disk, id)?;
        }
        disk.rename(&marker, &segment_name(first_id))?;
        disk.sync_dir()?;

        let synced = SyncedLog { tail: last.tail, ..self.state.synced };
        replace_state(disk, &State { synced, ..self.state.clone() }, quarantine)?;
        for old in self.surveyed {
            let name = segment_name(old.id);
            disk.rename(&name, &format!("{quarantine}/{name}"))?;
        }
        disk.sync_subdir(quarantine)?;
        disk.sync_dir()
    }

    /// Writes and syncs the new segments, and returns the last one.
    fn write_segments(&self, first_id: u64) -> io::Result<Replacement<D::File>> {
        // The new log must be newer than the synced end in the old state file.
        let SyncedLog { base_index, tail, .. } = self.state.synced;
        let base = LogBase { index: tail.index.max(base_index) + 1, next_offset: self.remains.kept.start, ..tail };
        let mut segment = self.begin(first_id, base)?;
        segment.reset(base)?;

        for place in self.remains.entries.iter().rev() {
            let frame = batch::copied(segment.tail, &self.read(place)?, &self.remains.kept);
            if !segment.takes(frame.encoded_len()) && segment.tail != base {
                segment.close(HardState::default(), 0, base)?;
                segment = self.begin(segment.opening.segment + 1, segment.tail)?;
            }
            let body = frame.body().chunks().iter().map(|chunk| &chunk[..]);
            segment.push(frame.header(), std::iter::once(&frame.head()[..]).chain(body), 0)?;
        }

        segment.leave_open(HardState::default(), 0)?;
        Ok(segment)
    }

    fn begin(&self, id: u64, base: LogBase) -> io::Result<Replacement<D::File>> {
        let lengths = self.surveyed.iter().map(|old| old.len).filter(|len| *len >= MIN_SEGMENT_BYTES);
        let opening = Opening {
            segment: id,
            salt: self.disk.random()?,
            identity: self.state.synced.identity,
            capacity: lengths.min().unwrap_or(MIN_SEGMENT_BYTES).next_multiple_of(OPENING_BYTES),
            hard_state: HardState::default(),
            base,
            known_commit: 0,
        };
        Replacement::begin(self.disk, opening)
    }

    fn read(&self, place: &EntryPlace) -> io::Result<Frame> {
        let mut bytes = vec![0; place.frame_len];
        self.disk.open(&segment_name(place.segment), None)?.read_exact_at(place.frame_at, &mut bytes)?;

        let (frame, _) = Frame::parse(bytes.into()).map_err(io::Error::other)?;
        frame.verify(None).map_err(io::Error::other)?;
        Ok(frame)
    }
}

/// Takes the segments of an interrupted copy out of `surveyed`. With consent, also deletes them.
pub(super) fn discard_unfinished<D: Disk>(disk: &D, surveyed: &mut Vec<Surveyed>, consent: Consent) -> io::Result<()> {
    let marked_id = disk.list()?.iter().find_map(|name| segment_of(name.strip_prefix(REPLACEMENT_PREFIX)?));
    let Some(first_id) = marked_id else { return Ok(()) };
    let copies = surveyed.split_off(surveyed.partition_point(|segment| segment.id < first_id));
    if consent == Consent::DryRun {
        return Ok(());
    }

    for copy in copies {
        disk.remove(&segment_name(copy.id))?;
    }
    // The marker goes last, or a power failure could leave a part of the copy that looks complete.
    disk.sync_dir()?;
    remove_unfinished(disk)?;
    disk.sync_dir()
}
