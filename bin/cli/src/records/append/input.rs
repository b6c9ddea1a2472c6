//! The input of `graven append`: files and stdin, split into records and combined into batches.
//!
//! A thread reads and splits the input into a [`Queue`]. The sender takes all waiting records as
//! soon as it can send another append request. A fast input therefore produces large append
//! requests, and the records of a slow input are sent immediately.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use graven_frame::MAX_META_BYTES;
use graven_net::client::Batch;
use graven_net::lock::lock;
use graven_net::text_file;
use graven_node::render::input::InputFormat;
use graven_protocol::record_meta::limited_bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Notify;

use crate::error::{CliResult, ErrorCode, Failure};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Split {
    /// Each line is a record; only LF ends a line.
    Lines,
    /// Each record has this many bytes; the last record may have fewer.
    Chunks(usize),
    /// The whole input is one record.
    Whole,
    /// Like `Lines`, but skips blank lines and byte order marks.
    JsonLines,
    /// Like `Whole`, but skips a leading byte order mark.
    JsonWhole,
}

impl Split {
    /// Converts `Lines` and `Whole` to their variants for JSON input.
    pub(crate) fn for_json(self) -> Split {
        match self {
            Split::Lines => Split::JsonLines,
            Split::Whole => Split::JsonWhole,
            other => other,
        }
    }
}

pub(crate) struct Source {
    name: String,
    is_stdin: bool,
    reader: Box<dyn Read + Send>,
    /// The size in bytes, for the progress bar. `None` for stdin and anything but a regular file.
    pub(crate) size: Option<u64>,
}

impl Source {
    fn stdin() -> Source {
        Source { name: "stdin".to_owned(), is_stdin: true, reader: Box::new(io::stdin()), size: None }
    }

    fn open(path: &Path) -> CliResult<Source> {
        if path.as_os_str() == "-" {
            return Ok(Source::stdin());
        }

        let failed = |error: io::Error| {
            let why = too_many_open(&error).unwrap_or_else(|| error.to_string());
            Failure::usage(format!("cannot open {}: {why}; nothing was sent", path.display()))
        };
        let file = File::open(path).map_err(failed)?;
        let meta = file.metadata().map_err(failed)?;
        if meta.is_dir() {
            return Err(Failure::usage(format!("{} is a directory; nothing was sent", path.display())));
        }

        let size = meta.is_file().then_some(meta.len());
        Ok(Source { name: path.display().to_string(), is_stdin: false, reader: Box::new(file), size })
    }
}

/// Opens all input files. `-` stands for stdin, which is also used if `files` is empty.
pub(crate) fn open_all(files: &[PathBuf]) -> CliResult<Vec<Source>> {
    if files.is_empty() {
        return Ok(vec![Source::stdin()]);
    }

    raise_open_files_limit();
    // Reserve some file descriptors while the inputs are opened, so that enough remain for
    // connecting to the cluster afterwards.
    let _reserved: Vec<_> = (0..CONNECTION_FILES).map(|_| File::open("/dev/null")).collect();
    files.iter().map(|path| Source::open(path)).collect()
}

/// File descriptors kept free for the client: enough for connections to seven nodes, with a margin.
const CONNECTION_FILES: usize = 24;

pub(crate) fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    // Ignore a failure to raise the limit on open files: if the old limit is too low, opening a
    // file will report an error.
    let _refused = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Advice for the user if `error` says that the process or the host has too many open files.
fn too_many_open(error: &io::Error) -> Option<String> {
    match Errno::from_io_error(error)? {
        Errno::MFILE => {
            let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            Some(format!(
                "all files are opened first, and this process may have {limit} open (`ulimit -Hn`); name fewer files at a time, or raise that limit"
            ))
        }
        Errno::NFILE => Some("this host has as many files open as it may (sysctl fs.file-max)".to_owned()),
        _ => None,
    }
}

fn is_stdin_closed() -> bool {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::empty())];
    poll(&mut fds, Some(&Timespec::default())).is_ok() && fds[0].revents().contains(PollFlags::HUP)
}

/// Limits for combining records into append requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grouping {
    /// Maximum number of records per append request (`--batch`).
    pub(crate) records: Option<u32>,
    /// The largest record that the cluster accepts.
    pub(crate) max_record_bytes: usize,
}

/// The queue of record batches that the input-reading thread passes to the sending task.
pub(crate) struct Queue {
    state: Mutex<State>,
    /// Wakes the reading thread when the sender has made room in the queue.
    room: Condvar,
    /// Wakes the sender when records arrive or the input ends.
    arrived: Notify,
    bytes_read: AtomicU64,
    ends_with_stdin: bool,
    grouping: Grouping,
    format: InputFormat,
}

#[derive(Default)]
struct State {
    batches: VecDeque<QueuedBatch>,
    bytes: usize,
    end: Option<CliResult>,
    /// Whether the reading thread has ended.
    has_read: bool,
    stopped: bool,
}

/// A queued batch of records. The newest batch in the queue may still grow.
struct QueuedBatch {
    batch: Batch,
    records: u32,
    bytes: usize,
    since: Instant,
}

/// Maximum bytes per append request without `--batch`: enough for full disk and network speed, and
/// cheap to retry.
const CALL_BYTES: usize = 1 << 20;
/// Maximum bytes per append request with `--batch`: the most that one atomic append may contain.
const LARGE_CALL_BYTES: usize = 16 << 20;
/// The reading thread pauses when this many bytes are queued. This much queued data keeps the
/// sending task busy while the next input is read.
const WAITING_BYTES: usize = 4 << 20;
const RECORD_OVERHEAD: usize = graven_frame::RECORD_HEADER_BYTES;
/// Maximum ratio between the size of a `read --format json` line and the size of its record. The
/// worst case is a record with tiny headers: JSON makes each ten times as large, and the line
/// contains the headers three times.
const JSON_GROWTH_MAX: usize = 24;
/// With `--batch`: how long a batch that is not full waits for more records. The documentation
/// promises at most 20 ms.
const LINGER: Duration = Duration::from_millis(10);

impl Queue {
    /// Starts the reading thread.
    pub(crate) fn start(
        sources: Vec<Source>,
        split: Split,
        format: InputFormat,
        grouping: Grouping,
    ) -> CliResult<Arc<Queue>> {
        let queue = Arc::new(Queue {
            state: Mutex::default(),
            room: Condvar::new(),
            arrived: Notify::new(),
            bytes_read: AtomicU64::new(0),
            ends_with_stdin: sources.last().is_some_and(|source| source.is_stdin),
            grouping,
            format,
        });

        let feeding = Arc::clone(&queue);
        std::thread::Builder::new()
            .name("input".to_owned())
            .spawn(move || {
                let result = sources.into_iter().try_for_each(|source| feeding.feed(source, split));
                let mut state = feeding.lock();
                state.has_read = true;
                state.end = Some(match result {
                    Ok(()) => Ok(()),
                    Err(Halt::Stopped) => Ok(()),
                    Err(Halt::Failed(failure)) => Err(failure),
                });
                drop(state);
                feeding.arrived.notify_one();
            })
            .map_err(|error| Failure::internal(format!("cannot start the reading thread: {error}")))?;
        Ok(queue)
    }

    /// The next batch of records to append, or `None` at the end of the input. An input error is
    /// returned once, after all records that preceded the error.
    pub(crate) async fn take(&self) -> CliResult<Option<Batch>> {
        loop {
            let until = {
                let mut state = self.lock();
                match self.ready_at(&state) {
                    Some(at) if at <= Instant::now() => return Ok(self.pop(&mut state)),
                    None if state.stopped => return Ok(None),
                    None if state.end.is_some() => return state.end.take().unwrap_or(Ok(())).map(|()| None),
                    at => at,
                }
            };

            match until {
                Some(at) => {
                    let _ = tokio::time::timeout_at(at.into(), self.arrived.notified()).await;
                }
                None => self.arrived.notified().await,
            }
        }
    }

    /// Like [`Queue::take`], but adds the further batches that are ready and fit into one request.
    pub(crate) async fn take_several(&self) -> CliResult<Option<Vec<Batch>>> {
        let Some(first) = self.take().await? else { return Ok(None) };
        let mut bytes = first.len_bytes();
        let mut batches = vec![first];

        let mut state = self.lock();
        while let Some(next) = state.batches.front() {
            bytes += next.bytes;
            if bytes > CALL_BYTES || self.ready_at(&state) > Some(Instant::now()) {
                break;
            }
            batches.extend(self.pop(&mut state));
        }
        Ok(Some(batches))
    }

    fn pop(&self, state: &mut State) -> Option<Batch> {
        let queued = state.batches.pop_front()?;
        state.bytes -= queued.bytes;
        self.room.notify_one();
        Some(queued.batch)
    }

    /// When the oldest queued batch may be sent. `None` if the queue is empty.
    fn ready_at(&self, state: &State) -> Option<Instant> {
        let first = state.batches.front()?;
        let waits = match self.grouping.records {
            Some(records) => {
                state.batches.len() == 1 && first.records < records && state.end.is_none() && !state.stopped
            }
            None => false,
        };
        Some(if waits { first.since + LINGER } else { first.since })
    }

    /// Stops reading, and discards the waiting records.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.stopped = true;
        state.batches.clear();
        state.bytes = 0;
        drop(state);
        self.room.notify_one();
        self.arrived.notify_one();
    }

    /// Whether the input has ended. A pipe ends when its writer closes it, even if the reading
    /// thread has not noticed that yet.
    pub(crate) fn has_ended(&self) -> bool {
        self.lock().has_read || (self.ends_with_stdin && is_stdin_closed())
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn feed(&self, mut source: Source, split: Split) -> Result<(), Halt> {
        let limit = self.grouping.max_record_bytes;
        let is_json = matches!(self.format, InputFormat::Json);
        let mut splitter =
            Splitter::new(split, if is_json { JSON_GROWTH_MAX * (limit + MAX_META_BYTES) } else { limit });

        loop {
            let room = splitter.room();
            let read = match source.reader.read(room) {
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    let what = format!("cannot read {}: {error}; all records before the error were sent", source.name);
                    return Err(Halt::Failed(Failure::internal(what)));
                }
            };
            self.bytes_read.fetch_add(read as u64, Ordering::Relaxed);

            let mut state = Some(self.wait_for_room()?);
            let push = |input: &[u8]| {
                // Check the queue's size for each record too, not only for each read: if large
                // headers are added to every record, a single read of the input can produce an
                // unbounded amount of data.
                if state.as_ref().is_some_and(|state| state.bytes >= WAITING_BYTES + LARGE_CALL_BYTES) {
                    drop(state.take());
                    self.arrived.notify_one();
                    state = self.wait_for_room().ok();
                }
                state.as_mut().map_or(Ok(()), |state| self.push(state, input))
            };
            let result = if read == 0 { splitter.finish(push) } else { splitter.advance(read, push) };
            drop(state);
            self.arrived.notify_one();

            result.map_err(|unfit| {
                Halt::Failed(match unfit {
                    BadRecord::TooLarge { size } => too_large(&source.name, size, limit),
                    BadRecord::Invalid(why) => invalid(&source.name, splitter.pieces, &why),
                })
            })?;
            if read == 0 {
                return Ok(());
            }
        }
    }

    fn wait_for_room(&self) -> Result<MutexGuard<'_, State>, Halt> {
        let mut state = self.lock();
        while state.bytes >= WAITING_BYTES && !state.stopped {
            state = self.room.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if state.stopped { Err(Halt::Stopped) } else { Ok(state) }
    }

    fn push(&self, state: &mut State, input: &[u8]) -> Result<(), BadRecord> {
        let Some((meta, payload)) = self.format.record(input).map_err(BadRecord::Invalid)? else { return Ok(()) };
        let size = limited_bytes(meta.len(), payload.len());
        if size > self.grouping.max_record_bytes {
            return Err(BadRecord::TooLarge { size });
        }

        let cost = meta.len() + payload.len() + RECORD_OVERHEAD;
        let (max_records, max_bytes) = match self.grouping.records {
            Some(records) => (records, LARGE_CALL_BYTES),
            None => (u32::MAX, CALL_BYTES),
        };
        let fits =
            state.batches.back().is_some_and(|queued| queued.records < max_records && queued.bytes + cost <= max_bytes);
        if !fits {
            state.batches.push_back(QueuedBatch { batch: Batch::new(), records: 0, bytes: 0, since: Instant::now() });
        }

        if let Some(open) = state.batches.back_mut() {
            open.batch.push_with_meta(meta, payload).map_err(|_| BadRecord::TooLarge { size })?;
            open.records += 1;
            open.bytes += cost;
            state.bytes += cost;
        }
        Ok(())
    }
}

enum Halt {
    Stopped,
    Failed(Failure),
}

fn too_large(name: &str, size: usize, limit: usize) -> Failure {
    let message = format!(
        "a record of {name} has more than {limit} bytes (max_record_bytes); it and all later records were not sent; use --chunk or raise the limit"
    );
    Failure::new(ErrorCode::TooLarge, message).with("limit", limit).with("size_at_least", size)
}

fn invalid(name: &str, line: u64, why: &str) -> Failure {
    Failure::usage(format!("line {line} of {name} {why}; it and all later records were not sent")).with("line", line)
}

/// Why a piece of input cannot become a record. All earlier records have been queued.
#[derive(Debug, PartialEq, Eq)]
enum BadRecord {
    TooLarge { size: usize },
    Invalid(String),
}

/// Splits a stream of bytes into records, in a buffer that grows up to the maximum record size.
struct Splitter {
    split: Split,
    limit: usize,
    buffer: Vec<u8>,
    filled: usize,
    /// Index of the first byte in `buffer` that has not been searched for a newline yet.
    searched: usize,
    /// The number of complete lines or chunks found in the input so far, including blank lines.
    pieces: u64,
}

/// Initial size of the read buffer. One read from a file fills the whole buffer, while one read
/// from a pipe returns at most 64 KiB.
const READ_BYTES: usize = 256 << 10;

impl Splitter {
    fn new(split: Split, limit: usize) -> Splitter {
        Splitter { split, limit, buffer: vec![0; READ_BYTES], filled: 0, searched: 0, pieces: 0 }
    }

    /// The free part of the buffer, to read into. Never empty.
    fn room(&mut self) -> &mut [u8] {
        if self.filled == self.buffer.len() {
            // The growth is bounded: `advance` fails as soon as an unfinished record exceeds the
            // size limit.
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
        &mut self.buffer[self.filled..]
    }

    /// Processes the bytes that were just read into the buffer; `read` is their count. Calls the
    /// callback `each` for every record that they complete.
    fn advance(&mut self, read: usize, mut each: impl FnMut(&[u8]) -> Result<(), BadRecord>) -> Result<(), BadRecord> {
        self.filled += read;
        let mut start = 0;
        match self.split {
            Split::Lines | Split::JsonLines => {
                while let Some(at) = memchr::memchr(b'\n', &self.buffer[self.searched..self.filled]) {
                    let end = self.searched + at;
                    self.emit(start, end, &mut each)?;
                    start = end + 1;
                    self.searched = start;
                }
            }
            Split::Chunks(size) => {
                while self.filled - start >= size {
                    self.emit(start, start + size, &mut each)?;
                    start += size;
                }
            }
            Split::Whole | Split::JsonWhole => {}
        }

        self.buffer.copy_within(start..self.filled, 0);
        self.filled -= start;
        self.searched = self.filled;
        if self.filled > self.limit { Err(BadRecord::TooLarge { size: self.filled }) } else { Ok(()) }
    }

    /// Passes the rest of the input to `each` as the last record. With [`Split::Whole`] that record
    /// may be empty.
    fn finish(&mut self, mut each: impl FnMut(&[u8]) -> Result<(), BadRecord>) -> Result<(), BadRecord> {
        if self.filled > 0 || matches!(self.split, Split::Whole | Split::JsonWhole) {
            self.emit(0, self.filled, &mut each)?;
        }
        self.filled = 0;
        self.searched = 0;
        Ok(())
    }

    fn emit(
        &mut self,
        start: usize,
        end: usize,
        each: &mut impl FnMut(&[u8]) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        self.pieces += 1;
        if end - start > self.limit {
            return Err(BadRecord::TooLarge { size: end - start });
        }

        let record = &self.buffer[start..end];
        match self.split {
            Split::JsonLines => text_file::json_line(record).map_or(Ok(()), each),
            Split::JsonWhole => each(text_file::without_mark(record)),
            _ => each(record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `input` to a splitter, `step` bytes at a time. Returns the records found, and the
    /// splitter's error, if any.
    fn split(how: Split, limit: usize, input: &[u8], step: usize) -> (Vec<Vec<u8>>, Result<(), BadRecord>) {
        let mut splitter = Splitter::new(how, limit);
        let mut found = Vec::new();
        let mut rest = input;
        while !rest.is_empty() {
            let room = splitter.room();
            let (piece, later) = rest.split_at(step.min(room.len()).min(rest.len()));
            room[..piece.len()].copy_from_slice(piece);
            rest = later;
            let result = splitter.advance(piece.len(), |record| {
                found.push(record.to_vec());
                Ok(())
            });
            if result.is_err() {
                return (found, result);
            }
        }
        let result = splitter.finish(|record| {
            found.push(record.to_vec());
            Ok(())
        });
        (found, result)
    }

    #[test]
    fn only_lf_ends_a_line_and_an_unfinished_last_line_is_a_record() {
        let input = b"one\r\n\n\xff\0x\nlast";
        for step in 1..=input.len() {
            let (found, result) = split(Split::Lines, 100, input, step);
            assert_eq!(result, Ok(()));
            assert_eq!(found, [&b"one\r"[..], b"", b"\xff\0x", b"last"], "pieces of {step}");
        }
        assert_eq!(split(Split::Lines, 100, b"", 1).0, Vec::<Vec<u8>>::new());
        assert_eq!(split(Split::Lines, 100, b"a\n", 1).0, [b"a"]);
    }

    #[test]
    fn records_before_a_too_large_one_are_handed_out() {
        for step in 1..12 {
            let (found, result) = split(Split::Lines, 3, b"abc\nde\nabcd\nx\n", step);
            assert_eq!(found, [&b"abc"[..], b"de"], "pieces of {step}");
            assert!(result.is_err());
            assert!(split(Split::Lines, 3, b"abcd", step).1.is_err());
        }
    }

    #[test]
    fn chunks_and_whole_inputs() {
        for step in 1..8 {
            assert_eq!(split(Split::Chunks(3), 100, b"abcdefg", step).0, [&b"abc"[..], b"def", b"g"]);
            assert_eq!(split(Split::Whole, 100, b"a\nb\n", step).0, [b"a\nb\n"]);
        }
        assert_eq!(split(Split::Whole, 100, b"", 1).0, [b""]);
        assert!(split(Split::Whole, 3, b"abcd", 1).1.is_err());
    }

    #[test]
    fn lines_longer_than_one_read_are_kept_whole() {
        let input = vec![b'x'; READ_BYTES * 3 + 5];
        let (found, result) = split(Split::Lines, 1 << 20, &input, 100_000);
        assert_eq!((found.len(), result), (1, Ok(())));
        assert_eq!(found[0], input);
    }
}
