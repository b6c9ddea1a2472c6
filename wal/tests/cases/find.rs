//! Lookups by index, offset and time return the same entry as reading the whole log.

use std::fmt::Debug;

use crate::common::{IDENTITY, Random, base, control, first, read_all, records};
use graven_frame::{Frame, Kind};
use graven_wal::inspect::SegmentInfo;
use graven_wal::sim::SimDisk;
use graven_wal::{HardState, Options, ReadError, Wal};

/// Entries of all sizes, some superseded several times, with hard states between them, in several
/// segments.
fn tangled(seed: u64) -> (SimDisk, Wal<SimDisk>, Vec<Frame>) {
    let mut random = Random(seed);
    let disk = SimDisk::new(seed);
    Wal::create(disk.clone(), IDENTITY, large(), &[first()]).expect("empty");
    let (mut wal, _) = Wal::open(disk.clone(), large()).expect("just created");
    let mut all = vec![first()];
    let mut term = 1;
    for _ in 0..3000 {
        if random.below(60) == 0 {
            term += 1;
            wal.set_hard_state(HardState { term, vote: None }).expect("free space");
            let back = random.below(40).min(all.len() as u64 - 1) as usize;
            all.truncate(all.len() - back);
        }
        let before = base(all.last().expect("not empty"));
        let frame = match random.below(12) {
            0 => control(&before, term, Kind::Noop, b"control entries have no offset"),
            1 => records(&before, term, random.below(9000) as usize),
            2 if random.below(20) == 0 => records(&before, term, 200_000),
            _ => records(&before, term, random.below(200) as usize),
        };
        wal.append(std::slice::from_ref(&frame)).expect("free space");
        all.push(frame);
    }
    wal.sync().expect("no fault");
    (disk, wal, all)
}

/// A segment size with several index points per segment.
fn large() -> Options {
    Options { segment_bytes: 600 << 10, ..Options::default() }
}

/// The entries of an open log, and those after it is opened again. Then all points but the last
/// segment's are in footers.
#[test]
fn every_entry_offset_and_time_is_found_in_a_tangled_log() {
    for seed in 0..6 {
        let (disk, wal, all) = tangled(seed);
        find_all(&wal, &all, seed);
        assert!(wal.stats().rotations > 1, "seed {seed}: {:?}", wal.stats());
        wal.close().expect("no fault");
        let (mut wal, _) = Wal::open(disk, large()).expect("closed");
        find_all(&wal, &all, seed);
        // An entry that supersedes others in a sealed segment makes that segment's footer outdated.
        let keep = all.len() * 2 / 3;
        let mut all = all[..keep].to_vec();
        all.push(records(&base(&all[keep - 1]), wal.tail().term + 1, 700));
        wal.append(&all[keep..]).expect("replaces an uncommitted entry");
        find_all(&wal, &all, seed);
    }
}

fn find_all(wal: &Wal<SimDisk>, all: &[Frame], seed: u64) {
    let reader = wal.reader();
    assert_eq!(read_all(&reader), all, "seed {seed}");
    for frame in all {
        let header = frame.header();
        let found = reader.header(header.index).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(found, *header, "seed {seed}");
        let time = reader.index_of_time(header.timestamp_ms).expect("intact");
        assert_eq!(time, Some(header.index), "seed {seed}: times differ by one");
        if header.kind == Kind::Records {
            let at = reader.index_of_offset(header.base_offset).expect("intact");
            assert_eq!(at, Some(header.index), "seed {seed} offset {}", header.base_offset);
        }
    }
    let tail = wal.tail();
    assert_eq!(reader.index_of_offset(tail.next_offset), Ok(None));
    assert_eq!(reader.index_of_time(tail.timestamp_ms + 1), Ok(None));
}

/// A footer is verified when the log is opened, and read again at each lookup. Later damage is
/// reported, and no other entry is returned instead.
#[test]
fn footer_damaged_while_the_log_is_open_is_reported() {
    let (disk, wal, all) = tangled(3);
    wal.close().expect("no fault");
    let segments = graven_wal::inspect::verify(&disk).expect("closed").segments;
    // A segment without superseded entries.
    let whole = |pair: &&[SegmentInfo]| pair[0].entries.is_some_and(|(_, last)| last == pair[1].opened_at.index);
    let sealed = &segments.windows(2).find(whole).expect("not empty")[0];
    let name = format!("{}.seg", sealed.id);
    let (_, last) = sealed.entries.expect("not empty");
    let (wal, _) = Wal::open(disk.clone(), large()).expect("closed");
    let reader = wal.reader();
    // The points are at the end of the footer, which is the last record of the segment.
    let mut named = 0;
    for back in 1..=128 {
        for flip in [1, 0x80] {
            let at = sealed.written - back;
            disk.rot(&name, at, |byte| *byte ^= flip);
            for frame in all.iter().filter(|frame| frame.header().index <= last) {
                match reader.header(frame.header().index) {
                    Ok(found) => assert_eq!(found, *frame.header()),
                    Err(ReadError::Damaged(damage)) => {
                        assert_eq!(damage.segment, sealed.id, "{damage}");
                        named += 1;
                    }
                    Err(error) => panic!("byte {at}: {error}"),
                }
            }
            disk.rot(&name, at, |byte| *byte ^= flip);
        }
    }
    println!("{named} look-ups named it");
    assert!(named > 100);
}

/// Each number of a footer's index steers some kind of lookup. After a flip of a random bit, a
/// lookup of any kind returns the right entry or reports the damage.
#[test]
fn no_flipped_bit_in_a_footer_leads_a_lookup_to_another_entry() {
    for seed in 0..2 {
        let (disk, wal, all) = tangled(seed);
        wal.close().expect("no fault");
        let mut sealed = graven_wal::inspect::verify(&disk).expect("closed").segments;
        sealed.retain(|segment| segment.entries.is_some());
        sealed.pop();

        let (wal, _) = Wal::open(disk.clone(), large()).expect("closed");
        let reader = wal.reader();
        let mut random = Random(seed);

        for _ in 0..40 {
            let segment = &sealed[random.below(sealed.len() as u64) as usize];
            let name = format!("{}.seg", segment.id);
            // The low bytes of the numbers, whose flips leave plausible values.
            let at = segment.written - 8 * (1 + random.below(32)) + random.below(2);
            let flip = 1_u8 << random.below(8);
            let context = format!("seed {seed}, {name}, byte {at}, flip {flip}");

            disk.rot(&name, at, |byte| *byte ^= flip);
            let (first, last) = segment.entries.expect("not empty");
            for header in all.iter().map(Frame::header).filter(|header| (first..=last).contains(&header.index)) {
                assert_right_or_damaged(reader.header(header.index), *header, &context);
                assert_right_or_damaged(reader.index_of_time(header.timestamp_ms), Some(header.index), &context);
                if header.kind == Kind::Records {
                    assert_right_or_damaged(reader.index_of_offset(header.base_offset), Some(header.index), &context);
                }
            }
            disk.rot(&name, at, |byte| *byte ^= flip);
        }
    }
}

#[track_caller]
fn assert_right_or_damaged<T: PartialEq + Debug>(found: Result<T, ReadError>, expected: T, context: &str) {
    if !matches!(found, Err(ReadError::Damaged(_))) {
        assert_eq!(found, Ok(expected), "{context}");
    }
}
