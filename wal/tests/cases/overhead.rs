//! The size of a log's entries, as estimated from its index.

use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
use graven_wal::sim::SimDisk;
use graven_wal::{FreeSpace, HardState, Identity, Options, PrepareState, Wal};

const ENTRIES: u64 = 4000;

fn entry(term: u64, index: u64, previous: Chain) -> Frame {
    let spec = HeaderSpec { kind: Kind::Noop, term, index, base_offset: 0, count: 0, timestamp_ms: 0 };
    Frame::seal(spec, previous, Body::default(), 0)
}

/// Appends `count` entries after `last`, each with a sync point, and returns the new last one.
fn append_singly(wal: &mut Wal<SimDisk>, term: u64, mut last: Frame, count: u64) -> Frame {
    wal.set_hard_state(HardState { term, vote: Some(1) }).expect("room");
    for _ in 0..count {
        while wal.prepare(1 << 20).expect("a healthy disk") != PrepareState::Ready {}
        last = entry(term, last.header().index + 1, last.header().chain);
        wal.append(std::slice::from_ref(&last)).expect("room");
        wal.sync().expect("a healthy disk");
        wal.write_sync_point().expect("a healthy disk");
    }
    last
}

#[test]
fn sync_points_votes_and_superseded_entries_do_not_count_as_entries() {
    let disk = SimDisk::new(1);
    let options = Options { segment_bytes: 256 << 10, ..Options::default() };
    let first = entry(1, 1, Chain::START);
    let entry_bytes = FreeSpace::record_bytes(first.encoded_len());
    let identity = Identity { cluster: 7, node: 1, incarnation: 1 };
    Wal::create(disk.clone(), identity, options.clone(), std::slice::from_ref(&first)).expect("new");

    let (mut wal, _) = Wal::open(disk.clone(), options.clone()).expect("opens");
    let agreed = append_singly(&mut wal, 1, first, ENTRIES * 3 / 8);
    append_singly(&mut wal, 2, agreed.clone(), 300);
    append_singly(&mut wal, 3, agreed, ENTRIES * 5 / 8);
    wal.close().expect("a healthy disk");

    let (wal, _) = Wal::open(disk, options).expect("opens");
    let points = wal.reader().entry_waypoints(&wal.tail(), 3).expect("readable");
    let end = points[points.len() - 1];
    assert!(points.len() > 4, "{points:?}");
    for point in points {
        let exact = (end.index - point.index) * entry_bytes;
        let estimate = end.bytes - point.bytes;
        assert!(estimate <= exact && exact - estimate < 32 << 10, "{estimate} for {exact} bytes after {point:?}");
    }
}
