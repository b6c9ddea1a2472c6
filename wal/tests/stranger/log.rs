//! Random calls of `Wal` and its readers, compared with a model.

use std::collections::BTreeMap;

use bytes::Bytes;
use graven_frame::MAX_INDEX;
use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::SimDisk;
use graven_wal::{
    AppendError, Disk, DiskFile, HardState, LogBase, LogReader, Options, ReadError, RealDisk, ScrubPosition, SegmentId,
    SyncMethod, Wal, WriteMode, inspect,
};

use crate::common::{IDENTITY, Random, base, first, options, read_all, records};
use crate::for_seeds;
use crate::hooked_disk::Hooked;

#[test]
fn any_calls_keep_the_guarantees_on_the_simulated_disk() {
    for_seeds(200, |seed| play(SimDisk::new(seed), seed));
}

#[test]
fn any_calls_keep_the_guarantees_on_the_real_disk() {
    for_seeds(24, |seed| {
        let dir = tempfile::tempdir().expect("a directory");
        play(RealDisk::open(dir.path()), seed);
    });
}

#[test]
fn a_full_log_takes_entries_again_once_all_are_released() {
    for_seeds(40, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let options = draw_options(&mut random);
        Wal::create(disk.clone(), IDENTITY, options.clone(), &[]).expect("creates");
        let (mut wal, _) = Wal::open(disk.clone(), options).expect("opens");
        disk.full(Some(disk.used_bytes() + wal.segment_bytes() * (1 + random.below(3))));

        for _ in 0..200 {
            let payload = vec![1; random.below(3000) as usize];
            if let Err(error) = wal.append_bytes(&payload) {
                assert!(matches!(error, AppendError::DiskFull { .. }), "{error}");
                wal.release_before(wal.last_index() + 1).expect("releases");
                wal.append_bytes(&payload).expect("room after a release");
            }
        }
    });
}

#[test]
fn an_overwritten_entry_is_never_read_although_segments_could_not_be_opened() {
    for_seeds(100, |seed| {
        let mut random = Random(seed);
        let disk = Hooked::new(SimDisk::new(seed), |_| {});
        let mut expected = vec![first()];
        Wal::create(disk.clone(), IDENTITY, options(), &expected).expect("creates");
        let (mut wal, _) = Wal::open(disk.clone(), options()).expect("opens");

        for term in 2..80 {
            let overwritten = random.pick(&[0, 0, 0, 1, 2]).min(expected.len() - 1);
            let kept = expected.len() - overwritten;
            let entry = records(&base(&expected[kept - 1]), term, random.below(3000) as usize);

            disk.refuse_readers(random.below(2) == 0);
            match wal.append(std::slice::from_ref(&entry)) {
                Ok(()) => {
                    expected.truncate(kept);
                    expected.push(entry);
                }
                Err(error) => assert!(matches!(error, AppendError::Unreadable { .. }), "{error}"),
            }
            disk.refuse_readers(false);

            let reader = wal.reader();
            for header in expected.iter().map(|entry| entry.header()) {
                assert_eq!(&reader.header(header.index).expect("readable"), header);
                if header.count > 0 {
                    assert_eq!(reader.index_of_offset(header.base_offset), Ok(Some(header.index)));
                    assert_eq!(reader.index_of_time(header.timestamp_ms), Ok(Some(header.index)));
                }
            }
            assert_eq!(read_all(&reader).len(), expected.len());
        }
    });
}

fn play<D: Disk>(disk: D, seed: u64) {
    let mut random = Random(seed);
    Wal::create(disk.clone(), IDENTITY, draw_options(&mut random), &[]).expect("creates");
    let mut program = Program {
        disk,
        random,
        entries: BTreeMap::new(),
        last_index: 0,
        hard_state: HardState::default(),
        kept: Vec::new(),
        old_readers: Vec::new(),
    };

    for _ in 0..6 {
        let mut wal = program.open();
        for _ in 0..40 {
            program.call(&mut wal);
            program.check(&wal);
        }
        program.end(wal);
    }

    let mut wal = program.open();
    program.disk.remove(&file_name(wal.active_segment())).expect("deletes");
    let acknowledged = wal.append_bytes(b"lost").and_then(|_| wal.sync());
    assert!(acknowledged.is_err(), "an entry in a deleted file was synced");
}

fn draw_options(random: &mut Random) -> Options {
    Options {
        segment_bytes: random.pick(&[0, 16 << 10, 16 << 10, 16 << 10, 20_001]),
        sync: random.pick(&[SyncMethod::Fdatasync, SyncMethod::Fdatasync, SyncMethod::Dsync]),
        prepared_segments: random.pick(&[0, 2, 7]),
        recycled_segments: random.pick(&[0, 4, usize::MAX]),
        held_limit_bytes: random.pick(&[0, u64::MAX]),
        ..Options::default()
    }
}

fn file_name(segment: SegmentId) -> String {
    format!("{segment}.seg")
}

/// A program that uses a log, and what it expects of that log.
struct Program<D> {
    disk: D,
    random: Random,
    /// The entries that the program has not released.
    entries: BTreeMap<u64, Vec<u8>>,
    last_index: u64,
    hard_state: HardState,
    kept: Vec<Kept>,
    /// Readers of logs that have been closed.
    old_readers: Vec<LogReader>,
}

/// Bytes from the log, and a copy made when they were read.
struct Kept {
    bytes: Bytes,
    copy: Vec<u8>,
}

impl<D: Disk> Program<D> {
    fn open(&mut self) -> Wal<D> {
        let absurd = match self.random.below(12) {
            0 => Some(Options { segment_bytes: u64::MAX, ..Options::default() }),
            1 => Some(Options { prepared_segments: usize::MAX, ..Options::default() }),
            _ => None,
        };
        if let Some(options) = absurd {
            Wal::open(self.disk.clone(), options).expect_err("options that no disk can hold");
        }

        let (wal, _) = Wal::open(self.disk.clone(), draw_options(&mut self.random)).expect("opens");
        self.check(&wal);
        for (index, payload) in &self.entries {
            assert!(wal.reader().bytes(*index).expect("reads") == *payload, "entry {index} differs");
        }
        wal
    }

    fn check(&self, wal: &Wal<D>) {
        assert_eq!(wal.last_index(), self.last_index);
        assert_eq!(wal.hard_state(), self.hard_state);
        if let Some(needed) = self.entries.keys().next() {
            assert!(wal.reader().first_index() <= *needed, "an entry that was never released is deleted");
        }
        assert!(self.kept.iter().all(|kept| kept.bytes == kept.copy), "kept bytes have changed");
    }

    fn call(&mut self, wal: &mut Wal<D>) {
        let number = self.random.around(wal.reader().first_index(), self.last_index);
        match self.random.below(32) {
            0..=11 => self.append(wal),
            12..=15 => self.read(&wal.reader(), number),
            16 | 17 => self.supersede(wal, number),
            18 | 19 => {
                wal.release_before(number).expect("releases");
                self.entries.retain(|index, _| *index >= number);
            }
            20 => {
                wal.release_from_now(number);
                self.entries.retain(|index, _| *index >= number);
            }
            21 | 22 => {
                if let Some(file) = wal.release_step_open().expect("releases") {
                    // The file may now be truncated. Overwriting it shows a fault without SIGBUS.
                    file.write_at(0, &vec![0; file.len().expect("a length") as usize]).expect("writes");
                }
            }
            23 => self.reset(wal, number),
            24 => wal.note_commit(number),
            25 => {
                let hard_state = HardState { term: number, vote: self.random.pick(&[None, Some(0), Some(u64::MAX)]) };
                if wal.set_hard_state(hard_state).is_ok() {
                    self.hard_state = hard_state;
                }
            }
            26 => wal.sync().and_then(|()| wal.write_sync_point()).expect("syncs"),
            27 => {
                wal.prepare(number).expect("prepares");
                wal.prepare_reset().expect("has room");
                wal.measure_free_bytes().expect("measures");
                wal.check_in_place().expect("is in place");
            }
            28 => self.search(&wal.reader(), number),
            29 => self.map_unwritten_space(wal),
            _ => self.use_old_reader(),
        }
    }

    fn append(&mut self, wal: &mut Wal<D>) {
        let payload = self.random.payload();
        let has_numbers = self.last_index < MAX_INDEX && wal.tail().next_offset < MAX_INDEX;
        match wal.append_bytes(&payload) {
            Ok(index) => {
                self.last_index += 1;
                self.entries.insert(index, payload);
            }
            Err(error) => assert!(!has_numbers, "{error}"),
        }
    }

    fn supersede(&mut self, wal: &mut Wal<D>, index: u64) {
        if index > self.last_index {
            return;
        }
        let Ok(before) = wal.reader().header(index.saturating_sub(1)) else { return };
        let frame = records(&LogBase::after(&before), wal.tail().term + 1, 500);

        match wal.append(std::slice::from_ref(&frame)) {
            Ok(()) => {
                let (_, record) = frame.records().next().expect("a record").expect("intact");
                self.end_at(index);
                self.entries.insert(index, record.payload().to_vec());
            }
            Err(error) => assert!(matches!(error, AppendError::Settled { .. }), "{error}"),
        }
    }

    fn reset(&mut self, wal: &mut Wal<D>, index: u64) {
        let next_offset = self.random.around(0, 1000);
        match wal.reset(LogBase { index, next_offset, ..wal.tail() }) {
            Ok(()) => {
                self.entries.clear();
                self.last_index = index;
            }
            Err(error) => assert!(index.max(next_offset) > MAX_INDEX, "{error}"),
        }
    }

    fn read(&mut self, reader: &LogReader, index: u64) {
        match (reader.bytes(index), self.entries.get(&index)) {
            (Ok(bytes), expected) => {
                assert!(expected.is_none_or(|expected| bytes == *expected), "entry {index} differs");
                self.keep(bytes);
            }
            (Err(ReadError::Trimmed { .. } | ReadError::NotYet { .. }), None) => {}
            (Err(error), _) => panic!("entry {index}: {error}"),
        }
    }

    /// Calls the reader's other methods. None may panic, or find damage in an intact log.
    fn search(&mut self, reader: &LogReader, number: u64) {
        let other = self.random.around(reader.first_index(), reader.last_index());
        reader.populate(number, other);
        for frame in reader.frames_in_memory(number, other, other as usize) {
            self.keep(frame.body().concat());
        }

        let errors = [
            reader.frames(number, other, usize::MAX).err(),
            reader.index_of_offset(number).err(),
            reader.index_of_time(number).err(),
            reader.frame_at_byte(number).err(),
            reader.waypoints(&LogBase { index: number, ..LogBase::default() }).err(),
        ];
        assert!(!errors.iter().any(|error| matches!(error, Some(ReadError::Damaged(_)))), "{errors:?}");
        reader.scrub(ScrubPosition::after(SegmentId(number)), other).expect("no damage");
        reader.scrub(ScrubPosition::default(), other).expect("no damage");
    }

    /// Keeps bytes of the active segment that later appends overwrite.
    fn map_unwritten_space(&mut self, wal: &Wal<D>) {
        let file = self.disk.open(&file_name(wal.active_segment()), None).expect("opens");
        let len = file.len().expect("a length");
        self.keep(file.map(len).expect("maps").slice(0, len, len));
    }

    fn use_old_reader(&mut self) {
        if self.old_readers.is_empty() {
            return;
        }
        let reader = &self.old_readers[self.random.below(self.old_readers.len() as u64) as usize];
        if let Ok(bytes) = reader.bytes(self.random.around(reader.first_index(), reader.last_index())) {
            self.keep(bytes);
        }
    }

    fn keep(&mut self, bytes: Bytes) {
        self.kept.push(Kept { copy: bytes.to_vec(), bytes });
    }

    fn end_at(&mut self, last_index: u64) {
        self.last_index = last_index;
        self.entries.retain(|index, _| *index <= last_index);
    }

    /// Stops using the log, in one of the ways that programs do.
    fn end(&mut self, wal: Wal<D>) {
        match self.random.below(4) {
            0 => self.old_readers.push(wal.reader()),
            1 => {
                self.old_readers.clear();
                self.kept.clear();
            }
            _ => {}
        }

        match self.random.below(3) {
            0 => wal.close().expect("closes"),
            1 => drop(wal),
            _ => self.damage_the_end(wal),
        }
        assert_eq!(inspect::verify(&self.disk).expect("verifies").damage, []);
    }

    /// Appends two entries, keeps the second and damages the first, so that a recovery or a salvage
    /// must cut bytes that are borrowed.
    fn damage_the_end(&mut self, mut wal: Wal<D>) {
        if self.last_index.max(wal.tail().next_offset) > MAX_INDEX - 2 {
            return;
        }
        wal.append_bytes(b"damaged").expect("appends");
        let second = wal.append_bytes(b"borrowed").expect("appends");
        self.keep(wal.reader().bytes(second).expect("reads"));
        drop(wal);

        let written: Vec<_> = inspect::entries(&self.disk).expect("lists").flatten().collect();
        let first = written[written.len() - 2];
        let file = self.disk.open(&file_name(first.segment), Some(WriteMode::Buffered)).expect("opens");
        file.write_at(first.at + 100, b"rot").expect("writes");
        salvage(&self.disk, Consent::AcceptDataLoss).expect("salvages");
    }
}
