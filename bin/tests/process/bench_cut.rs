//! `graven bench cut`: its results and refusals, on files that the tests change by hand. Chaos
//! runs it under real power cuts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use graven_test_support::skipped;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{Done, PATIENCE, finish, graven, wait_for_exit};

/// A directory on a disk, since a temporary directory may be in memory.
pub(crate) fn dir_on_disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

fn step(name: &str, dir: &Path) -> Command {
    let mut command = graven();
    command.args(["bench", "cut", name, "--json", "--dir"]).arg(dir);
    command
}

/// A running `write`, and its lines so far.
pub(crate) struct Writer {
    pub(crate) child: Child,
    stdout: BufReader<ChildStdout>,
    lines: String,
}

impl Writer {
    /// Starts `write`, and waits for the lines of `items` items.
    pub(crate) fn start(dir: &Path, sync: &str, items: usize) -> Writer {
        let mut child = step("write", dir).args(["-q", "--sync", sync]).stdout(Stdio::piped()).spawn().expect("starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        let mut lines = String::new();
        for _ in 0..=items {
            assert!(stdout.read_line(&mut lines).expect("readable") > 0, "write has ended");
        }
        Writer { child, stdout, lines }
    }

    /// Returns all lines.
    pub(crate) fn kill(mut self) -> String {
        self.child.kill().and_then(|()| self.child.wait()).expect("killed");
        self.stdout.read_to_string(&mut self.lines).expect("readable");
        self.lines
    }
}

fn killed_run(dir: &Path, items: usize) -> String {
    Writer::start(dir, "fdatasync", items).kill()
}

fn verify(dir: &Path, lines: &str) -> Done {
    finish(&mut step("verify", dir), lines.as_bytes())
}

fn report(done: &Done) -> Value {
    serde_json::from_slice(&done.stdout).expect("JSON")
}

#[track_caller]
fn expect_refusal(done: Done, cause: &str) {
    let done = done.expect(2);
    assert!(done.stderr.contains(cause) && done.stdout.is_empty(), "{}", done.stderr);
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths =
        fs::read_dir(dir.join("graven-cut")).expect("the run's directory").map(|entry| entry.expect("listed").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("readable"))).collect()
}

/// Overwrites bytes in the first of the run's files whose name contains `name`.
fn overwrite(dir: &Path, name: &str, at: u64, bytes: &[u8]) {
    let is_wanted = |path: &PathBuf| path.file_name().is_some_and(|found| found.to_string_lossy().contains(name));
    let path = files(dir).into_keys().find(is_wanted).expect("such a file");
    File::options().write(true).open(path).and_then(|file| file.write_all_at(bytes, at)).expect("written");
}

#[test]
fn a_killed_writer_is_inconclusive_and_its_files_are_removed() {
    let dir = dir_on_disk();
    let lines = killed_run(dir.path(), 20);

    let done = verify(dir.path(), &format!("{lines}{{\"run\":")).expect(4);

    let acknowledged = lines.lines().count() - 1;
    assert_eq!(report(&done), json!({"result": "inconclusive", "acknowledged": acknowledged, "lost": 0, "lost_ms": 0}));
    assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 0);
}

#[test]
fn files_of_others_stay_in_the_directory_of_a_run() {
    let dir = dir_on_disk();
    let lines = killed_run(dir.path(), 20);
    let notes = dir.path().join("graven-cut/notes.txt");
    fs::write(&notes, "pulled the plug").expect("written");

    verify(dir.path(), &lines).expect(4);

    assert_eq!(Vec::from_iter(files(dir.path()).into_keys()), [notes]);
    expect_refusal(finish(&mut step("write", dir.path()), b""), "no run, but other files such as notes.txt");
}

#[test]
fn another_file_system_at_the_mount_point_is_not_accused() {
    let dir = dir_on_disk();
    let lines = killed_run(dir.path(), 20);
    fs::remove_dir_all(dir.path().join("graven-cut")).expect("removed");

    let (first, acks) = lines.split_once('\n').expect("several lines");
    let mut header: Value = serde_json::from_str(first).expect("JSON");
    header["file_system_id"] = json!(1);

    expect_refusal(verify(dir.path(), &format!("{header}\n{acks}")), "another file system");
}

#[test]
fn a_run_that_has_lost_only_unsynced_data_has_held_even_after_releases() {
    let dir = dir_on_disk();
    let lines = killed_run(dir.path(), 5000);
    assert!(!dir.path().join("graven-cut/0000000000000001.seg").exists(), "the first segment is released");
    overwrite(dir.path(), "control", 0, &[0; 8]);

    let without_last_lines = String::from_iter(lines.split_inclusive('\n').take(3000));
    let done = verify(dir.path(), &without_last_lines).expect(0);

    assert_eq!(report(&done), json!({"result": "held", "acknowledged": 2999, "lost": 0, "lost_ms": 0}));
    assert!(!dir.path().join("graven-cut").exists());
}

#[test]
fn a_damaged_item_is_lost_and_its_files_stay_as_they_are() {
    let dir = dir_on_disk();
    let lines = killed_run(dir.path(), 100);
    overwrite(dir.path(), ".seg", 8192, &[0xff; 512]);
    let before = files(dir.path());

    let report = report(&verify(dir.path(), &lines).expect(6));

    assert_eq!(report["result"], "lost");
    assert!((1..=4).contains(&report["lost"].as_u64().expect("a number")), "{report}");
    assert!(report["lost_ms"].as_u64().expect("a number") > 0, "{report}");
    expect_refusal(finish(&mut step("write", dir.path()), b""), "that lost data");
    assert!(files(dir.path()) == before);
}

#[test]
fn a_missing_run_is_lost_unless_verify_has_removed_it() {
    let dir = dir_on_disk();
    let vanished = killed_run(dir.path(), 1);
    fs::remove_dir_all(dir.path().join("graven-cut")).expect("removed");
    let report = report(&verify(dir.path(), &vanished).expect(6));
    assert_eq!(report["lost"], report["acknowledged"]);

    let other_host = vanished.replacen("\"host\":\"", "\"host\":\"other-", 1);
    expect_refusal(verify(dir.path(), &other_host), "from the host other-");

    if let Err(error) = rustix::fs::setxattr(dir.path(), "user.test", b"", rustix::fs::XattrFlags::empty()) {
        return skipped(&format!("no extended attributes in {}: {error}", dir.path().display()));
    }
    let verified = killed_run(dir.path(), 1);
    verify(dir.path(), &verified).expect(4);
    expect_refusal(verify(dir.path(), &verified), "was verified before");
}

#[test]
fn mistakes_of_the_user_are_refused_and_remove_nothing() {
    let dir = dir_on_disk();
    let earlier = killed_run(dir.path(), 1);
    verify(dir.path(), &earlier).expect(4);

    let writer = Writer::start(dir.path(), "fdatasync", 1);
    expect_refusal(verify(dir.path(), &writer.lines), "still runs");
    expect_refusal(finish(&mut step("write", dir.path()), b""), "still runs");
    let lines = writer.kill();
    let before = files(dir.path());

    let other_mount = lines.replacen("\"mount_point\":\"", "\"mount_point\":\"/other", 1);
    expect_refusal(verify(dir.path(), &other_mount), "mount the tested file system");
    expect_refusal(verify(dir.path(), ""), "no complete line");
    expect_refusal(verify(dir.path(), &lines[..20]), "no complete line");
    expect_refusal(verify(dir.path(), &earlier), "holds another run");
    expect_refusal(verify(&dir.path().join("missing"), &lines), "give --dir as for `write`");
    expect_refusal(finish(&mut step("write", dir.path()), b""), "was not verified");
    expect_refusal(finish(&mut step("write", &dir.path().join("missing")), b""), "no such directory");
    assert!(files(dir.path()) == before);
}

#[test]
fn write_refuses_a_stdout_on_the_tested_file_system() {
    let dir = dir_on_disk();
    let acks = File::create(dir.path().join("acks")).expect("created");

    let output = step("write", dir.path()).args(["--seconds", "0.01"]).stdout(acks).output().expect("runs");

    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("a file on the tested file system"));
    assert!(!dir.path().join("graven-cut").exists());
}

#[test]
fn write_ends_when_stdout_is_closed_or_its_time_is_over() {
    let dir = dir_on_disk();
    let Writer { mut child, stdout, lines } = Writer::start(dir.path(), "fdatasync", 1);
    drop(stdout);
    assert_eq!(wait_for_exit(&mut child, PATIENCE).code(), Some(0));
    verify(dir.path(), &lines).expect(4);

    let done = finish(step("write", dir.path()).args(["--seconds", "0.01"]), b"").expect(0);
    verify(dir.path(), &done.text()).expect(4);
}
