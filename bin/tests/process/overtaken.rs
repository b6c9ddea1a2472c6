//! Readers that a trim overtakes: a read is whole, or says where a program sees it that it is not.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Stdio};

use rand::RngExt;
use rand::rngs::StdRng;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, seeded, wait_for_exit};
use crate::http::has_curl;

/// Together far more than the windows and buffers between a node and a reader's pipe hold.
const RECORDS: usize = 640;
const RECORD_BYTES: usize = 100_000;

/// A `graven read` whose output is not consumed after its first record.
struct Reader {
    options: String,
    from: usize,
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Reader {
    fn start(dev: &Dev, options: &str, random: &mut StdRng) -> Reader {
        let mut options = options.to_owned();
        let from = random.random_range(0..3);
        if from > 0 {
            options += &format!(" --from {from}");
        }
        if random.random() {
            options += &format!(" --follow --until {RECORDS}");
        }

        let mut command = dev.command(&["read", "-q"]);
        command.args(options.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        assert!(!stdout.fill_buf().expect("read").is_empty(), "{options}");
        Reader { options, from, child, stdout }
    }

    fn check(self) {
        let Reader { options, from, mut child, stdout } = self;
        let lines = stdout.lines().map(|line| line.expect("text"));
        let (records, notices): (Vec<_>, Vec<_>) = lines.partition(|line| line.len() >= RECORD_BYTES);
        let code = wait_for_exit(&mut child, PATIENCE).code();
        let mut stderr = String::new();
        child.stderr.take().expect("piped").read_to_string(&mut stderr).expect("text");
        assert!(records.len() < RECORDS - from, "{options} was not overtaken");

        let is_json = options.contains("json");
        let goes_on = options.contains("--skip-trimmed");
        assert_eq!(code, Some(if goes_on { 0 } else { 4 }), "{options}: {stderr}");

        let report = if goes_on && is_json { notices.concat() } else { stderr };
        assert!(report.contains("trimmed"), "{options}: {report}");
    }
}

#[test]
fn every_overtaken_read_reports_its_loss() {
    let mut random = seeded();
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let input = format!("{}\n", "x".repeat(RECORD_BYTES)).repeat(RECORDS);
    dev.run_with(&["append", "--stream", "s"], input.as_bytes()).expect(0);

    let mut readers = Vec::new();
    for source in ["", "--stream s", "--topic s", "--prefix s"] {
        for output in ["", "--format json", "--format json --skip-trimmed"] {
            readers.push(Reader::start(&dev, &format!("{source} {output}"), &mut random));
        }
    }

    let before = random.random_range(RECORDS - 20..RECORDS);
    dev.run(&["trim", "--before", &before.to_string()]).expect(0);
    readers.into_iter().for_each(Reader::check);
}

#[test]
fn a_stream_that_comes_and_goes_after_the_end_of_a_read_is_no_loss() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let input = format!("{}\n", "x".repeat(RECORD_BYTES)).repeat(RECORDS);
    dev.run_with(&["append", "--stream", "s/kept"], input.as_bytes()).expect(0);

    // The command might reconnect, and the next node could not tell when the stream began.
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--fail", "--noproxy", "*", &dev.url(1, "/v1/log?prefix=s/")]);
    let mut child = curl.stdout(Stdio::piped()).spawn().expect("starts");
    let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
    assert!(!stdout.fill_buf().expect("read").is_empty());
    dev.run_with(&["append", "--stream", "s/brief"], b"later\n").expect(0);
    dev.run(&["stream", "drop", "s/brief"]).expect(0);

    assert_eq!(stdout.lines().count(), RECORDS);
    assert!(wait_for_exit(&mut child, PATIENCE).success());
}

#[test]
fn a_prefix_reports_the_loss_in_a_new_stream_that_ends_like_an_earlier_one_of_its_name() {
    let mut random = seeded();
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let input = format!("{}\n", "x".repeat(RECORD_BYTES)).repeat(RECORDS);
    dev.run_with(&["append", "--stream", "s/kept"], input.as_bytes()).expect(0);

    for (name, is_dropped) in [("s/dropped", true), ("s/trimmed", false)] {
        let records: usize = random.random_range(1..5);
        let fill = || _ = dev.run_with(&["append", "--stream", name], "a\n".repeat(records).as_bytes()).expect(0);
        fill();
        dev.run(&["stream", "drop", name]).expect(0);

        let count = (RECORDS + 1).to_string();
        let mut command = dev.command(&["read", "--prefix", "s/", "--follow", "--count", &count]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        assert!(!stdout.fill_buf().expect("read").is_empty());

        fill();
        if is_dropped {
            dev.run(&["stream", "drop", name]).expect(0);
        } else {
            dev.run(&["stream", "trim", name, "--before", &records.to_string()]).expect(0);
        }
        dev.run_with(&["append", "--stream", "s/last"], b"ends a read that misses the loss\n").expect(0);

        assert!(stdout.lines().count() <= RECORDS, "{name}");
        assert_eq!(wait_for_exit(&mut child, PATIENCE).code(), Some(4), "{name}");
        dev.run(&["stream", "drop", "s/last"]).expect(0);
    }
}

#[test]
fn the_gaps_of_a_dropped_stream_are_no_loss() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    for record in ["a\n", "b\n"] {
        dev.run_with(&["append"], record.as_bytes()).expect(0);
        dev.run_with(&["append", "--stream", "s"], b"dead\n").expect(0);
    }
    dev.run(&["stream", "drop", "s"]).expect(0);

    // Only whole segments leave the log.
    for _ in 0..3 {
        dev.run_with(&["append"], &[b'x'; 600_000]).expect(0);
        dev.run(&["archive", "now"]).expect(0);
        assert!(!dev.run(&["read", "--from", "0", "--format", "json"]).expect(0).text().contains("trimmed"));
    }

    let read = dev.run(&["read", "-q", "--cursor", "c", "--from", "0", "--until", "4"]).expect(0);
    assert_eq!((read.text().as_str(), read.stderr.as_str()), ("a\nb\n", ""));
    assert_eq!(dev.run(&["cursor", "get", "c"]).expect(0).text().trim(), "4");
}
