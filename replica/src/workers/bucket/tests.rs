//! The uploader of a single node, with a bucket in memory.

mod findings;
mod sweeps;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use graven_raft::Index;
use graven_snapshot::body::Pace;
use graven_wal::sim::SimDisk;

use super::files::FileUploads;
use super::listing::Listing;
use super::objects::{self, Base};
use super::repair::Repairs;
use super::restore::verify;
use super::store::{BucketError, Pending, Store};
use super::uploader::{BucketUploader, Progress, Settings, Time};
use crate::effect::RequestId;
use crate::effect::values::SnapshotMeta;
use crate::features::archive::table::{FileId, FileList};
use crate::features::archive::timing::Demand;
use crate::features::bucket::findings::{Findings, Problem};
use crate::features::bucket::object_names::{BaseName, LogName, Name, folder};
use crate::features::bucket::task::{BucketTask, RepairTask};
use crate::features::bucket::uploads::BucketCommand;
use crate::offsets::LogOffset;
use crate::testing::{START, TestNode};
use crate::workers::archive::archiver::{Archiver, Peers};
use crate::workers::archive::file::assemble;

const SETTINGS: Settings = Settings {
    every_ms: 10,
    keep_ms: 300,
    base_ms: 200,
    log_bytes: u64::MAX,
    sweep_ms: 50,
    grace_ms: 1000,
    scrub_ms: 1 << 50,
};
/// Settings under which backup manifests never expire, and age alone never triggers a new one.
const LASTING: Settings = Settings { keep_ms: 1 << 40, base_ms: 1 << 40, ..SETTINGS };
const CLUSTER: u128 = 7;

#[derive(Default)]
struct Memory {
    objects: RefCell<BTreeMap<String, Bytes>>,
    damages_writes: Cell<bool>,
    is_full: Cell<bool>,
    /// A request fails if its verb, a space and its key begin with one of these.
    refused: RefCell<Vec<String>>,
    /// Each request's verb and key.
    requests: RefCell<Vec<(&'static str, String)>>,
}

impl Store for Memory {
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()> {
        if self.is_full.get() || self.refuses("put", &key) {
            return self.answer("put", key, Err(BucketError::Unavailable("full".to_owned())));
        }
        let bytes = if self.damages_writes.get() { vec![0; bytes.len()].into() } else { bytes };
        self.objects.borrow_mut().insert(key.clone(), bytes);
        self.refused.borrow_mut().retain(|refused| *refused != format!("get {key}"));
        self.answer("put", key, Ok(()))
    }

    fn get(&self, key: String) -> Pending<'_, Bytes> {
        let found = self.objects.borrow().get(&key).cloned().ok_or(BucketError::Missing(key.clone()));
        self.answer("get", key, found)
    }

    fn list(&self, folder: String) -> Pending<'_, Vec<(String, u64)>> {
        let objects = self.objects.borrow();
        let found = objects.iter().filter(|(key, _)| key.starts_with(&folder));
        let found = found.map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect();
        self.answer("list", folder, Ok(found))
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        if !self.refuses("delete", &key) {
            self.objects.borrow_mut().remove(&key);
        }
        self.answer("delete", key, Ok(()))
    }

    fn copy(&self, from: String, to: String) -> Pending<'_, ()> {
        Box::pin(async move { self.put(to, self.get(from).await?).await })
    }
}

impl Memory {
    fn refuses(&self, verb: &str, key: &str) -> bool {
        self.refused.borrow().iter().any(|start| format!("{verb} {key}").starts_with(start))
    }

    fn answer<T: 'static>(&self, verb: &'static str, key: String, result: Result<T, BucketError>) -> Pending<'_, T> {
        let result =
            if self.refuses(verb, &key) { Err(BucketError::Unavailable("refused".to_owned())) } else { result };
        self.requests.borrow_mut().push((verb, key));
        Box::pin(std::future::ready(result))
    }

    /// The keys of the past requests that used `verb` and whose key contains `part`.
    fn requested(&self, verb: &str, part: &str) -> Vec<String> {
        self.requests.borrow().iter().filter(|it| it.0 == verb && it.1.contains(part)).map(|it| it.1.clone()).collect()
    }

    fn keys(&self) -> Vec<String> {
        self.objects.borrow().keys().cloned().collect()
    }

    fn listing(&self) -> Listing {
        at_once(Listing::read(self, CLUSTER)).expect("reachable")
    }

    fn losses(&self) -> Vec<BucketError> {
        at_once(verify(self, CLUSTER)).expect("reachable").losses
    }
}

fn at_once<T>(work: impl Future<Output = T>) -> T {
    let Poll::Ready(result) = Box::pin(work).as_mut().poll(&mut Context::from_waker(Waker::noop())) else { panic!() };
    result
}

struct Alone;

impl Pace for Alone {
    fn admit(&mut self, bytes: usize) -> usize {
        bytes
    }
}

impl Peers for Alone {
    fn fetch(&mut self, _: FileId, _: Range<u64>, _: u32) -> Option<Vec<u8>> {
        None
    }
}

struct Leader {
    node: TestNode,
    keeper: BucketUploader<SimDisk>,
    uploads: FileUploads,
    repairs: Repairs,
    /// Fake named snapshots, which `Leader::task` passes to the uploader. They are only metadata,
    /// without files on the disk.
    snapshots: Vec<SnapshotMeta>,
}

impl Leader {
    fn new() -> Leader {
        Leader::with(SETTINGS)
    }

    fn with(settings: Settings) -> Leader {
        let disk = SimDisk::new(1);
        let node = TestNode::start(&disk, 1, START);
        let keeper = BucketUploader::new(disk, node.wal.reader(), settings);
        Leader { node, keeper, uploads: FileUploads::default(), repairs: Repairs::default(), snapshots: Vec::new() }
    }

    /// Discards the uploader's in-memory state, as a change of leader does.
    fn restart_keeper(&mut self) {
        self.keeper = BucketUploader::new(self.keeper.disk.clone(), self.node.wal.reader(), self.keeper.settings);
        self.uploads = FileUploads::default();
        self.repairs = Repairs::default();
    }

    fn task(&self) -> (BucketTask, Time) {
        let task = self.node.replica.bucket_task().expect("leads");
        let time = Time { wall_ms: self.node.now.wall_ms, steady_ms: self.node.now.wall_ms };
        (BucketTask { snapshots: self.snapshots.clone(), ..task }, time)
    }

    fn run(&mut self, bucket: &Memory, ms: u64) -> Progress {
        for _ in 0..ms / 10 {
            self.node.pass(10);
            let (task, time) = self.task();
            at_once(self.keeper.log_round(bucket, &task, time));
            at_once(self.keeper.repair_round(&mut self.repairs, bucket, &self.node.replica.repair_task(), time));
            if let Some(command) = at_once(self.keeper.files_round(&mut self.uploads, bucket, &task, time)) {
                self.node.replica.bucket_kept(self.node.now, task.term(), command);
                self.node.settle();
            }
        }
        self.keeper.progress(self.node.replica.view().term.0)
    }

    /// Appends a record, and runs the uploader for `ms` milliseconds.
    fn work(&mut self, bucket: &Memory, ms: u64) -> Progress {
        assert!(self.node.append());
        self.run(bucket, ms)
    }

    /// Appends more than a segment, and trims the whole log.
    fn turn_over(&mut self) {
        (0..40).for_each(|_| assert!(self.node.append()));
        self.node.replica.trim(self.node.now, RequestId(2), LogOffset(self.node.replica.view().next_offset));
        self.node.settle();
    }

    /// Appends more than a segment, and archives the whole log in several files.
    fn archive(&mut self) -> FileList {
        (0..40).for_each(|_| assert!(self.node.append()));
        let (node, disk) = (&mut self.node, &self.keeper.disk);
        let records = node.replica.record_reader(node.wal.reader(), disk.clone());
        let mut keeper = Archiver::new(disk.clone(), records, 16 << 10);
        let demand = Some(Demand { until: LogOffset(node.replica.view().next_offset), since_ms: 0 });
        for _ in 0..100 {
            let mut task = node.replica.archive_task(Some(LogOffset::MAX));
            task.timing.demand = demand;
            node.replica.archive_kept(node.now, keeper.round(&task, &mut Alone).report);
            node.settle();
        }
        let list = FileList::clone(node.replica.archive());
        assert!(list.front() == LogOffset(node.replica.view().next_offset) && list.files.len() > 1, "{list:?}");
        list
    }

    /// Number of listed files that count as uploaded to this cluster's folder.
    fn uploaded_files(&self) -> usize {
        let list = self.node.replica.archive();
        list.files.iter().filter(|file| list.home_of(file) == Some(CLUSTER)).count()
    }
}

fn is_missing(progress: &Progress, part: &str) -> bool {
    matches!(&progress.files_problem, Some(BucketError::Missing(key)) if key.contains(part))
}

#[test]
fn a_log_object_counts_only_when_it_was_read_back() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    bucket.damages_writes.set(true);
    assert!(leader.node.append());
    let appended = leader.node.now.wall_ms;
    let progress = leader.run(&bucket, 20);
    assert!(progress.recovery_point_ms < Some(appended) && progress.log_problem.is_some(), "{progress:?}");
    assert!(matches!(bucket.losses()[..], [BucketError::Damaged(_)]));
    bucket.damages_writes.set(false);
    assert!(leader.run(&bucket, 100).recovery_point_ms > Some(appended));
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_file_counts_only_when_it_was_read_back_and_is_uploaded_again_if_its_size_changes() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    let list = leader.archive();
    bucket.damages_writes.set(true);
    leader.run(&bucket, 300);
    assert_eq!(leader.uploaded_files(), 0);
    bucket.damages_writes.set(false);
    leader.run(&bucket, 500);
    assert_eq!(leader.uploaded_files(), list.files.len());
    bucket.objects.borrow_mut().insert(Name::Archive(list.files[0].id).key(CLUSTER), Bytes::new());
    leader.run(&bucket, 300);
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_sweep_notices_a_truncated_object_without_a_scrub() {
    let bucket = Memory::default();
    let mut leader = Leader::with(LASTING);
    leader.run(&bucket, 200);
    assert!(leader.node.append());
    leader.run(&bucket, 200);

    // Empty a log object, because no backup manifest records the size of such an object.
    let listing = at_once(Listing::read(&bucket, CLUSTER)).expect("reachable");
    let key = Name::Log(listing.logs().last().expect("uploaded")).key(CLUSTER);
    bucket.objects.borrow_mut().insert(key.clone(), Bytes::new());

    leader.run(&bucket, 500);
    assert!(!bucket.objects.borrow()[&key].is_empty(), "it is uploaded again");
}

#[test]
fn a_new_leader_reads_the_log_objects_that_no_other_continues() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(LASTING));
    leader.run(&bucket, 200);
    let first = leader.task().0.at.index.next();
    (0..3).for_each(|_| assert!(leader.node.append()));
    // One leader left a damaged object. The next leader's object overlaps it, starting one entry
    // later.
    let built = |first, last| objects::build_log(&leader.keeper.log, first, last).expect("in the log");
    let [(damaged, _), (later, bytes)] = [built(first, first + 1), built(first + 1, first + 2)];
    let left = [(damaged, Bytes::new()), (later, bytes)];
    bucket.objects.borrow_mut().extend(left.map(|(name, bytes)| (Name::Log(name).key(CLUSTER), bytes)));
    leader.restart_keeper();
    leader.run(&bucket, 100);
    assert_eq!(bucket.losses(), []);
}

#[test]
fn no_entry_after_the_committed_one_is_uploaded() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    assert!(leader.node.append());
    let (task, time) = leader.task();
    assert!(leader.node.append());
    assert!(at_once(leader.keeper.log_round(&bucket, &task, time)));
    assert_eq!(bucket.listing().logs().map(|log| log.last).max(), Some(task.at.index));
}

#[test]
fn the_recovery_point_stays_before_a_named_snapshot_that_is_not_uploaded() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    leader.snapshots.push(SnapshotMeta { id: 1, offset: 0, bytes: 3, digest: 0, timestamp_ms: 200 });
    assert_eq!(leader.work(&bucket, 100).recovery_point_ms, Some(199));
    let part = Name::Snapshot { id: 1, timestamp_ms: 200, part: 0 };
    bucket.objects.borrow_mut().insert(part.key(CLUSTER), vec![0; 3].into());
    leader.restart_keeper();
    assert_eq!(leader.run(&bucket, 100).recovery_point_ms, Some(leader.node.now.wall_ms));
}

#[test]
fn inherited_files_are_copied_to_the_own_folder_and_first_those_that_their_home_has_replaced() {
    const HOME: u128 = CLUSTER + 1;
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    let mut list = leader.archive();
    let ids: Vec<FileId> = list.files.iter().map(|file| file.id).collect();
    leader.node.replica.bucket_kept(
        leader.node.now,
        leader.task().0.term(),
        BucketCommand::Uploaded(HOME, ids.clone()),
    );
    leader.node.settle();
    for file in &list.files {
        let bytes = assemble(&leader.keeper.disk, file, |_, _| None).expect("intact");
        bucket.objects.borrow_mut().insert(Name::Archive(file.id).key(HOME), bytes.into());
        graven_wal::Disk::remove_unfinished(&leader.keeper.disk, &file.id.name()).expect("no fault");
    }
    let replaced = list.files.pop().expect("several files").id;
    let name = BaseName { index: Index(1), timestamp_ms: 0, checkpoint: Index::ZERO, digest: 0 };
    let mut base = Base { name, next_offset: LogOffset::ZERO, checkpoint: None, snapshots: Vec::new(), list };
    let bytes = base.seal();
    bucket.objects.borrow_mut().insert(Name::Base(base.name).key(HOME), bytes);

    leader.run(&bucket, 500);
    assert_eq!(leader.uploaded_files(), ids.len());
    assert_eq!(bucket.requested("put", "/archive/")[0], Name::Archive(replaced).key(CLUSTER));
    leader.turn_over();
    leader.run(&bucket, 400);
    leader.work(&bucket, 3000);
    assert!(!bucket.requested("delete", "/archive/").is_empty());
    assert!(["put", "delete"].iter().all(|verb| bucket.requested(verb, &folder(HOME)).is_empty()));
}

#[test]
fn a_damaged_inherited_file_is_a_finding_and_overwrites_no_intact_copy() {
    const HOME: u128 = CLUSTER + 1;
    let bucket = Memory::default();
    let mut leader = Leader::with(LASTING);
    let file = leader.archive().files.remove(0);
    let name = Name::Archive(file.id);
    let intact = Bytes::from(assemble(&leader.keeper.disk, &file, |_, _| None).expect("intact"));

    let term = leader.task().0.term();
    leader.node.replica.bucket_kept(leader.node.now, term, BucketCommand::Uploaded(HOME, vec![file.id]));
    leader.node.settle();
    graven_wal::Disk::remove_unfinished(&leader.keeper.disk, &file.id.name()).expect("no fault");
    bucket.objects.borrow_mut().insert(name.key(HOME), vec![0; intact.len()].into());

    let progress = leader.run(&bucket, 1000);
    assert!(progress.findings.names(CLUSTER, name), "{progress:?}");
    assert_eq!(progress.files_problem, Some(BucketError::Damaged(name.key(HOME))));

    bucket.objects.borrow_mut().insert(name.key(CLUSTER), intact.clone());
    assert_eq!(leader.run(&bucket, 1000).files_problem, None);
    assert!(bucket.objects.borrow()[&name.key(CLUSTER)] == intact);
}

#[test]
fn inherited_files_that_only_a_base_needs_are_copied_and_counted() {
    const HOME: u128 = CLUSTER + 1;
    for is_restarted in [false, true] {
        let bucket = Memory::default();
        let mut leader = Leader::with(LASTING);
        let list = leader.archive();
        let ids = list.files.iter().map(|file| file.id).collect();
        leader.node.replica.bucket_kept(leader.node.now, leader.task().0.term(), BucketCommand::Uploaded(HOME, ids));
        leader.node.settle();
        for file in &list.files {
            let bytes = assemble(&leader.keeper.disk, file, |_, _| None).expect("intact");
            bucket.objects.borrow_mut().insert(Name::Archive(file.id).key(HOME), bytes.into());
            graven_wal::Disk::remove_unfinished(&leader.keeper.disk, &file.id.name()).expect("no fault");
        }

        // Prevent the archive files from being copied to this cluster's folder. Meanwhile, a backup
        // manifest refers to them, and then they are removed from the archive.
        bucket.refused.borrow_mut().push(format!("put {}/archive/", folder(CLUSTER)));
        leader.run(&bucket, 300);
        leader.turn_over();
        leader.archive();
        if is_restarted {
            leader.restart_keeper();
        }
        assert!(leader.node.replica.archive().files.iter().all(|file| !list.files.iter().any(|old| old.id == file.id)));
        assert_eq!(leader.run(&bucket, 300).inherited_files, list.files.len() as u64);

        bucket.refused.borrow_mut().clear();
        assert_eq!(leader.run(&bucket, 1000).inherited_files, 0);
        bucket.objects.borrow_mut().retain(|key, _| !key.starts_with(&folder(HOME)));
        assert_eq!(bucket.losses(), []);
    }
}

#[test]
fn refused_reads_are_retried_with_pauses_and_seldom_repeat_the_write() {
    let bucket = Memory::default();
    let mut leader = Leader::with(LASTING);
    leader.run(&bucket, 200);
    bucket.refused.borrow_mut().push("get ".to_owned());
    bucket.requests.borrow_mut().clear();

    assert!(leader.work(&bucket, 3000).log_problem.is_some());
    let writes = bucket.requested("put", "/log/").len();
    let reads = bucket.requested("get", "/log/").len();
    assert!(writes < 10 && (50..150).contains(&reads), "{writes} writes and {reads} reads in 300 rounds");

    bucket.refused.borrow_mut().clear();
    assert_eq!(leader.run(&bucket, 300).log_problem, None);
}

#[test]
fn a_base_follows_a_gap_and_the_sweep_waits_for_its_grace() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    let first = bucket.keys();
    let others = [Name::Archive(FileId { serial: 0, crc: 1 }).key(CLUSTER), format!("{}/notes", folder(CLUSTER))];
    bucket.objects.borrow_mut().extend(others.iter().map(|key| (key.clone(), Bytes::new())));
    leader.turn_over();
    assert!(leader.run(&bucket, 400).recovery_point_ms > Some(leader.node.now.wall_ms - 50));
    assert!(leader.node.append());
    leader.run(&bucket, 900);
    assert!(first.iter().all(|key| bucket.keys().contains(key)));
    leader.run(&bucket, 2000);
    assert!(!first.iter().any(|key| bucket.keys().contains(key)), "{:?}", bucket.keys());
    assert!(others.iter().all(|key| bucket.keys().contains(key)), "a file in flight, and a key of somebody else");
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_copy_of_the_cluster_neither_writes_nor_deletes() {
    // Three histories for the copy of the cluster: it lags behind the original, it has different
    // entries, or it has already trimmed the entries that differ.
    let histories: [fn(&mut Leader); 3] =
        [|_| {}, |copy| (0..9).for_each(|_| assert!(copy.node.append())), Leader::turn_over];
    let (bucket, mut original) = (Memory::default(), Leader::new());
    original.run(&bucket, 200);
    let keys = bucket.keys();
    for history in histories {
        let mut copy = Leader::new();
        history(&mut copy);
        let progress = copy.run(&bucket, 2000);
        assert!(matches!(progress.files_problem, Some(BucketError::Foreign(_))), "{progress:?}");
        assert_eq!((progress.recovery_point_ms, &bucket.keys()), (None, &keys));
    }
}

#[test]
fn the_log_is_held_for_its_upload_within_a_bound() {
    let mut leader = Leader::new();
    leader.node.replica.pin_for_upload(leader.node.now, Index::ZERO, 3);
    leader.turn_over();
    assert_eq!(leader.node.wal.reader().base().index, 0);
    leader.turn_over();
    assert!(leader.node.wal.reader().base().index > 0);
}
