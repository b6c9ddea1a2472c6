//! The diagnostic log of a running node. A bounded queue passes the lines to a thread that writes
//! them to stderr or to a file.
//!
//! stderr is often a pipe. A write blocks while nothing reads the pipe, or while the disk of the
//! log file hangs, and a thread that serves the cluster must not wait for that. If the queue is
//! full, lines are dropped and counted, and the next written line reports the number.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use graven_node::Counter;
use tracing::warn;

/// Capacity of the queue of log lines. It is many times the number of lines that an election
/// produces.
const LINES_MAX: usize = 1024;
/// Longer lines are truncated, so that the queue holds at most 16 MiB.
const LINE_BYTES_MAX: usize = 16 << 10;
/// How long an exiting process waits until its last lines are written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before retrying a write to a full pipe. Needed only if another process has made the pipe
/// non-blocking.
const FULL_PIPE_PAUSE: Duration = Duration::from_millis(10);

/// A handle that queues log lines for the writing thread. Clones share the queue.
#[derive(Clone)]
pub(crate) struct NodeLog {
    queue: SyncSender<Entry>,
    dropped: Counter,
}

enum Entry {
    Line(Vec<u8>),
    /// A line for stderr, even if the log goes to a file.
    Stderr(Vec<u8>),
    /// Switches the log to this file. `None` reopens the current file.
    Open(Option<PathBuf>),
    /// Asks the writing thread to reply once all earlier entries are written.
    Flush(SyncSender<()>),
}

/// The process-wide log, through which the SIGHUP handler reopens the log file.
static OF_PROCESS: OnceLock<NodeLog> = OnceLock::new();

/// Reopens the log file, after log rotation has moved it away.
pub(crate) fn reopen() {
    if let Some(log) = OF_PROCESS.get() {
        log.send(Entry::Open(None));
    }
}

pub(crate) fn dropped() -> Counter {
    OF_PROCESS.get().map(|log| log.dropped.clone()).unwrap_or_default()
}

impl NodeLog {
    /// Starts the writing thread, which writes to stderr until [`NodeLog::use_file`].
    pub(crate) fn start() -> io::Result<NodeLog> {
        // Writes to a duplicate of the descriptor, not to `io::stderr()`, because a blocked write
        // would hold the lock of `io::stderr()` forever.
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let log = NodeLog::writing_to(stderr)?;
        Ok(OF_PROCESS.get_or_init(|| log).clone())
    }

    fn writing_to(stderr: File) -> io::Result<NodeLog> {
        let (queue, entries) = sync_channel(LINES_MAX);
        let dropped = Counter::default();
        let writer = Writer { stderr, file: None, dropped: dropped.clone(), told: 0 };
        std::thread::Builder::new().name("graven-stderr".to_owned()).spawn(move || writer.run(&entries))?;
        Ok(NodeLog { queue, dropped })
    }

    /// Sends all further log lines to the file at `path` instead of stderr.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(crate) fn use_file(&self, path: &Path) -> io::Result<()> {
        open(path)?;
        self.send(Entry::Open(Some(path.to_owned())));
        Ok(())
    }

    /// Writes a last line to stderr, and waits up to [`FLUSH_TIMEOUT`] until everything is written.
    pub(crate) fn finish(&self, last: Option<String>) {
        if let Some(line) = last {
            self.send(Entry::Stderr(format!("{line}\n").into_bytes()));
        }
        let (written, is_written) = sync_channel(1);
        self.send(Entry::Flush(written));
        // A timeout is ignored: the process must exit even if nothing reads its log.
        let _ = is_written.recv_timeout(FLUSH_TIMEOUT);
    }

    /// Queues `entry` without blocking. If the queue is full, drops the entry and counts it.
    fn send(&self, entry: Entry) {
        if self.queue.try_send(entry).is_err() {
            self.dropped.add(1);
        }
    }
}

impl Write for NodeLog {
    /// Queues `bytes` as one log line. The tracing formatter writes each line with a single call.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut line = bytes[..bytes.len().min(LINE_BYTES_MAX)].to_vec();
        if line.len() < bytes.len() {
            line.push(b'\n');
        }
        self.send(Entry::Line(line));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Writer {
    stderr: File,
    file: Option<(PathBuf, File)>,
    dropped: Counter,
    /// How many of the dropped lines have already been reported in a warning.
    told: u64,
}

impl Writer {
    fn run(mut self, entries: &Receiver<Entry>) {
        while let Ok(entry) = entries.recv() {
            match entry {
                Entry::Line(line) => {
                    let to = self.file.as_ref().map_or(&self.stderr, |(_, file)| file);
                    if !write_line(to, &line) {
                        self.dropped.add(1);
                        continue;
                    }
                }
                Entry::Stderr(line) => drop(write_line(&self.stderr, &line)),
                Entry::Open(path) => self.open(path),
                // Sending the reply fails if the waiting thread has timed out, which is harmless.
                Entry::Flush(written) => drop(written.send(())),
            }

            let dropped = self.dropped.now();
            if dropped > self.told {
                let lines = dropped - self.told;
                self.told = dropped;
                // The warning about dropped lines is queued like any other log line. The queue has
                // room again by now.
                warn!(lines, "lines of this log were dropped because it could not be written for a while");
            }
        }
    }

    fn open(&mut self, path: Option<PathBuf>) {
        let Some(path) = path.or_else(|| self.file.as_ref().map(|(path, _)| path.clone())) else { return };
        match open(&path) {
            Ok(file) => self.file = Some((path, file)),
            Err(cause) => warn!("cannot open {}: {cause}; the log goes on where it was", path.display()),
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    graven_wal::owner::open_or_create(path, File::options().append(true).mode(0o644))
}

/// Writes all of `line`, waiting while a pipe is full. Returns `false` on an error such as a closed
/// pipe or a full disk.
fn write_line(mut to: &File, mut line: &[u8]) -> bool {
    while !line.is_empty() {
        match to.write(line) {
            Ok(0) => return false,
            Ok(count) => line = &line[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(FULL_PIPE_PAUSE),
            Err(_) => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn a_pipe_that_nothing_reads_costs_lines_and_no_time() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let mut log = NodeLog::writing_to(File::from(std::os::fd::OwnedFd::from(writer))).expect("a thread");
        let line = [b'x'; 1000];
        // Writes more lines than the pipe and the queue can hold together.
        for _ in 0..2 * LINES_MAX {
            log.write_all(&line).expect("never fails");
        }
        let dropped = log.dropped.now();
        assert!(dropped > 0, "the queue has a bound");
        drop(log);
        let mut written = Vec::new();
        reader.read_to_end(&mut written).expect("the thread ends with its queue");
        assert_eq!(written.len() as u64, (2 * LINES_MAX as u64 - dropped) * line.len() as u64);
    }

    #[test]
    fn a_file_that_was_moved_away_is_opened_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, moved) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut log = NodeLog::writing_to(tempfile::tempfile().expect("a file")).expect("a thread");
        log.use_file(&path).expect("opened");
        log.write_all(b"one\n").expect("never fails");
        log.finish(None);
        std::fs::rename(&path, &moved).expect("moved");
        log.send(Entry::Open(None));
        log.write_all(b"two\n").expect("never fails");
        log.finish(None);
        let read = |path| std::fs::read_to_string(path).expect("there");
        assert_eq!((read(moved), read(path)), ("one\n".to_owned(), "two\n".to_owned()));
    }
}
