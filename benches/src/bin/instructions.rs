//! Counts the instructions per record on the two hot paths with valgrind's callgrind, and compares
//! them with stored values:
//!
//! ```sh
//! # Compare with benches/instructions.txt:
//! cargo run --profile bench -p graven-benches --bin instructions
//! # Replace the stored values:
//! cargo run --profile bench -p graven-benches --bin instructions -- --note
//! ```
//!
//! Unlike times, these numbers are the same in each run, whatever else the machine does. They do
//! not include waiting, the kernel and cache misses.

use std::error::Error;
use std::process::Command;

use graven_benches::{Leader, Reading};

const NOTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.txt");
const RECORD_BYTES: usize = 256;
/// Number of frames to measure, after as many to warm up.
const FRAMES: u64 = 500;

/// A measured path: its name, the records in a frame, and the function that runs it.
type Path = (&'static str, u64, fn(u64));

const PATHS: [Path; 6] = [
    ("append, one node, 1 in a frame", 1, |records| append(1, records)),
    ("append, three nodes, 1 in a frame", 1, |records| append(3, records)),
    ("append, one node, 64 in a frame", 64, |records| append(1, records)),
    ("append, three nodes, 64 in a frame", 64, |records| append(3, records)),
    ("read, 1 in a frame", 1, read),
    ("read, 64 in a frame", 64, read),
];

fn append(nodes: u64, records: u64) {
    let mut leader = Leader::new(nodes, records);
    for _ in 0..FRAMES {
        let groups = leader.next_groups(RECORD_BYTES);
        leader.append(groups);
    }
    for _ in 0..FRAMES {
        let groups = leader.next_groups(RECORD_BYTES);
        assert_eq!(counted_append(&mut leader, groups), records);
    }
}

fn read(records: u64) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut reading = Reading::new(dir.path(), FRAMES, records as u32, RECORD_BYTES);
    while reading.read_next() > 0 {}
    let mut read = 0;
    while read < FRAMES * records {
        read += counted_read(&mut reading);
    }
}

/// Callgrind counts instructions only while a function named `counted_*` runs.
#[inline(never)]
fn counted_append(leader: &mut Leader, groups: Vec<graven_frame::Group>) -> u64 {
    leader.append(groups)
}

/// Counted like [`counted_append`].
#[inline(never)]
fn counted_read(reading: &mut Reading) -> u64 {
    reading.read_next()
}

fn main() -> Result<(), Box<dyn Error>> {
    let argument = std::env::args().nth(1);
    match argument.as_deref() {
        None | Some("--note") => {}
        Some(name) => {
            let (_, records, run) = PATHS.iter().find(|(known, ..)| *known == name).ok_or("no such path")?;
            run(*records);
            return Ok(());
        }
    }
    let noted = std::fs::read_to_string(NOTED).unwrap_or_default();
    let mut text = String::from("# Instructions a record of 256 bytes; see benches/src/bin/instructions.rs.\n");
    for (name, records, _) in PATHS {
        let now = count(name)? / (FRAMES * records);
        let line = format!("{name}: {now}\n");
        let before = noted.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse::<u64>().ok());
        let change = before.map_or_else(String::new, |before| {
            format!(" (noted: {before}, {:+.1} %)", (now as f64 / before as f64 - 1.0) * 100.0)
        });
        println!("{}{change}", line.trim_end());
        text.push_str(&line);
    }
    if argument.is_some() {
        std::fs::write(NOTED, text)?;
    }
    Ok(())
}

/// Runs a path in a separate process under valgrind, and returns its instruction count.
fn count(name: &str) -> Result<u64, Box<dyn Error>> {
    let output = Command::new("valgrind")
        .args([
            "--tool=callgrind",
            "--callgrind-out-file=/dev/null",
            "--collect-atstart=no",
            "--toggle-collect=*counted_*",
        ])
        .arg(std::env::current_exe()?)
        .arg(name)
        .output()
        .map_err(|cause| format!("valgrind does not start: {cause}"))?;
    let told = String::from_utf8_lossy(&output.stderr);
    let collected = told.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    match collected {
        Some(count) if output.status.success() && count > 0 => Ok(count),
        _ => Err(format!("{name} was not counted: {told}").into()),
    }
}
