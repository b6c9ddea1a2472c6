//! Objects that rot, vanish or are refused, and requests that fail alone.

use graven_test_support::is_long;
use graven_wal::Disk as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::codec::Fields;
use crate::features::archive::table::{Archive, ArchiveCommand, Change};
use crate::tables::table::Table as _;
use crate::workers::bucket::restore::LogWalk;

const SCRUBBED: Settings = Settings { scrub_ms: 500, ..LASTING };
const PROBLEMS: [Problem; 3] = [Problem::Missing, Problem::Damaged, Problem::Refused];

impl Memory {
    /// Gives an object a problem, which lasts until the object is written again.
    fn spoil(&self, key: &str, problem: Problem) {
        let mut objects = self.objects.borrow_mut();
        match problem {
            Problem::Missing => _ = objects.remove(key),
            Problem::Refused => self.refused.borrow_mut().push(format!("get {key}")),
            Problem::Damaged => {
                let mut bytes = objects[key].to_vec();
                bytes[objects[key].len() / 2] ^= 1;
                objects.insert(key.to_owned(), bytes.into());
            }
        }
    }

    /// Reads everything that a restore from one base needs. Returns the last entry that it reaches.
    fn restore(&self, name: BaseName) -> Result<Index, BucketError> {
        let base = at_once(Base::read(self, CLUSTER, name))?;
        for file in &base.list.files {
            at_once(objects::read_file(self, CLUSTER, file))?;
        }

        let mut at = at_once(base.read_checkpoint(self, CLUSTER))?.map(|found| found.base).unwrap_or_default();
        let mut walk = LogWalk::new(self, CLUSTER, &self.listing());
        while let Some(last) = at_once(walk.next(&at))?.last() {
            at = graven_wal::LogBase::after(last.header());
        }
        Ok(Index(at.index))
    }
}

impl Leader {
    fn findings(&self) -> Vec<(String, Problem)> {
        self.node.replica.repair_task().findings().keys().collect()
    }
}

/// Runs random work and faults, and then a scrub.
fn run_with_faults(seed: u64, bucket: &Memory, leader: &mut Leader) -> Progress {
    let mut draws = (0_u64..).map(|count| xxh3_64_with_seed(&count.to_le_bytes(), seed));
    let mut below = |end: usize| (draws.next().expect("endless") % end as u64) as usize;

    leader.run(bucket, 200);
    for _ in 0..16 {
        let keys = bucket.keys();
        match below(12) {
            0 => _ = leader.archive(),
            1 => leader.turn_over(),
            2 | 3 => leader.restart_keeper(),
            4..=6 if !keys.is_empty() => bucket.spoil(&keys[below(keys.len())], PROBLEMS[below(3)]),
            7 | 8 => {
                let verb = ["get", "put", "list", "delete"][below(4)];
                bucket.refused.borrow_mut().push(verb.to_owned());
                leader.work(bucket, 200);
                bucket.refused.borrow_mut().retain(|refused| refused != verb);
            }
            _ => {}
        }
        leader.work(bucket, 10 * below(20) as u64);
    }
    leader.run(bucket, 2500)
}

#[test]
fn after_random_faults_the_present_is_restored_and_a_quiet_status_is_true() {
    let seeds = if is_long() { 1000 } else { 24 };
    let mut quiet = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let bucket = Memory::default();
        let expiring = Settings { keep_ms: 600, grace_ms: 300, ..SCRUBBED };
        let mut leader = Leader::with(if seed % 2 == 0 { SCRUBBED } else { expiring });
        let progress = run_with_faults(seed, &bucket, &mut leader);

        // The node has all live records, so it can always make the bucket whole again.
        let end = Ok(progress.uploaded.expect("listed"));
        let earliest = bucket.listing().bases().into_iter().find(|base| bucket.restore(*base) == end);
        assert!(earliest.is_some() && progress.recovery_point_ms == Some(leader.node.now.wall_ms), "{progress:?}");

        if progress.files_problem.is_none() {
            assert!(earliest.map(|base| base.timestamp_ms) < progress.earliest_ms, "{progress:?}");
            quiet += 1;
        }
    }
    assert!(quiet > seeds / 4, "{quiet}");
}

#[test]
fn a_lost_file_stays_reported_stops_no_base_and_lets_no_older_copy_expire() {
    for problem in PROBLEMS {
        let bucket = Memory::default();
        let mut leader = Leader::with(Settings { grace_ms: 3000, scrub_ms: 500, ..SETTINGS });
        leader.run(&bucket, 100);
        leader.node.replica.pin_for_upload(leader.node.now, Index::ZERO, usize::MAX);
        let first_base = bucket.listing().bases()[0];
        let file = leader.archive().files[0].id;
        leader.run(&bucket, 500);

        let key = Name::Archive(file).key(CLUSTER);
        let intact = bucket.objects.borrow()[&key].clone();
        leader.keeper.disk.remove_unfinished(&file.name()).expect("no fault");
        bucket.spoil(&key, problem);
        leader.run(&bucket, 4000);
        assert!(bucket.restore(first_base).is_ok(), "only this base and its log have the records");

        leader.restart_keeper();
        assert!(leader.run(&bucket, 30).files_problem.is_some());
        assert_eq!(leader.findings(), [(key.clone(), problem)]);
        let newest = bucket.listing().bases().pop();
        leader.work(&bucket, 600);
        assert!(bucket.listing().bases().pop() > newest);

        at_once(bucket.put(key, intact)).expect("accepted");
        assert_eq!(leader.run(&bucket, 200).files_problem, None);
        assert_eq!(leader.findings(), []);
    }
}

#[test]
fn a_follower_uploads_its_copy_of_a_file_whose_object_it_has_found_damaged() {
    let bucket = Memory::default();
    let mut node = Leader::with(LASTING);
    let file = node.archive().files[0].id;
    node.run(&bucket, 500);
    bucket.spoil(&Name::Archive(file).key(CLUSTER), Problem::Damaged);
    assert_eq!(bucket.losses().len(), 1);

    let mut repairs = Repairs::default();
    repairs.suspect([file].into());
    let task = RepairTask { leading: None, ..node.node.replica.repair_task() };
    at_once(node.keeper.repair_round(&mut repairs, &bucket, &task, node.task().1));
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_failing_task_is_named_and_stops_no_upload_of_files() {
    let bases = format!("put {}/base/", folder(CLUSTER));
    for (task, refused) in [("listing", "list"), ("deletion", "delete"), ("base", &bases)] {
        let bucket = Memory::default();
        let mut leader = Leader::new();
        leader.run(&bucket, 1000);
        bucket.refused.borrow_mut().push(refused.to_owned());
        leader.run(&bucket, 1500);

        let files = leader.archive().files.len();
        assert_eq!(Vec::from_iter(leader.run(&bucket, 1000).failing.into_keys()), [task]);
        assert_eq!(leader.uploaded_files(), files);

        bucket.refused.take();
        assert_eq!(leader.run(&bucket, 300).files_problem, None);
    }
}

#[test]
fn a_trimmed_record_leaves_the_bucket_of_a_silent_cluster_that_restarts_every_hour() {
    const HOUR_MS: u64 = 3_600_000;
    let settings = Settings { keep_ms: 48 * HOUR_MS, base_ms: 24 * HOUR_MS, grace_ms: 6 * HOUR_MS, ..SETTINGS };
    let bucket = Memory::default();
    let mut leader = Leader::with(settings);
    leader.node.replica.pin_for_upload(leader.node.now, Index::ZERO, 2);
    leader.work(&bucket, 200);
    let first = bucket.keys();
    leader.node.replica.trim(leader.node.now, RequestId(2), LogOffset(1));
    leader.node.settle();

    for hour in 0..6 * 24 {
        assert!(hour > 48 || first.iter().all(|key| bucket.keys().contains(key)), "hour {hour}");
        let unneeded = leader.uploads.unneeded().clone();
        leader.restart_keeper();
        leader.uploads = FileUploads::resuming(unneeded);
        leader.node.now.wall_ms += HOUR_MS;
        leader.run(&bucket, 150);
    }
    assert!(!first.iter().any(|key| bucket.keys().contains(key)), "{:?}", bucket.keys());
    assert_eq!(bucket.losses(), []);
}

#[test]
fn findings_have_the_documented_bytes_in_a_checkpoint() {
    let name = Name::Archive(FileId { serial: 5, crc: 6 });
    let findings = Findings::new(CLUSTER, [(name, Problem::Refused)]);
    let mut archive = Archive::default();
    archive.apply(&Change::Command(ArchiveCommand::Bucket(BucketCommand::Findings(findings))));

    let bytes = archive.encode().expect("not empty");
    assert!(bytes.ends_with(&[7, 1, 1, 5, 6, 2]), "{bytes:?}");
    let again = Archive::decode(&mut Fields::new(&bytes)).expect("valid");
    assert!(again.findings.names(CLUSTER, name) && !again.findings.names(CLUSTER + 1, name));
}
