//! I/O errors under a real node: it ends with one line, and its next start trusts only what was
//! proven durable.

use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::process::Stdio;

use graven_test_support::skipped;

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, can_trace};
use crate::common::{PATIENCE, wait_for, wait_for_exit};

/// Records that a failing node acknowledged: the offset of each, and its line.
type Acknowledged = Vec<(usize, String)>;

/// Runs `graven append` with lines of this length until it fails. Adds the acknowledged ones to
/// `acknowledged`.
///
/// The input is far longer than needed, because the number of appends until the chosen system call
/// fails depends on the machine.
fn append_until_failure(bare: &Bare, line_bytes: usize, acknowledged: &mut Acknowledged) {
    let line = move |number: usize| format!("{number:0>line_bytes$}\n");
    let mut command = bare.command(&["append", "--acks", "--batch", "1", "--json", "--timeout", "2s"]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
    let mut stdin = child.stdin.take().expect("piped");
    let lines = (INPUT_BYTES / line_bytes).min(LINES_MAX);
    let feeding = std::thread::spawn(move || (0..lines).all(|at| stdin.write_all(line(at).as_bytes()).is_ok()));
    let (mut acks, mut stderr) = (String::new(), String::new());
    child.stdout.take().expect("piped").read_to_string(&mut acks).expect("acknowledgements");
    child.stderr.take().expect("piped").read_to_string(&mut stderr).expect("an error");
    assert_eq!(wait_for_exit(&mut child, PATIENCE).code(), Some(3), "{stderr}");
    assert!(!feeding.join().expect("no panic"), "the input ended first");
    let error: serde_json::Value = serde_json::from_str(stderr.lines().last().unwrap_or_default()).expect("JSON");
    let outcome = error["error"]["outcome"].as_str().expect("an outcome");
    assert!(["unknown", "refused"].contains(&outcome), "{error}");
    for (number, ack) in acks.lines().enumerate() {
        let ack: serde_json::Value = serde_json::from_str(ack).expect("JSON");
        let offset = ack["first"].as_u64().and_then(|first| usize::try_from(first).ok()).expect("an offset");
        acknowledged.push((offset, line(number)));
    }
}

/// [`fails_on`] for calls on any file.
fn fails(call: &str, when: &str, line_bytes: usize, words: &[&str]) {
    fails_on(0..0, call, when, line_bytes, words);
}

/// Runs a node whose calls of this name fail from the `when`th on, and appends lines of
/// `line_bytes` until it ends. Then restarts it without errors. If `segments` is not empty, only
/// calls on these files fail. The node's last line must contain one of `words`.
fn fails_on(segments: Range<u64>, call: &str, when: &str, line_bytes: usize, words: &[&str]) {
    if !can_trace() {
        return skipped("strace, which injects the failure, is missing or not allowed here");
    }
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    let (trace, inject) = (format!("trace={call}"), format!("inject={call}:error=EIO:when={when}"));
    // The node may end before it is ready, because the log thread prepares segments from the start.
    let files: Vec<String> =
        segments.map(|id| bare.dir.join(format!("n1/data/{id:016x}.seg")).display().to_string()).collect();
    let mut strace = vec!["strace", "-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject];
    files.iter().for_each(|file| strace.extend(["-P", file]));
    let _ = bare.try_start(1, &strace);
    let mut acknowledged = Acknowledged::new();
    wait_for("the failure", || {
        append_until_failure(&bare, line_bytes, &mut acknowledged);
        bare.has_ended(1).then_some(())
    });
    assert_eq!(bare.wait(1, PATIENCE).code(), Some(1));
    let complaints = bare.complaints(1);
    assert_eq!(complaints.len(), 1, "{}", bare.words(1));
    // Checkpoints make the same calls as segments. The order depends on the machine.
    for expected in [words, &["segment", "checkpoint"], &["Input/output error"]] {
        assert!(expected.iter().any(|word| complaints[0].contains(word)), "{complaints:?}");
    }

    bare.start(1, &[]);
    let read = bare.run(&["read", "--linearizable"], b"").expect(0).text();
    let read: Vec<&str> = read.split_inclusive('\n').collect();
    for (offset, line) in acknowledged {
        assert!(read.get(offset) == Some(&line.as_str()), "the acknowledged record {offset} is gone");
    }
}

/// Maximum input: bytes of long lines, or number of short ones.
const INPUT_BYTES: usize = 1 << 30;
const LINES_MAX: usize = 1_000_000;
/// Short lines need no new segments after the start, so nearly all writes are for records.
const SHORT: usize = 10;
/// A few long lines fill a segment, so segments are prepared during the appends.
const LONG: usize = 50_000;

#[test]
fn a_failed_sync_ends_the_node_with_one_line_and_loses_nothing_acknowledged() {
    // The creation of a segment includes a sync.
    fails("fdatasync", "100+", SHORT, &["sync", "create"]);
}

#[test]
fn a_failed_write_ends_the_node_with_one_line_and_loses_nothing_acknowledged() {
    fails("pwritev", "450+", SHORT, &["write", "zero-fill", "create"]);
}

#[test]
fn a_failed_write_while_segments_are_made_ready_ends_the_node_with_one_line() {
    fails("pwritev", "60+", LONG, &["zero-fill", "write", "create"]);
}

#[test]
fn a_failed_preparation_of_a_segment_ends_the_node_with_one_line() {
    // Checkpoints allocate space too. The order depends on the machine.
    fails_on(4..64, "fallocate", "1+", LONG, &["create"]);
}

#[test]
fn a_failed_sync_of_the_directory_ends_the_node_with_one_line() {
    fails("fsync", "4+", LONG, &["directory"]);
}

/// The log alone cannot distinguish a lost first segment from a trimmed one. The file `released`
/// can, whichever checkpoints exist.
#[test]
fn a_log_without_its_beginning_is_damage() {
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    bare.start(1, &[]);
    bare.run(&["append", "--chunk", "64K"], &vec![7; 4 << 20]).expect(0);
    bare.kill(1);
    std::fs::remove_file(bare.path(1, "data/0000000000000001.seg")).expect("the first segment");
    assert_eq!(bare.try_start(1, &[]), "");
    assert_eq!(bare.wait(1, PATIENCE).code(), Some(6));
    assert!(bare.words(1).contains("begins at entry"), "{}", bare.words(1));
}
