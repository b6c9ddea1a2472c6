//! Random calls of `Journal`, compared with a model.

use std::ops::Range;

use graven_frame::MAX_INDEX;
use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::SimDisk;
use graven_wal::{Bytes, Disk, Items, Journal, JournalError, Options, RealDisk, inspect};

use crate::common::{Random, options};
use crate::for_seeds;

#[test]
fn any_calls_match_the_model_on_the_simulated_disk() {
    for_seeds(60, |seed| play(&SimDisk::new(seed), seed));
}

#[test]
fn any_calls_match_the_model_on_the_real_disk() {
    for_seeds(8, |seed| {
        let dir = tempfile::tempdir().expect("a directory");
        play(&RealDisk::open(dir.path()), seed);
    });
}

#[test]
fn a_full_disk_refuses_only_appends_and_a_trim_makes_room() {
    for_seeds(40, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let mut journal =
            Journal::open_on(disk.clone(), "journal", Options { prepared_segments: 1, ..options() }).expect("opens");
        disk.full(Some(disk.used_bytes() + random.below(4 * options().segment_bytes)));

        let mut model = Model::default();
        let mut refusals = 0;
        while refusals < 20 {
            let call = Call::draw(&mut random, &model);
            let Some(after) = model.after(&call) else { continue };
            match call.make(&journal) {
                Ok(()) => model = after,
                Err(JournalError::DiskFull { .. }) if matches!(call, Call::Append(_) | Call::Submit(_)) => {
                    refusals += 1
                }
                Err(error) => panic!("{error}"),
            }

            if random.below(20) == 0 {
                journal.close().expect("closes");
                journal = open(&disk);
            }
            assert_eq!(Model::of(&journal), model);
        }

        if model.range().end < MAX_INDEX - 10 {
            for _ in 0..10 {
                journal.trim_before(journal.range().end).expect("trims");
                journal.append([7; 5000]).expect("room after a trim");
            }
        }
    });
}

#[test]
fn trims_free_segments_although_every_append_is_partly_truncated() {
    for_seeds(8, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let journal = open(&disk);
        let batch = vec![vec![7; 500 + random.below(1000) as usize]; 3 + random.below(10) as usize];

        for _ in 0..200 {
            let first = journal.append_batch(&batch).expect("appends").start;
            journal.truncate_from(first + 1).expect("truncates");
            journal.trim_before(first).expect("trims");
        }
        let expected = Model::of(&journal);
        journal.close().expect("closes");

        assert!(journal.stats().segments <= 8, "{:?}", journal.stats());
        assert_eq!(Model::of(&open(&disk)), expected);
    });
}

#[test]
fn a_salvage_keeps_the_items_that_it_names_and_brings_none_back() {
    for_seeds(100, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let journal = open(&disk);
        for _ in 0..15 {
            let _ = Call::draw(&mut random, &Model::of(&journal)).make(&journal);
        }
        let before = Model::of(&journal);
        drop(journal);

        let entries: Vec<_> =
            inspect::entries(&disk).expect("lists").flatten().filter(|entry| entry.header.count > 0).collect();
        let Some(damaged) = entries.get(random.below(entries.len() as u64 + 1) as usize) else { return };
        disk.rot(&format!("{}.seg", damaged.segment), damaged.at + 170, |byte| *byte ^= 1);
        let announced = salvage(&disk, Consent::DryRun).expect("plans").reason.expect("damage");
        salvage(&disk, Consent::AcceptDataLoss).expect("salvages");

        let after = Model::of(&open(&disk));
        assert!(announced.contains(&format!("({:?})", after.range())), "{announced}, but {after:?}");
        let expected = before.after(&Call::Truncate(after.range().end)).expect("no new items");

        // Damage that begins among the trimmed items may cost the first kept ones instead.
        let begins_among_trimmed = damaged.header.base_offset < before.front;
        let front = if begins_among_trimmed { after.front.min(damaged.header.next_offset()) } else { before.front };
        assert_eq!(expected.after(&Call::Trim(front)), Some(after));
    });
}

fn play<D: Disk>(disk: &D, seed: u64) {
    let mut random = Random(seed);
    let mut model = Model::default();
    let mut kept = Vec::new();

    for _ in 0..4 {
        let segment_bytes = random.pick(&[16 << 10, 16 << 10, 512 << 10]);
        let journal = Journal::open_on(disk.clone(), "journal", Options { segment_bytes, ..options() }).expect("opens");
        assert_eq!(Model::of(&journal), model);

        let mut readers = Vec::new();
        for _ in 0..40 {
            let call = Call::draw(&mut random, &model);
            let expected = model.after(&call);
            let result = call.make(&journal);
            assert_eq!(result.is_ok(), expected.is_some(), "{result:?} for {model:?}");
            model = expected.unwrap_or(model);
            assert_eq!(journal.range(), model.range());

            let number = random.around(model.front, model.range().end);
            assert!(journal.get(number).ok().as_ref() == model.get(number), "item {number} differs");
            let items = journal.iter(number).borrowed();
            readers.push(SlowReader { items, next: number, remaining: model.range(), at_start: model.clone() });
            readers.retain_mut(|reader| reader.step(&model, &mut kept));
        }

        drop(journal);
        assert_eq!(inspect::verify(disk).expect("verifies").damage, []);
        assert!(kept.iter().all(|(borrowed, original)| borrowed == original), "kept bytes have changed");
    }
}

pub(crate) fn open<D: Disk>(disk: &D) -> Journal<D> {
    Journal::open_on(disk.clone(), "journal", options()).expect("opens")
}

/// An iterator that takes one item after each call.
struct SlowReader {
    items: Items,
    next: u64,
    at_start: Model,
    /// The items of `at_start` that were never removed.
    remaining: Range<u64>,
}

impl SlowReader {
    /// Returns whether the iterator goes on.
    fn step(&mut self, now: &Model, kept: &mut Vec<(Bytes, Bytes)>) -> bool {
        self.remaining = self.remaining.start.max(now.front)..self.remaining.end.min(now.range().end);
        let is_at_end = self.next == self.at_start.range().end;
        match self.items.next() {
            None => assert!(is_at_end, "the iterator ended at {}", self.next),
            Some(Err(error)) => assert!(!is_at_end && !self.remaining.contains(&self.next), "{error}"),
            Some(Ok((number, bytes))) => {
                assert!(number == self.next && self.remaining.contains(&number), "item {number} was removed");
                kept.push((bytes, self.at_start.get(number).expect("in the range").clone()));
                self.next += 1;
                return true;
            }
        }
        assert!(self.items.next().is_none());
        false
    }
}

/// Everything that a program can see of a journal.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Model {
    front: u64,
    items: Vec<Bytes>,
    metadata: Bytes,
}

impl Model {
    pub(crate) fn of<D: Disk>(journal: &Journal<D>) -> Model {
        let front = journal.range().start;
        let items = journal.iter(front).map(|item| item.expect("reads").1).collect();
        Model { front, items, metadata: journal.metadata() }
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.front..self.front + self.items.len() as u64
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Bytes> {
        self.items.get(number.checked_sub(self.front)? as usize)
    }

    /// The model after `call`; `None` if the call must be refused.
    pub(crate) fn after(&self, call: &Call) -> Option<Model> {
        let end = self.range().end;
        let mut after = self.clone();
        match *call {
            Call::Append(ref items) | Call::Submit(ref items) => after.items.extend_from_slice(items),
            Call::Trim(number) if number <= end => {
                after.front = self.front.max(number);
                after.items.drain(..(after.front - self.front) as usize);
            }
            Call::Truncate(number) if number <= end => after.items.truncate(number.checked_sub(self.front)? as usize),
            Call::Reset(number) => {
                after.front = number;
                after.items.clear();
            }
            Call::SetMetadata(ref metadata) if metadata.len() <= 64 << 10 => after.metadata = metadata.clone(),
            _ => return None,
        }
        (after.range().end <= MAX_INDEX).then_some(after)
    }
}

impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let crc = crc32fast::hash(&self.items.concat());
        write!(f, "items {:?} with CRC {crc:x}, {} bytes of metadata", self.range(), self.metadata.len())
    }
}

pub(crate) enum Call {
    Append(Vec<Bytes>),
    Submit(Vec<Bytes>),
    Trim(u64),
    Truncate(u64),
    Reset(u64),
    SetMetadata(Bytes),
}

impl Call {
    pub(crate) fn draw(random: &mut Random, model: &Model) -> Call {
        let number = random.around(model.front, model.range().end);
        let count = random.pick(&[0, 1, 1, 3, 12]);
        let items = (0..count).map(|_| random.payload().into()).collect();
        match random.below(16) {
            0..=5 => Call::Append(items),
            6..=8 => Call::Submit(items),
            9 | 10 => Call::Trim(number),
            11..=13 => Call::Truncate(number),
            14 => Call::Reset(random.around(0, 40)),
            _ => Call::SetMetadata(vec![number as u8; random.pick(&[0, 9, 2000, 64 << 10, (64 << 10) + 1])].into()),
        }
    }

    pub(crate) fn make<D: Disk>(&self, journal: &Journal<D>) -> Result<(), JournalError> {
        let end = journal.range().end;
        match self {
            Call::Append(items) => assert_eq!(journal.append_batch(items)?, end..end + items.len() as u64),
            Call::Submit(items) => assert_eq!(journal.submit(items).wait()?, end..end + items.len() as u64),
            Call::Trim(number) => journal.trim_before(*number)?,
            Call::Truncate(number) => journal.truncate_from(*number)?,
            Call::Reset(number) => journal.reset(*number)?,
            Call::SetMetadata(metadata) => journal.set_metadata(metadata)?,
        }
        Ok(())
    }
}
