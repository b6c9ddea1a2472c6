//! Scrubbing and repair of sealed segments while the log is open.

use crate::common::{IDENTITY, dir_on_disk, first, grow, new_log, options, read_all};
use graven_frame::Frame;
use graven_test_support::skipped;
use graven_wal::repair::{LogRepair, RepairError, RepairStep, SegmentRepair};
use graven_wal::sim::SimDisk;
use graven_wal::{
    Damage, HardState, LogReader, RealDisk, ScrubError, ScrubPosition, SegmentId, SyncMethod, Wal, inspect,
};

fn segment(id: u64) -> String {
    format!("{id:016x}.seg")
}

/// An open log with several segments, and all of its entries.
fn log() -> (SimDisk, Wal<SimDisk>, Vec<Frame>) {
    let disk = SimDisk::new(31);
    let mut wal = new_log(&disk);
    let mut frames = vec![first()];
    for term in 2..6 {
        frames.extend(grow(&mut wal, 5, 1900));
        wal.set_hard_state(HardState { term, vote: Some(term) }).expect("free space");
        wal.sync().expect("no fault");
    }
    assert!(wal.stats().segments > 3);
    (disk, wal, frames)
}

/// The position of a byte in the body of an entry of the segment.
fn inside(disk: &SimDisk, id: u64) -> u64 {
    let mut entries = inspect::entries(disk).expect("a log").map(|entry| entry.expect("intact"));
    entries.find(|entry| entry.segment == SegmentId(id)).expect("not empty").at + 300
}

/// One scrubbing pass. Returns the damage found and the number of bytes read.
fn round(reader: &LogReader, max_bytes: u64) -> (Vec<Damage>, u64) {
    let (mut found, mut bytes, mut at) = (Vec::new(), 0, ScrubPosition::default());
    loop {
        match reader.scrub(at, max_bytes) {
            Ok(step) => {
                bytes += step.bytes;
                let Some(next) = step.next else { return (found, bytes) };
                assert_ne!(next, at, "the position advances");
                at = next;
            }
            Err(ScrubError::Damaged { damage, skip }) => {
                found.push(*damage);
                at = skip;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// The active segment is not scrubbed.
#[test]
fn scrub_reads_sealed_segments_only_and_passes_over_released_ones() {
    let (disk, mut wal, _) = log();
    let last = wal.stats().segments;
    disk.rot(&segment(last), 4096 + 70, |byte| *byte ^= 1);
    assert_eq!(round(&wal.reader(), 4096).0, []);
    let reader = wal.reader();
    let step = reader.scrub(ScrubPosition::default(), 2000).expect("intact");
    wal.note_commit(wal.last_index());
    wal.release_before(wal.last_index()).expect("no fault");
    let next = step.next.expect("more to do");
    assert!(reader.scrub(next, 2000).is_ok(), "a deleted segment is no damage");
}

fn fetch_missing(repair: &mut SegmentRepair<SimDisk>, frames: &[Frame]) -> Result<u64, RepairError> {
    let mut fed = 0;
    loop {
        match repair.step()? {
            RepairStep::More => {}
            RepairStep::Ready => return Ok(fed),
            RepairStep::Wants { first, last } => {
                let filled = repair.fill(&frames[first as usize - 1..first as usize])?;
                assert_eq!((filled.next, filled.done), (first + 1, first == last));
                fed += 1;
            }
        }
    }
}

#[test]
fn sealed_segment_is_repaired_while_the_log_is_in_use() {
    let entry = inside(&log().0, 2);
    for place in [100, entry, entry + 2048, (16 << 10) - 100] {
        let (disk, mut wal, mut frames) = log();
        let reader = wal.reader();
        let borrowed = reader.frame(7).expect("intact");
        disk.rot(&segment(2), place, |byte| *byte ^= 4);
        let damaged = disk.bytes_of(&segment(2));
        assert_eq!(round(&reader, 4096).0.len(), 1, "byte {place}");
        let mut repair = wal.repair_segment(SegmentId(2)).expect("sealed");
        assert!(matches!(wal.repair_segment(SegmentId(1)), Err(RepairError::NotSealed { .. })), "one at a time");
        frames.extend(grow(&mut wal, 3, 1900));
        let fed = fetch_missing(&mut repair, &frames).unwrap_or_else(|error| panic!("byte {place}: {error}"));
        frames.extend(grow(&mut wal, 3, 1900));
        let quarantine = wal.finish_segment_repair(repair).expect("repair is complete");
        assert_eq!(disk.bytes_of(&format!("{quarantine}/{}", segment(2))), damaged, "the damaged file is kept");
        println!("byte {place}: {fed} entries");
        assert_eq!(round(&reader, 4096).0, [], "byte {place}");
        assert_eq!(read_all(&reader), frames);
        assert_eq!(borrowed, frames[6], "borrowed bytes do not change");
        frames.extend(grow(&mut wal, 8, 1900));
        assert_eq!(read_all(&reader), frames);
        let hard_state = wal.hard_state();
        wal.close().expect("no fault");
        let after = disk.crash_keeping(|_| false);
        let verified = inspect::verify(&after).expect("valid log");
        assert!(verified.damage.is_empty() && verified.healed.is_empty(), "{verified:?}");
        let (wal, recovered) = Wal::open(after, options()).expect("intact");
        assert_eq!((read_all(&wal.reader()), recovered.hard_state), (frames, hard_state));
    }
}

/// Entries of the repaired segment that were superseded meanwhile are not restored.
#[test]
fn entries_superseded_during_a_repair_stay_superseded() {
    let (disk, mut wal, mut frames) = log();
    disk.rot(&segment(2), inside(&disk, 2), |byte| *byte ^= 4);
    let mut repair = wal.repair_segment(SegmentId(2)).expect("sealed");
    fetch_missing(&mut repair, &frames).expect("matching entries");
    let (first, last) = inspect::scan(&disk).expect("valid log").segments[1].entries.expect("not empty");
    let keep = first + 1;
    assert!(keep < last);
    frames.truncate(keep as usize);
    let new = crate::common::records(&crate::common::base(&frames[keep as usize - 1]), 9, 50);
    wal.append(std::slice::from_ref(&new)).expect("continues");
    frames.push(new);
    wal.finish_segment_repair(repair).expect("repair is complete");
    assert_eq!(read_all(&wal.reader()), frames);
    wal.close().expect("no fault");
    let (wal, _) = Wal::open(disk, options()).expect("intact");
    assert_eq!(read_all(&wal.reader()), frames);
}

#[test]
fn segment_trimmed_during_its_repair_is_not_restored() {
    let (disk, mut wal, frames) = log();
    disk.rot(&segment(1), 4096 + 400, |byte| *byte ^= 4);
    let mut repair = wal.repair_segment(SegmentId(1)).expect("sealed");
    fetch_missing(&mut repair, &frames).expect("matching entries");
    wal.note_commit(wal.last_index());
    wal.sync().expect("no fault");
    wal.release_before(wal.last_index()).expect("no fault");
    assert!(matches!(wal.finish_segment_repair(repair), Err(RepairError::Gone { .. })));
    assert!(disk.names().iter().all(|name| !name.starts_with("mended-")), "{:?}", disk.names());
    grow(&mut wal, 3, 1900);
    assert!(wal.repair_segment(SegmentId(1)).is_err(), "it is gone");
    let last = wal.stats().segments;
    assert!(wal.repair_segment(SegmentId(last + 90)).is_err());
}

/// An incomplete repair changes nothing, and its file is removed.
#[test]
fn unfinished_replacement_is_removed() {
    let (disk, mut wal, frames) = log();
    let before = disk.names();
    let entry = inside(&disk, 2);
    disk.rot(&segment(2), entry, |byte| *byte ^= 4);
    let mut repair = wal.repair_segment(SegmentId(2)).expect("sealed");
    while repair.step().expect("no fault") == RepairStep::More {}
    let begun = disk.names();
    assert_ne!(begun, before, "it is written beside the segment");
    let killed = disk.crash_keeping(|_| true);
    drop(repair);
    assert_eq!(disk.names(), before);
    wal.close().expect("no fault");

    assert_eq!(killed.names(), begun);
    // Reading again returns the original bytes.
    killed.rot(&segment(2), entry, |byte| *byte ^= 4);
    let (wal, _) = Wal::open(killed.clone(), options()).expect("intact");
    assert_eq!((killed.names(), read_all(&wal.reader())), (before.clone(), frames.clone()));

    disk.lose(&segment(2));
    let before = disk.names();
    let mut repair = LogRepair::open(disk.clone(), options()).expect("valid log");
    let wanted = repair.wanted().expect("missing entries");
    let first = wanted.first as usize;
    let filled = repair.fill(wanted.hole, &frames[first - 1..first]).expect("the wanted entry");
    assert!(!filled.done);
    assert_ne!(disk.names(), before, "it is written where the segment was");
    repair.abandon().expect("no fault");
    assert_eq!(disk.names(), before);
}

/// The same on a real file system, where the rename replaces a file that is still mapped.
#[test]
fn sealed_segment_is_repaired_on_a_real_disk() {
    for sync in [SyncMethod::Fdatasync, SyncMethod::Direct] {
        let dir = dir_on_disk();
        let disk = RealDisk::open(dir.path());
        let options = graven_wal::Options { sync, ..options() };
        match Wal::create(disk.clone(), IDENTITY, options.clone(), &[first()]) {
            Err(graven_wal::CreateError::Config { .. }) => {
                skipped(&format!("this file system lacks {sync:?}"));
                continue;
            }
            created => created.expect("empty"),
        }
        let (mut wal, _) = Wal::open(disk, options.clone()).expect("new log");
        let mut frames = vec![first()];
        frames.extend(grow(&mut wal, 20, 1900));
        wal.sync().expect("no fault");
        let borrowed = wal.reader().frame(9).expect("intact");
        let path = dir.path().join(segment(2));
        let mut bytes = std::fs::read(&path).expect("file exists");
        bytes[5000] ^= 8;
        let file = std::fs::OpenOptions::new().write(true).open(&path).expect("file exists");
        std::os::unix::fs::FileExt::write_all_at(&file, &bytes[5000..5001], 5000).expect("written");
        let found = wal.reader().scrub(ScrubPosition::default(), 1 << 20);
        let found = found.and_then(|step| wal.reader().scrub(step.next.expect("segment is not complete"), 1 << 20));
        let Err(ScrubError::Damaged { damage, .. }) = found else { panic!("{sync:?}: {found:?}") };
        let mut repair = wal.repair_segment(damage.segment).expect("sealed");
        loop {
            match repair.step().expect("repairable") {
                RepairStep::More => {}
                RepairStep::Ready => break,
                RepairStep::Wants { first, last } => {
                    repair.fill(&frames[first as usize - 1..last as usize]).expect("matching entries");
                }
            }
        }
        wal.finish_segment_repair(repair).expect("repair is complete");
        assert_eq!(read_all(&wal.reader()), frames);
        assert_eq!(borrowed, frames[8]);
        assert!(wal.reader().stats().held_segments <= 1);
        wal.close().expect("no fault");
        let (wal, _) = Wal::open(RealDisk::open(dir.path()), options).expect("intact");
        assert_eq!(read_all(&wal.reader()), frames);
    }
}

#[test]
fn a_deleted_segment_is_damage_that_hides_no_other_and_is_rebuilt() {
    let (disk, mut wal, frames) = log();
    disk.rot(&segment(3), inside(&disk, 3), |byte| *byte ^= 1);
    graven_wal::Disk::remove(&disk, &segment(2)).expect("no fault");

    let (found, _) = round(&wal.reader(), 4096);
    assert_eq!(found.iter().map(|damage| damage.segment.0).collect::<Vec<_>>(), [2, 3]);
    for damage in found {
        let mut repair = wal.repair_segment(damage.segment).expect("sealed");
        loop {
            match repair.step().expect("repairable") {
                RepairStep::More => {}
                RepairStep::Ready => break,
                RepairStep::Wants { first, last } => {
                    repair.fill(&frames[first as usize - 1..last as usize]).expect("matching entries");
                }
            }
        }
        wal.finish_segment_repair(repair).expect("repair is complete");
    }

    assert_eq!(round(&wal.reader(), 4096).0, []);
    wal.close().expect("no fault");
    let (wal, _) = Wal::open(disk, options()).expect("intact");
    assert_eq!(read_all(&wal.reader()), frames);
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    #[test]
    fn every_flipped_byte_of_a_sealed_segment_is_found_by_a_scrub() {
        let (disk, wal, _) = log();
        let reader = wal.reader();
        let (found, bytes) = round(&reader, 1);
        assert_eq!(found, []);
        assert_eq!(round(&reader, u64::MAX), (Vec::new(), bytes), "the step size changes nothing");
        let name = segment(2);
        let content = disk.bytes_of(&name).expect("file exists");
        let written = inspect::scan(&disk).expect("valid log").segments[1].written;
        let places = (0..4096).step_by(7).chain((4096..written).step_by(11)).chain((16 << 10) - 128..16 << 10);
        let mut seen = 0;
        for at in places {
            // Padding, and the bytes between the copies of a hard state, are not checked.
            disk.rot(&name, at, |byte| *byte ^= 0x20);
            let (found, _) = round(&reader, 4096);
            let padding = content.get(at as usize).is_none_or(|byte| *byte == 0);
            assert!(found.len() == 1 || (found.is_empty() && padding), "byte {at}: {found:?}");
            for damage in &found {
                assert_eq!(damage.segment, SegmentId(2));
                assert!(damage.from < damage.to && damage.to > at / 64 * 64, "byte {at}: {damage}");
            }
            seen += found.len();
            disk.rot(&name, at, |byte| *byte ^= 0x20);
        }
        println!("{seen} found");
        assert!(seen > 1000);
    }
}
