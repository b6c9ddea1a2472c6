//! Appends that go on while a test changes its cluster, and the check that all of them arrived.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::common::{Dev, PATIENCE, wait_for, wait_for_exit};

/// Appends numbered lines until it is stopped.
pub(crate) struct Load {
    child: Child,
    stop: Arc<AtomicBool>,
    feeder: JoinHandle<u64>,
    acks: JoinHandle<u64>,
}

impl Load {
    pub(crate) fn start(dev: &Dev) -> Load {
        let mut child = dev
            .command(&["append", "--acks"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("starts");
        let mut stdin = child.stdin.take().expect("piped");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let feeder = std::thread::spawn(move || {
            let mut lines = 0_u64;
            while !stopped.load(Ordering::Relaxed) {
                for _ in 0..10 {
                    writeln!(stdin, "{lines}").expect("the command reads");
                    lines += 1;
                }
                // Limits the rate to keep the log small.
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            lines
        });
        let acks = std::thread::spawn(move || {
            let ranges = stdout.lines().map(|line| line.expect("a line"));
            ranges.fold(0, |next, range| {
                let (first, last) = range.split_once("..").expect("F..L");
                assert_eq!(first.parse(), Ok(next), "acknowledged out of order");
                last.parse::<u64>().expect("an offset") + 1
            })
        });
        Load { child, stop, feeder, acks }
    }

    /// Ends the input. Checks that all lines were acknowledged, and returns their number.
    pub(crate) fn end(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let lines = self.feeder.join().expect("feeds");
        let status = wait_for_exit(&mut self.child, PATIENCE);
        let mut stderr = String::new();
        self.child.stderr.take().expect("piped").read_to_string(&mut stderr).expect("stderr is read");
        assert_eq!(status.code(), Some(0), "no append fails under a session: {stderr}");
        assert_eq!(self.acks.join().expect("counts"), lines);
        lines
    }
}

pub(crate) fn is_whole(dev: &Dev, node: &str, lines: u64) {
    wait_for("the node to have everything", || {
        let read = dev.run(&["read", "--node", node, "--until", &lines.to_string(), "--format", "raw"]);
        let text = (read.code() == 0).then(|| read.text())?;
        (text.lines().count() as u64 == lines).then(|| {
            assert!(text.lines().zip(0..).all(|(line, number)| line == number.to_string()), "{node} has other records");
        })
    });
}
