//! Real nodes on unusual file systems: bad blocks, copy on write, many segments.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use graven_test_support::{isolated, skipped};

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, can_trace, lines, works};
use crate::common::{PATIENCE, wait_for};

/// Commands that create a btrfs of this size with the files of `node`. Copied files have checksums,
/// so a changed byte makes a block unreadable.
fn btrfs(node: u16, mebibytes: u32) -> String {
    format!(
        "truncate -s {mebibytes}M n{node}.btrfs && mkfs.btrfs -q -m single -d single n{node}.btrfs > /dev/null && cp -a n{node} n{node}.made && \
         mount -o loop n{node}.btrfs n{node} && cp -a n{node}.made/. n{node}/"
    )
}

/// Changes bytes of a record in the image of an unmounted file system, including older copies of
/// the record.
fn spoil(image: &Path, record: &str) {
    let found = isolated("grep").args(["-aboF", record]).arg(image).output().expect("grep runs").stdout;
    let places: Vec<u64> =
        String::from_utf8_lossy(&found).lines().filter_map(|line| line.split(':').next()?.parse().ok()).collect();
    assert!(!places.is_empty(), "the record is there");
    let image = File::options().write(true).open(image).expect("an image");
    places.iter().for_each(|at| image.write_all_at(b"####", at + 20).expect("written"));
}

/// A block of a node's log is unreadable. The node restarts and has every record.
#[test]
fn node_with_an_unreadable_block_is_mended_by_the_others() {
    if !works("mkfs.btrfs", &["--version"]) {
        return skipped("mkfs.btrfs is missing");
    }
    let mut bare = Bare::made(3, &[SMALL_SEGMENTS]);
    if let Err(why) = bare.mount_by(&[btrfs(2, 200)]) {
        return skipped(&why);
    }
    bare.start_all();
    // The first segment is a copied one. In the second round it is sealed.
    let mut text = Vec::new();
    for part in 0..2 {
        let more = lines(part * 4000, 4000);
        bare.run(&["append", "--batch", "100"], &more).expect(0);
        text.extend(more);
        bare.wait_for_equal_offsets();
        bare.kill(2);
        bare.remount("umount n2");
        spoil(&bare.dir.join("n2.btrfs"), &format!("{:08} xxxxxxxxxx", 1000 + part * 100));
        bare.remount("mount -o loop n2.btrfs n2");
        if part == 0 {
            let dir = bare.path(2, "data");
            let verified = crate::common::run(["wal", "verify", dir.to_str().expect("UTF-8")]).expect(6);
            assert!(verified.stderr.contains("segment 0000000000000001"), "{}", verified.stderr);
        }
        bare.start(2, &[]);
        wait_for("the node to be whole", || (bare.says(2, "state") == "ok").then_some(()));
        wait_for("all records", || {
            let read = bare.run(&["read", "--node", "n2", "--until", &(4000 * (part + 1)).to_string()], b"");
            (read.stdout == text).then_some(())
        });
    }
}

/// Other files fill a btrfs. The node continues, restarts, and can be trimmed.
#[test]
fn full_btrfs_is_a_full_disk() {
    if !works("mkfs.btrfs", &["--version"]) {
        return skipped("mkfs.btrfs is missing");
    }
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    // Files in a directory with this attribute are overwritten in place, including copies.
    let place = btrfs(1, 200).replace("&& cp -a n1.made", "&& chattr +C n1 && cp -a n1.made");
    if let Err(why) = bare.mount_by(&[place]) {
        return skipped(&why);
    }
    bare.start(1, &[]);
    bare.run(&["append"], &lines(0, 1000)).expect(0);
    bare.fill(1, u64::MAX);
    wait_for("the node to be full", || {
        let done = bare.run(&["append", "--timeout", "5s"], &lines(1000, 5000));
        (done.code() == 4).then_some(())
    });
    bare.kill(1);
    bare.start(1, &[]);
    assert!(bare.run(&["read", "--until", "1000"], b"").expect(0).stdout == lines(0, 1000));
    bare.run(&["trim", "--before", "500"], b"").expect(0);
    bare.free(1);
    wait_for("room again", || (bare.run(&["append"], b"more\n").code() == 0).then_some(()));
}

/// On btrfs, snapshot writes are buffered. Periodic syncs bound their dirty pages, whose writeback
/// would delay the syncs of the log.
#[test]
fn snapshot_on_btrfs_is_synced_at_intervals() {
    const INTERVAL_BYTES: usize = 4 << 20;
    const INTERVALS: usize = 3;

    if !works("mkfs.btrfs", &["--version"]) || !can_trace() {
        return skipped("mkfs.btrfs or strace is missing or not allowed here");
    }
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    if let Err(why) = bare.mount_by(&[btrfs(1, 400)]) {
        return skipped(&why);
    }

    let trace = bare.dir.join("syncs");
    bare.start(1, &["strace", "-f", "-qq", "-y", "-e", "trace=fdatasync", "-o", trace.to_str().expect("UTF-8")]);
    bare.run(&["append"], b"record\n").expect(0);
    bare.run(&["snapshot", "put", "state", "--offset", "1"], &vec![7; INTERVALS * INTERVAL_BYTES]).expect(0);

    let calls = std::fs::read_to_string(trace).expect("strace has written its output");
    let syncs = calls.lines().filter(|call| call.contains("/data/snapshot-")).count();
    assert!(syncs >= INTERVALS, "{calls}");
}

/// The data directory is in a container image. The first write to a file copies it, and file
/// descriptors that were opened before continue to read the old one.
#[test]
fn log_in_a_lower_layer_of_an_overlay_is_readable_at_once() {
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    let overlay = "cp -a n1 n1.made && mkdir n1.upper && mount -t tmpfs none n1.upper && mkdir n1.upper/files n1.upper/work && \
                   mount -t overlay overlay -o lowerdir=n1.made,upperdir=n1.upper/files,workdir=n1.upper/work n1";
    if let Err(why) = bare.mount_by(&[overlay.to_owned()]) {
        return skipped(&why);
    }
    bare.start(1, &[]);
    bare.run(&["append"], b"one\ntwo\n").expect(0);
    assert_eq!(bare.run(&["read", "--until", "2"], b"").expect(0).text(), "one\ntwo\n");
    assert_eq!(bare.says(1, "state"), "ok");
}

/// Reading a log of many segments maps few of them at a time, with few resident pages.
#[test]
fn few_segments_are_mapped_at_a_time() {
    const MAPPED_MAX: usize = 20;
    let mut bare = Bare::made(1, &["wal.segment_bytes=64K"]);
    bare.start(1, &[]);
    let text = lines(0, 80_000);
    bare.run(&["append", "--batch", "50"], &text).expect(0);
    assert!(bare.run(&["read", "--until", "80000"], b"").expect(0).stdout == text);
    let pid = bare.pid(1).expect("it runs");
    let segments = std::fs::read_dir(bare.path(1, "data")).expect("a directory").count();
    assert!(segments > 2 * MAPPED_MAX, "{segments}");
    wait_for("few maps", || {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("Linux tells");
        (maps.lines().filter(|line| line.ends_with(".seg")).count() <= MAPPED_MAX).then_some(())
    });
}

#[test]
fn direct_io_is_refused_on_large_sectors_and_snapshots_do_without_it() {
    let mut bare = Bare::made(1, &["wal.segment_bytes=1M"]);
    let commands = [
        "truncate -s 400M image && device=$(losetup -f --show -b 16384 image) && mv n1 made && mkdir n1",
        "{ mkfs.xfs -q -b size=16384 -s size=16384 $device && mount $device n1; status=$?; losetup -d $device; }",
        "[ $status = 0 ] && cp -a made/. n1/",
    ];
    if let Err(why) = bare.mount_by(&commands.map(str::to_owned)) {
        return skipped(&format!("sectors of 16 KiB need XFS and Linux 6.15: {why}"));
    }
    bare.start_all();

    let state = vec![7; 3 << 20];
    bare.run(&["snapshot", "put", "state", "--offset", "0"], &state).expect(0);
    assert!(bare.run(&["snapshot", "get", "state"], b"").expect(0).stdout == state);

    bare.kill(1);
    let config = bare.path(1, "graven.toml");
    let text = std::fs::read_to_string(&config).expect("the configuration");
    std::fs::write(&config, text.replace("\nsegment_bytes", "\nsync = \"direct\"\nsegment_bytes")).expect("written");
    bare.try_start(1, &[]);
    assert_eq!(bare.wait(1, PATIENCE).code(), Some(2));
    assert!(bare.words(1).contains("in blocks of 4 KiB"), "{}", bare.words(1));
}

#[test]
fn a_node_is_replaced_in_a_directory_that_is_a_mount_point() {
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    if let Err(why) = bare.mount_by(&["mount -t tmpfs none n1 && mkdir n1/lost+found".to_owned()]) {
        return skipped(&why);
    }
    let program = env!("CARGO_BIN_EXE_graven");

    // The disk is new at first, then has a node, and then a replaced node too.
    for _ in 0..3 {
        bare.remount(&format!("'{program}' init --join n1=127.0.0.1:9 --dir . --replace --set {SMALL_SEGMENTS}"));
    }

    for file in ["lost+found", "graven.toml", "data", "replaced/by-3/data", "replaced/by-4/graven.toml"] {
        assert!(bare.path(1, file).exists(), "{file}");
    }
}
