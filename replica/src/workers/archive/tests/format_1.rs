//! Reading and converting archive files of format 1. Format: `snapshot/FORMAT.md`.

use graven_protocol::stream_retention::Keep;
use graven_raft::Index;
use graven_wal::Disk as _;

use super::*;
use crate::features::archive::table::{ArchiveCommand, ArchiveFile, Step};
use crate::workers::archive::file::store;

/// Encodes a file of format 1 with `frames`.
fn encode(frames: &[Frame]) -> Vec<u8> {
    let mut bytes = [*b"GRVNARCH", 1_u64.to_le_bytes()].concat();
    let mut points = Vec::new();
    let mut next_point = 0;
    for frame in frames {
        let header = frame.header();
        if bytes.len() >= next_point {
            points.push([header.base_offset, header.timestamp_ms, bytes.len() as u64].map(u64::to_le_bytes).concat());
            next_point = bytes.len() + (8 << 10);
        }
        bytes.extend(header.encode());
        bytes.extend(frame.body().concat());
    }

    let mut index = points.concat();
    index.extend((points.len() as u32).to_le_bytes());
    index.extend(crc32fast::hash(&index).to_le_bytes());
    [bytes, index].concat()
}

impl Fixture {
    /// A node whose streams `a` and `b` have the given numbers of large records, all in the log.
    fn with_records(in_a: u64, in_b: u64) -> Fixture {
        let mut fixture = Fixture::new();
        for (name, count) in [("a", in_a), ("b", in_b)] {
            fixture.create_keeping(name, Keep::Forever);
            fixture.append_noise(name, count);
        }
        fixture
    }

    /// Archives the whole log in one file of format 1. Returns the file and its frames.
    fn archive_in_format_1(&mut self) -> (ArchiveFile, Vec<Frame>) {
        let last_index = self.node.wal.tail().index;
        let entries = (1..=last_index).map(|index| self.reader.log().frame(index).expect("in the log"));
        let frames = Vec::from_iter(entries.filter(|entry| entry.header().count > 0));
        let last = frames.last().expect("a record");

        let bytes = encode(&frames);
        let chunks = ArchiveFile::chunks(bytes.len() as u64);
        let file = ArchiveFile {
            id: FileId { serial: 1, crc: crc32fast::hash(&bytes) },
            first_offset: 0,
            next_offset: last.next_offset(),
            last_ms: last.header().timestamp_ms,
            bytes: bytes.len() as u64,
            checksums: chunks.map(|chunk| crc32fast::hash(&bytes[chunk.start as usize..chunk.end as usize])).collect(),
            packed: None,
        };
        store(&self.disk, file.id, &bytes, &mut Alone).expect("no fault");

        let replaces = LogOffset::ZERO..file.next_offset();
        let step = Step { serial: 1, replaces, as_of: Index(last_index), file: Some(file.clone()), packed: None };
        let mut offer = ArchiveCommand::Offer(step).encode();
        // The marker for a file whose records all belong to streams.
        offer.push(1);
        self.log_command(offer);
        self.rounds();
        assert_eq!(self.files(), std::slice::from_ref(&file));
        (file, frames)
    }

    fn files(&self) -> &[ArchiveFile] {
        &self.node.replica.archive().files
    }

    /// The offset and payload of each record of a stream.
    fn payloads(&self, name: &str) -> Vec<(u64, Vec<u8>)> {
        let frames = self.try_read(name).expect("readable");
        let records = frames.iter().flat_map(Frame::records).flatten();
        records.map(|(offset, record)| (offset, record.payload().to_vec())).collect()
    }

    /// Runs a round of the archiver, and returns its problem.
    fn problem_of_round(&mut self) -> Option<String> {
        let task = self.node.replica.archive_task(Some(LogOffset::MAX));
        let round = self.keeper.round(&task, &mut Alone);
        self.node.replica.archive_kept(self.node.now, round.report);
        self.node.settle();
        round.problem
    }
}

#[test]
fn records_are_found_by_stream_offset_and_time_after_their_segments_are_deleted() {
    let mut fixture = Fixture::with_records(20, 60);
    let before = ["a", "b"].map(|name| fixture.payloads(name));
    let (file, frames) = fixture.archive_in_format_1();
    assert!(fixture.reader.log().base().next_offset > 20, "the stream `a` is only in the archive");

    assert_eq!(["a", "b"].map(|name| fixture.payloads(name)), before);
    for frame in &frames {
        let offset = LogOffset(frame.header().base_offset);
        assert_eq!(fixture.reader.frame_at(offset).expect("readable").as_ref(), Some(frame));
        let by_time = fixture.reader.offset_of_time(frame.header().timestamp_ms, Index::MAX);
        assert_eq!(by_time.expect("readable"), Some(offset));
    }

    let bytes = assemble(&fixture.disk, &file, |_, _| None).expect("intact");
    assert_eq!(frames_at(&file, bytes, &[LogOffset(79)]), [(LogOffset(79), frames[79].clone())]);
}

#[test]
fn a_file_is_converted_for_a_bucket_a_schedule_or_a_demand() {
    for timing in [
        Timing { converts: true, ..Timing::default() },
        Timing { after_ms: Some(1 << 40), ..Timing::default() },
        Timing { demand: Some(Demand::default()), ..Timing::default() },
    ] {
        let mut fixture = Fixture::with_records(20, 60);
        let before = ["a", "b"].map(|name| fixture.payloads(name));
        let (old, _) = fixture.archive_in_format_1();

        fixture.timing = timing;
        fixture.rounds();
        assert!(matches!(fixture.files(), [file] if file.packed.is_some()), "{timing:?}");
        assert_eq!(["a", "b"].map(|name| fixture.payloads(name)), before);
        assert_eq!(fixture.disk.bytes_of(&old.id.name()), None);
    }
}

#[test]
fn a_file_is_rewritten_once_half_of_it_is_dead() {
    for (dropped, kept, is_rewritten) in [("a", "b", false), ("b", "a", true)] {
        let mut fixture = Fixture::with_records(20, 60);
        let before = fixture.payloads(kept);
        let (old, _) = fixture.archive_in_format_1();

        fixture.drop_stream(dropped);
        fixture.rounds();
        let [file] = fixture.files() else { panic!("{:?}", fixture.files()) };
        assert_eq!((file.packed.is_some(), file.bytes < old.bytes / 3), (is_rewritten, is_rewritten));
        assert_eq!(fixture.payloads(kept), before);
    }
}

#[test]
fn compaction_converts_a_file_and_removes_its_replaced_records() {
    let mut fixture = Fixture::new();
    fixture.create("a", &[]);
    fixture.append("a=1 b=1 a=2");
    fixture.archive_in_format_1();

    assert!(fixture.submit(TopicCommand::Compact(1, true)));
    fixture.append("a=3");
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [1, 3]);
}

#[test]
fn a_damaged_file_is_not_converted() {
    let mut fixture = Fixture::with_records(2, 2);
    let (file, _) = fixture.archive_in_format_1();
    fixture.disk.rot(&file.id.name(), file.bytes / 3, |byte| *byte ^= 1);

    fixture.timing.converts = true;
    fixture.round();
    assert!(fixture.problem_of_round().is_some_and(|problem| problem.contains(&file.id.name())));
    assert_eq!(fixture.files(), [file]);
}

#[test]
fn a_lost_file_is_forgotten_once_no_stream_needs_it() {
    let mut fixture = Fixture::with_records(80, 0);
    let (file, _) = fixture.archive_in_format_1();
    fixture.disk.remove_unfinished(&file.id.name()).expect("no fault");
    fixture.keeper.find_deleted().expect("no fault");
    assert!(fixture.problem_of_round().is_some_and(|problem| problem.contains("the stream \"a\" needs")));
    assert_eq!(fixture.files(), [file]);

    fixture.drop_stream("a");
    fixture.problem_of_round();
    assert_eq!(fixture.files(), []);
}

#[test]
fn any_damaged_byte_is_an_error_and_never_a_gap() {
    let mut fixture = Fixture::new();
    fixture.create("a", &[]);
    fixture.append("one two");
    fixture.append("three");
    let (file, frames) = fixture.archive_in_format_1();

    for position in 0..file.bytes {
        fixture.disk.rot(&file.id.name(), position, |byte| *byte ^= 1);
        let reader = fixture.node.replica.record_reader(fixture.node.wal.reader(), fixture.disk.clone());
        assert!(assemble(&fixture.disk, &file, |_, _| None).is_err(), "byte {position}");
        for frame in &frames {
            if let Ok(found) = reader.archived_frame_at(LogOffset(frame.header().base_offset)) {
                assert_eq!(found.as_ref(), Some(frame), "byte {position}");
            }
        }
        fixture.disk.rot(&file.id.name(), position, |byte| *byte ^= 1);
    }
}
