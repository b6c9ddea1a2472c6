//! What the sweep keeps, deletes and reports.

use super::*;
use crate::workers::bucket::restore;

#[test]
fn every_kept_base_keeps_its_files_and_its_log() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(LASTING));
    leader.archive();
    leader.run(&bucket, 500);
    leader.turn_over();
    assert!(leader.node.replica.archive().files.is_empty());
    leader.run(&bucket, 2000);
    assert_eq!((bucket.listing().bases().len(), bucket.losses()), (2, Vec::new()));
}

#[test]
fn the_newest_base_stays_however_old_it_is() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(Settings { keep_ms: 300, ..LASTING }));
    leader.run(&bucket, 500);
    let bases = bucket.listing().bases();
    leader.work(&bucket, 2000);
    assert_eq!((bases.len(), bucket.requested("delete", "")), (1, Vec::new()));
}

#[test]
fn bases_expire_neither_early_nor_never_while_the_log_is_ahead_of_the_clock() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(Settings { keep_ms: 10_000, ..SETTINGS }));
    (0..3).for_each(|_| _ = leader.work(&bucket, 300));
    leader.node.now.wall_ms += 1 << 30;
    assert!(leader.node.append());
    leader.node.now.wall_ms -= 1 << 30;
    leader.run(&bucket, 2000);
    assert!(bucket.listing().bases().len() > 2 && bucket.requested("delete", "").is_empty());

    let newest = *bucket.listing().bases().last().expect("a base");
    leader.run(&bucket, 9000);
    assert!(bucket.listing().bases().contains(&newest));
    leader.run(&bucket, 4000);
    assert!(!bucket.listing().bases().contains(&newest));
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_pause_after_a_listing_does_not_count_as_grace() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.archive();
    leader.run(&bucket, 500);
    let orphan = Name::Archive(FileId { serial: 0, crc: 1 }).key(CLUSTER);
    bucket.objects.borrow_mut().insert(orphan.clone(), Bytes::new());
    leader.run(&bucket, 200);
    let listings = bucket.requested("list", "").len();
    while bucket.requested("list", "").len() == listings {
        leader.run(&bucket, 10);
    }
    leader.node.pass(5000);
    leader.run(&bucket, 30);
    assert!(bucket.keys().contains(&orphan));
    leader.run(&bucket, 100);
    assert!(!bucket.keys().contains(&orphan));
}

#[test]
fn a_full_bucket_is_swept() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    (0..3).for_each(|_| _ = leader.work(&bucket, 400));
    bucket.is_full.set(true);
    leader.archive();
    assert_eq!(bucket.requested("delete", ""), [""; 0]);
    leader.run(&bucket, 2000);
    assert!(!bucket.requested("delete", "/base/").is_empty());
}

#[test]
fn a_lasting_fault_leads_to_ever_fewer_listings_and_to_no_sweep() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(Settings { sweep_ms: 10_000, ..LASTING }));
    leader.run(&bucket, 200);
    bucket.requests.take();
    bucket.is_full.set(true);
    leader.work(&bucket, 3000);
    let listings = bucket.requested("list", "").len();
    assert!((2..8).contains(&listings) && bucket.requested("get", "").is_empty(), "{listings}");
}

#[test]
fn a_base_follows_each_log_bytes_and_two_of_an_interval_stay() {
    let settings = Settings { every_ms: 1 << 20, log_bytes: 64 << 10, sweep_ms: 4000, ..LASTING };
    let (bucket, mut leader) = (Memory::default(), Leader::with(settings));
    leader.run(&bucket, 200);
    for _ in 0..4 {
        leader.node.replica.pin_for_upload(leader.node.now, leader.task().0.at.index, usize::MAX);
        leader.turn_over();
        leader.run(&bucket, 200);
    }
    let bases = bucket.listing().bases();
    assert_eq!(bases.len(), 5);
    leader.run(&bucket, 9000);
    assert_eq!((bucket.listing().bases(), bucket.losses()), (vec![bases[0], bases[4]], Vec::new()));
}

#[test]
fn a_lost_log_object_is_reported_unless_it_is_uploaded_again() {
    let (bucket, mut leader) = (Memory::default(), Leader::with(LASTING));
    let lose = |log: Option<LogName>| bucket.objects.borrow_mut().remove(&Name::Log(log.expect("one")).key(CLUSTER));
    leader.run(&bucket, 200);
    leader.work(&bucket, 100);
    lose(bucket.listing().logs().last());
    assert_eq!((leader.run(&bucket, 100).files_problem, bucket.losses()), (None, Vec::new()));

    let between_bases = bucket.listing().logs().last();
    leader.turn_over();
    assert_eq!(leader.run(&bucket, 200).files_problem, None);
    lose(between_bases);
    assert!(is_missing(&leader.run(&bucket, 200), "/log/"));

    lose(bucket.listing().logs().next());
    leader.restart_keeper();
    assert!(is_missing(&leader.run(&bucket, 200), "/log/0000000000000001-"));
}

#[test]
fn a_damaged_base_between_two_others_fails_neither_the_status_nor_the_verification() {
    let bucket = Memory::default();
    let mut leader = Leader::with(Settings { base_ms: 200, ..LASTING });
    leader.run(&bucket, 1000);
    let middle = Name::Base(bucket.listing().bases()[1]).key(CLUSTER);
    bucket.objects.borrow_mut().insert(middle.clone(), Bytes::new());

    assert!(leader.run(&bucket, 200).findings.is_empty());
    assert_eq!(bucket.losses(), [BucketError::Damaged(middle)]);

    let verified = at_once(restore::verify_without(&bucket, CLUSTER, &leader.keeper.unneeded_bases()));
    assert_eq!(verified.expect("reachable").losses, []);
}
