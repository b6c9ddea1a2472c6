//! Damages a byte or a block of a journal after random calls, and follows the README's steps.

use std::ops::Range;

use graven_wal::inspect::{self, EntryInfo};
use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::{Fault, Op, SimDisk};
use graven_wal::{Disk as _, Journal, JournalError, Options};

use crate::common::{Random, options};
use crate::for_seeds;
use crate::hooked_disk::Hooked;
use crate::journal::{Call, Model, open};

const FIRST_SEGMENT: &str = "0000000000000001.seg";
const BLOCK_BYTES: u64 = 4096;
const PREFIX_BYTES: u64 = 64;

#[test]
fn damage_is_reported_or_costs_nothing() {
    for_seeds(100, |seed| {
        let mut random = Random(seed);
        let mut disk = SimDisk::new(seed);
        // The second round damages a journal that may have been salvaged.
        for _ in 0..2 {
            let stored = Stored::play(&disk, &mut random);
            for _ in 0..3 {
                disk = stored.disk.copy();
                let place = stored.damage(&disk, &mut random);
                stored.check(&disk, &place);
            }
        }
    });
}

#[test]
fn a_salvage_that_copies_items_survives_a_power_failure_at_every_call() {
    let damaged = SimDisk::new(1);
    let journal = open(&damaged);
    for fill in 0..20 {
        journal.append([fill; 1000]).expect("appends");
    }
    journal.trim_before(3).expect("trims");
    let expected = Model::of(&journal);
    drop(journal);
    damaged.rot(FIRST_SEGMENT, BLOCK_BYTES + 500, |byte| *byte ^= 1);

    for changes in 0.. {
        let disk = damaged.copy();
        disk.power_off_after(changes);
        let is_done = salvage(&disk, Consent::AcceptDataLoss).is_ok();

        for crashed in [disk.crash(changes), disk.crash_keeping(|_| true), disk.crash_keeping(|_| false)] {
            if let Ok(journal) = Journal::open_on(crashed.clone(), "journal", options()) {
                assert_eq!(Model::of(&journal), expected, "call {changes}");
            }
            salvage(&crashed, Consent::AcceptDataLoss).expect("salvages");
            assert_eq!(Model::of(&open(&crashed)), expected, "call {changes}");
        }
        if is_done {
            return assert!(changes > 20);
        }
    }
}

#[test]
fn a_salvage_makes_the_items_durable_that_it_calls_synced() {
    const ITEM: [u8; 1000] = [7; 1000];
    let running = SimDisk::new(1);
    let inner = running.clone();
    // The fault waits for the item's write, because the journal also syncs in the background.
    let hooked = Hooked::new(running.clone(), move |op| {
        let bytes = inner.bytes_of(FIRST_SEGMENT).unwrap_or_default();
        if op == Op::Sync && bytes.windows(ITEM.len()).any(|window| window == ITEM) {
            inner.fail_nth(Op::Sync, 1, Fault::Io);
        }
    });

    let journal = open(&hooked);
    journal.append("synced").expect("appends");
    journal.append(ITEM).expect_err("the sync fails");
    let disk = running.after_kill();
    disk.lose("journal");

    salvage(&disk, Consent::AcceptDataLoss).expect("salvages");

    assert_eq!(open(&disk.crash_keeping(|_| false)).range(), 0..2);
}

#[test]
fn a_lost_header_block_costs_neither_items_nor_the_identity() {
    let disk = SimDisk::new(1);
    let open = || Journal::open_on(disk.clone(), "journal", Options { expect_cluster: Some(7), ..options() });
    open().expect("creates").append("kept").expect("appends");
    disk.edit(FIRST_SEGMENT, |bytes| bytes[..BLOCK_BYTES as usize].fill(0));

    // A salvage without room changes nothing.
    let names = disk.names();
    disk.full(Some(disk.used_bytes()));
    assert!(salvage(&disk, Consent::AcceptDataLoss).is_err());
    assert_eq!(disk.names(), names);

    disk.full(None);
    salvage(&disk, Consent::AcceptDataLoss).expect("salvages");
    assert_eq!(open().expect("opens").get(0).expect("reads"), "kept");
}

#[test]
fn an_empty_journal_keeps_its_numbers_without_its_state() {
    let disk = SimDisk::new(1);
    open(&disk).reset(1000).expect("resets");
    disk.remove("journal").expect("removed");

    salvage(&disk, Consent::AcceptDataLoss).expect("salvages");

    assert_eq!(open(&disk).range(), 1000..1000);
}

#[test]
fn the_plan_names_the_loss_of_a_newest_segment_whose_items_it_cannot_count() {
    let running = SimDisk::new(1);
    let journal = open(&running);
    for fill in 0..40 {
        journal.append([fill; 1000]).expect("appends");
    }
    let disk = running.copy();
    let newest = inspect::entries(&disk).expect("lists").flatten().last().expect("an entry");
    disk.remove(&file_of(&newest)).expect("removed");

    let reason = salvage(&disk, Consent::DryRun).expect("plans").reason.expect("damaged");

    assert!(reason.contains("are lost with the newest segment"), "{reason}");
}

/// An intact journal after a close or a crash.
struct Stored {
    disk: SimDisk,
    model: Model,
    /// The entries that are neither trimmed nor truncated, the last one first.
    needed: Vec<EntryInfo>,
    /// The journal's end at the last call that was no append, such as the close.
    proven_end: u64,
    /// The first item of the last append.
    last_append: u64,
}

#[derive(Debug)]
struct Place {
    file: String,
    bytes: Range<u64>,
}

impl Stored {
    fn play(disk: &SimDisk, random: &mut Random) -> Stored {
        let segment_bytes = random.pick(&[16 << 10, 64 << 10]);
        let journal = Journal::open_on(disk.clone(), "journal", Options { segment_bytes, ..options() }).expect("opens");
        let mut model = Model::of(&journal);
        let mut proven_end = model.range().end;
        let mut last_append = 0;
        for _ in 0..random.below(25) {
            let call = Call::draw(random, &model);
            let Some(after) = model.after(&call).filter(|after| *after != model) else { continue };
            call.make(&journal).expect("succeeds");
            match call {
                Call::Append(_) | Call::Submit(_) => last_append = model.range().end,
                _ => proven_end = after.range().end,
            }
            model = after;
        }

        if random.below(3) > 0 {
            journal.close().expect("closes");
            proven_end = model.range().end;
        }
        let disk = disk.crash_keeping(|_| false);
        Stored { needed: needed_entries(&disk, model.range().start), disk, model, proven_end, last_append }
    }

    fn damage(&self, disk: &SimDisk, random: &mut Random) -> Place {
        let segments = inspect::scan(disk).expect("scans").segments;
        let entries = Vec::from_iter(inspect::entries(disk).expect("lists").flatten());
        let segment = &segments[random.below(segments.len() as u64) as usize];
        let (file, at) = match (random.below(10), entries.last()) {
            (0, _) => ("journal".to_owned(), random.pick(&[0, 68 << 10]) + random.below(100)),
            (1 | 2, Some(last)) => (file_of(last), last.at + random.below(record_bytes(last))),
            (3..=6, Some(_)) => {
                let entry = random.pick(&entries);
                (file_of(&entry), entry.at + random.below(record_bytes(&entry).min(250)))
            }
            (7, _) => (format!("{}.seg", segments[0].id), random.below(BLOCK_BYTES)),
            _ => (format!("{}.seg", segment.id), random.below(segment.written.max(BLOCK_BYTES))),
        };

        let start = at - at % BLOCK_BYTES;
        let mut bytes = start..start + BLOCK_BYTES;
        match random.below(5) {
            0 => disk.refuse(&file, at),
            1 | 2 => disk.edit(&file, |content| {
                if let Some(block) = content.get_mut(bytes.start as usize..bytes.end as usize) {
                    block.fill(random.pick(&[0, 0, 0xEE]));
                }
            }),
            _ => {
                disk.rot(&file, at, |byte| *byte ^= 4);
                bytes = at..at + 1;
            }
        }
        Place { file, bytes }
    }

    fn check(&self, disk: &SimDisk, place: &Place) {
        let may_look_torn = self.may_look_torn(place);
        let is_harmless = !may_look_torn && !self.needed.iter().any(|entry| place.touches(entry));
        let required_end = if may_look_torn { self.proven_end } else { self.model.range().end };
        let is_whole = |range: Range<u64>| {
            range.start == self.model.range().start && (required_end..=self.model.range().end).contains(&range.end)
        };

        // A journal that still opens is whole, and only the reads of damaged items fail.
        if let Ok(journal) = Journal::open_on(disk.copy(), "journal", options()) {
            assert!(is_whole(journal.range()), "{place:?} silently left {:?} of {:?}", journal.range(), self.model);
            self.check_reads(&journal, place);
            assert!(!is_harmless || Model::of(&journal) == self.model, "{place:?}");
        }

        let is_verified = inspect::verify(disk).is_ok_and(|found| found.damage.is_empty());
        let report = salvage(disk, Consent::DryRun).expect("plans").reason;
        assert_eq!(salvage(disk, Consent::AcceptDataLoss).expect("salvages").reason, report);
        let journal = open(disk);
        let found = Model::of(&journal);
        let context = format!("{place:?} left {found:?} of {:?}: {report:?}", self.model);

        assert!(!is_harmless || found == self.model, "needless loss: {context}");
        if !may_look_torn && self.touches_only_the_front(place) {
            assert_eq!(found.range().end, self.model.range().end, "damage at the front cost later items: {context}");
        }
        assert!(!is_verified || is_whole(found.range()), "verified: {context}");
        match &report {
            Some(report) => assert!(report.contains(&format!("({:?})", found.range())), "{context}"),
            None => assert!(is_whole(found.range()), "silent loss: {context}"),
        }
        if !report.is_some_and(|report| report.contains("may hide a truncation")) {
            let rest = self.model.after(&Call::Trim(found.range().start));
            let rest = rest.and_then(|rest| rest.after(&Call::Truncate(found.range().end)));
            assert!(rest == Some(found), "removed items are back: {context}");
        }

        journal.close().expect("closes");
        assert_eq!(inspect::verify(disk).expect("verifies").damage, [], "{context}");
    }

    /// Whether the damage spares all kept entries but the first, which also has trimmed items. An
    /// earlier truncation does not count, because damage there may hide it.
    fn touches_only_the_front(&self, place: &Place) -> bool {
        let [last, .., first] = &self.needed[..] else { return false };
        let entries = inspect::entries(&self.disk).expect("lists").flatten();
        let mut earlier = entries.take_while(|entry| entry.header != first.header);

        first.header.base_offset < self.model.range().start
            && last.header.count > 0
            && self.needed.iter().rev().skip(1).all(|entry| !place.touches(entry))
            && earlier.all(|entry| entry.header.term == first.header.term)
    }

    fn check_reads(&self, journal: &Journal<SimDisk>, place: &Place) {
        for number in journal.range() {
            match journal.get(number) {
                Ok(item) => assert!(Some(&item) == self.model.get(number), "{place:?} changed item {number}"),
                Err(error) => {
                    let entry = self.needed.iter().find(|entry| entry.header.base_offset <= number).expect("stored");
                    let is_damaged = place.touches(entry) && matches!(error, JournalError::Damaged { .. });
                    assert!(is_damaged, "{place:?} hides item {number}: {error}");
                }
            }
        }
    }

    /// The README's exception: damage to the last write before a crash. That write can include the
    /// header block of a new segment.
    fn may_look_torn(&self, place: &Place) -> bool {
        let first = self.last_append.max(self.proven_end);
        self.needed.iter().filter(|entry| entry.header.next_offset() > first).any(|entry| {
            let is_in_header = place.file == file_of(entry) && place.bytes.start < BLOCK_BYTES;
            place.touches(entry) || (is_in_header && entry.at == BLOCK_BYTES)
        })
    }
}

impl Place {
    fn touches(&self, entry: &EntryInfo) -> bool {
        self.file == file_of(entry) && self.bytes.start < entry.at + record_bytes(entry) && entry.at < self.bytes.end
    }
}

fn needed_entries(disk: &SimDisk, front: u64) -> Vec<EntryInfo> {
    let log = inspect::scan(disk).expect("scans");
    let mut entries = Vec::from_iter(inspect::entries(disk).expect("lists").flatten());
    let mut needed = Vec::new();
    for index in (log.base.index + 1..=log.tail.index).rev() {
        needed.extend(std::iter::from_fn(|| entries.pop()).find(|entry| entry.header.index == index));
    }
    needed.retain(|entry| entry.header.next_offset() > front);
    needed
}

fn file_of(entry: &EntryInfo) -> String {
    format!("{}.seg", entry.segment)
}

fn record_bytes(entry: &EntryInfo) -> u64 {
    PREFIX_BYTES + entry.header.frame_len() as u64
}
