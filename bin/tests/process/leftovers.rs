//! When a node takes old segments for leftovers of a copy, on a simulated disk.
//! `tests/operations/copies.py` copies real nodes.

use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
use graven_node::internals::{check_may_cut, find_leftovers, open_without_leftovers};
use graven_snapshot::Checkpoint;
use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::SimDisk;
use graven_wal::{Disk, DiskFile, HardState, Identity, LogBase, OpenError, Options, Wal, WriteMode, inspect};

const CLUSTER: u128 = 7;
const VOTE: HardState = HardState { term: 3, vote: Some(2) };

fn options() -> Options {
    Options { segment_bytes: 64 << 10, ..Options::default() }
}

/// A directory after the second pass of a copy that deletes nothing.
struct Copied {
    disk: SimDisk,
    released: LogBase,
    last_index: u64,
}

impl Copied {
    /// The log grows by `between` entries of 10 kB after the first pass, and is released.
    fn after(between: u64) -> Copied {
        Copied::over(between, |_| {})
    }

    /// Like [`Copied::after`], but the target of the copy runs `go_on` between the passes.
    fn over(between: u64, go_on: impl FnOnce(&SimDisk)) -> Copied {
        let source = SimDisk::new(between);
        Wal::create(source.clone(), Identity { cluster: CLUSTER, node: 1, incarnation: 1 }, options(), &[])
            .expect("new");
        let (mut wal, _) = Wal::open(source.clone(), options()).expect("opens");
        wal.set_hard_state(VOTE).expect("written");
        append(&mut wal, 10);
        let disk = source.copy();
        go_on(&disk);

        let released = append(&mut wal, between);
        let last_index = append(&mut wal, 14).index;
        save(&source, released);
        graven_snapshot::note_released(&source, released.index, Some(released)).expect("noted");
        wal.release_from_now(released.index + 1);
        while wal.release_step().expect("released") {}
        wal.close().expect("closed");

        for name in source.names() {
            let _ = disk.remove(&name);
            let file = disk.create(&name, WriteMode::Buffered).expect("created");
            file.allocate(source.file_len(&name).expect("a file")).expect("allocated");
            file.write_at(0, &source.bytes_of(&name).expect("a file")).expect("written");
            file.sync_data().expect("synced");
        }
        disk.sync_dir().expect("synced");
        Copied { disk, released, last_index }
    }

    /// A directory that opens only because its leftovers are proven.
    fn with_gap() -> Copied {
        let copied = Copied::after(40);
        assert!(Wal::open(copied.disk.copy(), options()).is_err());
        open_without_leftovers(copied.disk.copy(), options()).expect("opens");
        copied
    }

    fn segments(&self) -> Vec<String> {
        segments_of(&self.disk)
    }

    fn assert_refused(&self) {
        let before = self.segments();
        let refusal = open_without_leftovers(self.disk.clone(), options()).map(drop).expect_err("nothing is proven");
        assert!(refusal.is_damage() || matches!(refusal, OpenError::Mixed { .. }), "{refusal}");
        assert_eq!(self.segments(), before);
    }
}

/// The segment files, also those in subdirectories.
fn segments_of(disk: &SimDisk) -> Vec<String> {
    disk.names().into_iter().filter(|name| name.ends_with(".seg")).collect()
}

fn append(wal: &mut Wal<SimDisk>, count: u64) -> LogBase {
    for _ in 0..count {
        wal.append_bytes(&[7; 10_000]).expect("appended");
    }
    wal.sync().expect("synced");
    wal.tail()
}

fn save(disk: &SimDisk, base: LogBase) {
    graven_snapshot::save(disk, &Checkpoint { cluster: CLUSTER, base, state: vec![1] }).expect("saved");
}

#[test]
fn a_copy_opens_with_its_live_entries_and_its_vote_wherever_the_power_fails() {
    for between in [1, 4, 8, 12, 40] {
        let copied = Copied::after(between);
        for changes in 0.. {
            let disk = copied.disk.copy();
            disk.power_off_after(changes);
            let has_opened = open_without_leftovers(disk.clone(), options()).is_ok();

            let (_, log) = open_without_leftovers(disk.crash(changes), options())
                .unwrap_or_else(|error| panic!("{between} entries, {changes} changes: {error}"));
            assert!(log.base.index <= copied.released.index);
            assert_eq!((log.last_index, log.hard_state), (copied.last_index, VOTE));
            if has_opened {
                break;
            }
        }
    }
}

#[test]
fn leftovers_are_moved_aside_and_not_deleted() {
    let copied = Copied::with_gap();
    let first = copied.segments().remove(0);
    let bytes = copied.disk.bytes_of(&first);

    open_without_leftovers(copied.disk.clone(), options()).expect("opens");
    assert_eq!(copied.disk.bytes_of(&first), None);
    assert_eq!(copied.disk.bytes_of(&format!("quarantine-1/{first}")), bytes);
}

#[test]
fn segments_stay_if_another_history_has_released_their_entries() {
    let copied = Copied::with_gap();
    let other = LogBase { chain: Chain(1), ..copied.released };
    graven_snapshot::note_released(&copied.disk, other.index, Some(other)).expect("noted");
    copied.assert_refused();
}

#[test]
fn segments_stay_if_they_are_later_than_the_rest() {
    for (term, timestamp_ms) in [(2, 0), (1, 1)] {
        let copied = Copied::over(40, |disk| {
            let (mut wal, _) = Wal::open(disk.clone(), options()).expect("opens");
            let LogBase { index, chain, next_offset: base_offset, .. } = wal.tail();
            let spec = HeaderSpec { kind: Kind::Noop, term, index: index + 1, base_offset, count: 0, timestamp_ms };
            let body = Body::from_chunks(Vec::new());
            let crc = body.crc();
            wal.append(&[Frame::seal(spec, chain, body, crc)]).expect("appended");
            wal.close().expect("closed");
        });
        copied.assert_refused();
    }
}

#[test]
fn segments_stay_beside_a_checkpoint_of_another_history() {
    for distance in [1, 100] {
        let copied = Copied::with_gap();
        save(&copied.disk, LogBase { index: copied.released.index + distance, ..copied.released });
        copied.assert_refused();
    }
}

#[test]
fn segments_stay_if_another_directorys_unfinished_deletion_names_them() {
    let copied = Copied::with_gap();
    let (wal, _) = open_without_leftovers(copied.disk.clone(), options()).expect("opens");
    let last = wal.reader().segment_of(copied.last_index).expect("a segment");
    wal.close().expect("closed");

    copied.disk.create(&format!("deleting-before-{last}"), WriteMode::Buffered).expect("created");
    copied.assert_refused();
}

#[test]
fn a_copy_that_lacks_the_file_released_is_not_cut() {
    for between in [8, 12, 40] {
        let copied = Copied::after(between);
        copied.disk.remove(graven_snapshot::RELEASED_FILE).expect("removed");
        assert!(matches!(check_may_cut(&copied.disk), Err(OpenError::Mixed { .. })), "{between} entries");
    }
}

#[test]
fn segments_stay_without_a_checkpoint_that_matches_the_rest() {
    let copied = Copied::with_gap();
    copied.disk.remove(&graven_snapshot::name_of(copied.released.index)).expect("removed");
    copied.assert_refused();

    save(&copied.disk, LogBase { chain: Chain(1), ..copied.released });
    copied.assert_refused();
}

#[test]
fn segments_stay_if_the_release_is_that_of_an_unfinished_installation() {
    let copied = Copied::with_gap();
    graven_snapshot::note_released(&copied.disk, copied.last_index + 100, None).expect("noted");
    copied.assert_refused();
}

#[test]
fn segments_stay_if_a_live_one_is_missing() {
    for distance in [0, 1] {
        let copied = Copied::with_gap();
        let (wal, _) = open_without_leftovers(copied.disk.copy(), options()).expect("opens");
        let first_live = wal.reader().segment_of(copied.released.index + 1).expect("a segment");

        copied.disk.remove(&format!("{:016x}.seg", first_live.0 + distance)).expect("removed");
        copied.assert_refused();
    }
}

#[test]
fn a_salvage_beside_leftovers_keeps_the_entries_before_the_damage() {
    for between in [1, 4, 8, 12, 40] {
        let copied = Copied::after(between);
        let disk = &copied.disk;
        let mut entries = inspect::entries(disk).expect("listed").flatten();
        let last = entries.find(|entry| entry.header.index == copied.last_index).expect("the last entry");
        let file = disk.open(&format!("{}.seg", last.segment), Some(WriteMode::Buffered)).expect("opens");
        file.write_at(last.at + 1000, b"rot").and_then(|()| file.sync_data()).expect("written");
        copied.assert_refused();

        let leftovers = find_leftovers(disk).expect("readable");
        check_may_cut(&leftovers.hide(disk.clone())).expect("the damage is the log's own");
        salvage(&leftovers.hide(disk.clone()), Consent::AcceptDataLoss).expect("salvaged");

        let (_, log) = open_without_leftovers(disk.clone(), options()).expect("opens");
        assert!(log.base.index <= copied.released.index);
        assert_eq!((log.last_index, log.hard_state), (copied.last_index - 1, VOTE), "{between} entries");
    }
}
