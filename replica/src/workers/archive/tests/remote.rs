//! A node that keeps only indexes, and a bucket in memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use graven_wal::Disk as _;

use super::*;
use crate::features::archive::table::{ArchiveCommand, ArchiveFile, Change};
use crate::features::bucket::findings::{Findings, Problem};
use crate::features::bucket::object_names::Name;
use crate::features::bucket::uploads::BucketCommand;
use crate::tables::table::Table as _;
use crate::workers::archive::archiver::Placement;
use crate::workers::archive::remote::{ObjectFault, Objects};

const CLUSTER: u128 = 1;

#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    is_down: AtomicBool,
    prefetched: Mutex<Vec<Range<u64>>>,
}

impl Objects for Memory {
    fn read(&self, key: &str, range: Range<u64>, _: u64) -> Result<Vec<u8>, ObjectFault> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(ObjectFault::Unavailable("down".to_owned()));
        }
        let objects = self.objects.lock().expect("not poisoned");
        let object = objects.get(key).ok_or(ObjectFault::Damaged("missing".to_owned()))?;
        Ok(object[range.start as usize..range.end as usize].to_vec())
    }

    fn prefetch(&self, _: &str, range: Range<u64>) {
        self.prefetched.lock().expect("not poisoned").push(range);
    }

    fn discard(&self, _: &str) {}
}

/// A node whose only file is in the folder of the cluster `home`.
struct Tiered {
    fixture: Fixture,
    bucket: Arc<Memory>,
    file: ArchiveFile,
    home: u128,
    findings: Findings,
}

impl Tiered {
    fn new(home: u128) -> Tiered {
        let mut fixture = Fixture::new();
        fixture.create("a", &[(CLEANUP_POLICY, "compact")]);
        fixture.append("a=1 b=1 c=1");
        fixture.archive_now();
        let (file, bucket) = (fixture.node.replica.archive().files[0].clone(), Arc::new(Memory::default()));
        let bytes = assemble(&fixture.disk, &file, |_, _| None).expect("intact");
        bucket.objects.lock().expect("not poisoned").insert(Name::Archive(file.id).key(home), bytes);
        let mut tiered = Tiered { fixture, bucket, file, home, findings: Findings::default() };
        tiered.restart(0);
        tiered
    }

    fn restart(&mut self, local_bytes: u64) {
        let Fixture { disk, node, reader, keeper, .. } = &mut self.fixture;
        *reader = node.replica.record_reader(node.wal.reader(), disk.clone());
        *keeper = Archiver::new(disk.clone(), reader.clone(), 4096);
        keeper.use_bucket(Arc::clone(&self.bucket) as _, Placement { cluster: CLUSTER, local_bytes });
    }

    /// Runs a round in which the file counts as uploaded. Returns the number of missing files.
    fn round(&mut self) -> usize {
        let Fixture { node, keeper, timing, .. } = &mut self.fixture;
        let mut task = node.replica.archive_task(Some(LogOffset::MAX));
        task.archive
            .apply(&Change::Command(ArchiveCommand::Bucket(BucketCommand::Uploaded(self.home, vec![self.file.id]))));
        task.archive.findings = Arc::new(self.findings.clone());
        task.timing = Timing { time_ms: node.now.wall_ms, ..*timing };
        let round = keeper.round(&task, &mut Alone);
        node.replica.archive_kept(node.now, round.report);
        node.settle();
        round.missing
    }

    /// Whether the disk has the whole file, and its index file.
    fn stored(&self) -> [bool; 2] {
        let names = self.fixture.disk.list().expect("listed");
        [self.file.id.name(), self.file.id.index_name()].map(|name| names.contains(&name))
    }

    fn flip(&self, at: u64) {
        self.bucket.objects.lock().expect("not poisoned").values_mut().for_each(|bytes| bytes[at as usize] ^= 1);
    }

    fn set_down(&self, is_down: bool) {
        self.bucket.is_down.store(is_down, Ordering::Relaxed);
    }
}

#[test]
fn a_copy_is_dropped_only_after_the_commit_and_a_read_of_the_clusters_own_object() {
    let mut inherited = Tiered::new(CLUSTER + 1);
    inherited.round();
    assert_eq!(inherited.stored(), [true, false]);

    let mut tiered = Tiered::new(CLUSTER);
    tiered.fixture.rounds();
    assert_eq!(tiered.stored(), [true, false], "the upload is not committed");
    tiered.set_down(true);
    tiered.round();
    tiered.set_down(false);
    for at in 0..tiered.file.bytes {
        tiered.flip(at);
        tiered.round();
        tiered.flip(at);
    }
    assert_eq!(tiered.fixture.reader.take_suspects(), [tiered.file.id].into());
    tiered.findings = Findings::new(CLUSTER, [(Name::Archive(tiered.file.id), Problem::Refused)]);
    tiered.round();
    assert_eq!(tiered.stored(), [true, false]);

    tiered.findings = Findings::default();
    tiered.round();
    assert_eq!((tiered.stored(), tiered.fixture.offsets()), ([false, true], vec![0, 1, 2]));

    tiered.restart(tiered.file.bytes);
    assert_eq!((tiered.round(), tiered.stored()), (0, [true, false]), "a file that fits comes back");
}

#[test]
fn only_the_files_ahead_that_are_not_on_the_disk_are_prefetched() {
    let prefetched = |tiered: &Tiered, offset, max_bytes| {
        tiered.fixture.reader.prefetch(offset, max_bytes);
        std::mem::take(&mut *tiered.bucket.prefetched.lock().expect("not poisoned"))
    };
    let mut tiered = Tiered::new(CLUSTER);
    assert_eq!(prefetched(&tiered, LogOffset::ZERO, 1), []);

    tiered.round();
    let whole = 0..tiered.file.bytes;
    assert_eq!(prefetched(&tiered, LogOffset::ZERO, 1), [whole]);
    assert_eq!(prefetched(&tiered, LogOffset::ZERO, 0), []);
    assert_eq!(prefetched(&tiered, tiered.file.next_offset(), 1), []);
}

#[test]
fn a_fault_of_the_bucket_is_never_a_gap_and_a_damaged_index_is_fetched_again() {
    let mut tiered = Tiered::new(CLUSTER);
    tiered.round();
    tiered.set_down(true);
    assert!(matches!(tiered.fixture.try_read("a"), Err(RecordReadError::Bucket(ObjectFault::Unavailable(_)))));
    assert_eq!(tiered.round(), 0, "the node still has its part");
    tiered.set_down(false);
    tiered.flip(20);
    assert!(matches!(tiered.fixture.try_read("a"), Err(RecordReadError::Bucket(ObjectFault::Damaged(_)))));
    tiered.flip(20);

    tiered.fixture.disk.rot(&tiered.file.id.index_name(), 3, |byte| *byte ^= 1);
    tiered.restart(0);
    tiered.set_down(true);
    tiered.round();
    tiered.fixture.keeper.scrub(0);
    assert_eq!(tiered.round(), 1);
    tiered.set_down(false);
    tiered.flip(tiered.file.index().start);
    assert_eq!(tiered.round(), 1, "the bucket's index is damaged too");
    tiered.flip(tiered.file.index().start);
    assert_eq!((tiered.round(), tiered.stored(), tiered.fixture.offsets()), (0, [false, true], vec![0, 1, 2]));
}

#[test]
fn recent_records_and_first_offsets_need_no_bucket() {
    let mut tiered = Tiered::new(CLUSTER);
    tiered.round();
    tiered.set_down(true);
    (0..8).for_each(|_| tiered.fixture.append("d=1 e=1"));
    let (reader, stream) = (&tiered.fixture.reader, tiered.fixture.row("a"));
    // The log is trimmed within the archived row, to which links of the later appends lead.
    for from in 3..19 {
        let opened = StreamCursor::open(reader, stream, LogOffset(1), StreamStart::Offset(from));
        let (_, begins) = opened.expect("readable");
        assert_eq!(begins, StreamOffset(from));
    }
    let first = |log_first| {
        StreamCursor::first_offset(&mut Entries::new(reader, LogOffset(log_first)), stream).map(|offset| offset.0)
    };
    assert!(matches!([0, 1, 3, 4, 19].map(first), [Ok(0), Err(RecordReadError::Bucket(_)), Ok(3), Ok(4), Ok(19)]));
    tiered.set_down(false);
    assert!(matches!(first(1), Ok(1)));
}

#[test]
fn steps_go_on_without_the_bucket_and_compaction_reads_from_it() {
    let mut tiered = Tiered::new(CLUSTER);
    tiered.round();
    tiered.set_down(true);
    tiered.fixture.append("a=2 c=2");
    tiered.fixture.timing.demand = Some(Demand { until: LogOffset(5), since_ms: tiered.fixture.node.now.wall_ms });
    (0..12).for_each(|_| _ = tiered.round());
    assert_eq!(tiered.fixture.node.replica.archive().front(), LogOffset(5));
    tiered.set_down(false);
    (0..24).for_each(|_| _ = tiered.round());
    assert_eq!((tiered.fixture.offsets(), tiered.stored()), (vec![1, 3, 4], [false, false]));
}
