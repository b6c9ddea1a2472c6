//! `bench fsync`, `bench cut` and `doctor` on real mounts and loop devices, each in
//! namespaces of its own.

use graven_test_support::{isolated, skipped};
use serde_json::Value;

use crate::bench_cut::dir_on_disk;
use crate::common::{Done, finish};

/// Shell functions. `ext4 IMAGE DIR [,OPTIONS]` mounts a new file system on a loop device, which
/// the kernel frees with the namespace.
const FUNCTIONS: &str = r#"
ext4() { mkdir -p $2 && truncate -s 150M $1 && mkfs.ext4 -q $1 && mount -o loop$3 $1 $2; }
tmpfs() { mkdir -p $1 && mount -t tmpfs none $1; }
overlay() { mkdir -p lower $1/upper $1/work $2 && mount -t overlay -o lowerdir=lower,upperdir=$PWD/$1/upper,workdir=$PWD/$1/work$3 none $2; }
"#;

/// Runs the shell commands `mounts` and then `script`, in which `$0` is the program. `None` if the
/// test is skipped.
fn after_mounts(mounts: &str, script: &str) -> Option<Done> {
    let dir = dir_on_disk();
    let script = format!("{FUNCTIONS}\n{{ {mounts}; }} >/dev/null || exit\necho mounted >&2\n{script}");
    let mut command = isolated("sh");
    command.args(["-c", r#"exec unshare -m -n sh -c "$1" "$0""#, env!("CARGO_BIN_EXE_graven"), &script]);

    let done = finish(command.current_dir(dir.path()), b"");
    if !done.stderr.contains("mounted\n") {
        skipped(&format!("cannot mount file systems here: {}", done.stderr.trim()));
        return None;
    }
    Some(done)
}

/// Checks the evidence that `bench fsync` finds for the directory `d`, and returns its report.
#[track_caller]
fn expect_basis(mounts: &str, basis: &str) -> Option<Value> {
    let done = after_mounts(mounts, r#""$0" bench fsync --json --dir d --size 4M --writers 1 --seconds 0.005"#)?;
    let report: Value = serde_json::from_slice(&done.expect(0).stdout).expect("JSON");
    assert_eq!(report["verdict"]["durability_basis"], basis, "{mounts}: {report}");
    Some(report)
}

#[test]
fn a_hidden_mount_is_not_judged() {
    expect_basis("tmpfs top/d && ext4 image top ,nobarrier && mkdir top/d && ln -s top/d d", "no_barriers");
}

#[test]
fn a_bind_mount_and_an_overlay_have_the_drive_below_them() {
    expect_basis("ext4 image disk && mkdir disk/part d && mount --bind disk/part d && umount disk", "flushes");
    expect_basis("ext4 image disk && overlay disk d", "flushes");
}

#[test]
fn hazards_are_found_below_loop_devices_and_overlays() {
    expect_basis("tmpfs memory && ext4 memory/image d", "memory");
    expect_basis("tmpfs memory && overlay memory d", "memory");
    expect_basis("ext4 image outer ,nobarrier && ext4 outer/image d", "no_barriers");
}

#[test]
fn a_layer_that_is_out_of_sight_gives_no_evidence() {
    expect_basis("tmpfs memory && ext4 memory/image d && rm memory/image", "untested");
    expect_basis("ext4 image disk && overlay disk d && tmpfs disk && mkdir disk/upper", "untested");
}

#[test]
fn btrfs_has_all_its_drives_without_their_paths() {
    // Detaching a device that is in use only marks it, so that the kernel frees it later.
    let mounts = "truncate -s 200M one two && mkdir d && a=$(losetup -f --show one) && b=$(losetup -f --show two) && \
        mkfs.btrfs -q $a $b && mount -o device=$b $a d; status=$?; losetup -d $a $b; \
        [ $status = 0 ] && mount --bind /dev/null $a && mount --bind /dev/null $b";
    if let Some(report) = expect_basis(mounts, "flushes") {
        assert_eq!(report["drives"].as_array().map(Vec::len), Some(2), "{report}");
    }
}

#[test]
fn cut_names_the_barriers_that_were_off_during_its_run() {
    let script = r#""$0" bench cut write -q --dir d --seconds 0.01 >acks && mount -o remount,barrier d &&
        "$0" bench cut verify -q --dir d <acks"#;
    if let Some(done) = after_mounts("ext4 image d ,nobarrier", script) {
        assert_eq!(done.stderr.matches("the mount option nobarrier").count(), 2, "{}", done.stderr);
        done.expect(4);
    }
}

#[test]
fn doctor_has_the_evidence_of_the_benchmarks() {
    let script = r#""$0" init -q --dir d/k --node n1=127.0.0.1:5470 --set wal.segment_bytes=1M >/dev/null &&
        "$0" doctor --json --timeout 100ms --config d/k/n1/graven.toml"#;
    for (mounts, finding) in
        [("tmpfs memory && ext4 memory/image d", "ext4 on tmpfs"), ("ext4 image d ,nobarrier", "ext4 without flushes")]
    {
        if let Some(done) = after_mounts(mounts, script) {
            assert!(done.text().contains(finding), "{done:?}");
        }
    }
}
