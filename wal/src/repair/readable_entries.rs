//! Reads the valid entries of a damaged log, so that they can be sent to other nodes that are
//! repairing their own logs. In this way, nodes with different damage can repair each other.
//!
//! Entries are read and verified again before they are returned. If a file was replaced meanwhile,
//! its entries may have other positions; such entries count as damaged.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use graven_frame::Frame;

use crate::format::{OPENING_BYTES, Opening, OpeningFound, PREFIX_BYTES, segment_name};
use crate::open::scan::{Content, Probe, Scanner};
use crate::repair::LogRepair;
use crate::repair::survey::{Run, read_segment};
use crate::storage::disk::{Disk, DiskFile};

/// Maximum number of cached read positions, about one per concurrent reader. With a cached
/// position, a sequential reader need not scan the file from its start for each batch.
const CURSORS_MAX: usize = 16;
const WINDOW_BYTES: usize = 256 << 10;

/// A point-in-time list of the intact entries of a damaged log, used to serve those entries to
/// other nodes. Create a new list after missing entries were restored.
#[derive(Clone)]
pub struct ReadableEntries<D: Disk> {
    disk: D,
    /// Index of the entry just before the log's first entry.
    base: u64,
    /// Index of the log's last entry; `None` if it is unknown because the end of the log is
    /// damaged.
    end: Option<u64>,
    runs: Arc<[Run]>,
    cursors: Arc<Mutex<Vec<Cursor>>>,
}

/// A cached read position: entry `index` starts at file position `at` in `segment`. The field
/// `from` identifies the run of intact entries that holds the entry, by the run's file position.
#[derive(Debug, Clone, Copy)]
struct Cursor {
    segment: u64,
    from: u64,
    index: u64,
    at: u64,
}

/// Why a log under repair cannot serve an entry to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum EntryUnavailable {
    #[error("the log begins at entry {first}")]
    Trimmed { first: u64 },
    #[error("the log ends at entry {last}")]
    NotYet { last: u64 },
    #[error("entry {index} is damaged here")]
    Damaged { index: u64 },
}

impl<D: Disk> ReadableEntries<D> {
    /// Reads and verifies the entries `first..=last`, as many as fit into `max_bytes`, but at least
    /// one. Waits for the disk, so do not call this method on a thread that must send heartbeats.
    ///
    /// # Errors
    /// [`EntryUnavailable`] if the first entry cannot be returned.
    pub fn frames(&self, first: u64, last: u64, max_bytes: usize) -> Result<Vec<Frame>, EntryUnavailable> {
        if first <= self.base {
            return Err(EntryUnavailable::Trimmed { first: self.base + 1 });
        }

        let after = self.runs.partition_point(|run| run.head.index <= first);
        let run = after.checked_sub(1).and_then(|at| self.runs.get(at)).filter(|run| first <= run.tail.index);
        let Some(run) = run else {
            return Err(match self.end {
                Some(end) if first > end => EntryUnavailable::NotYet { last: end },
                _ => EntryUnavailable::Damaged { index: first },
            });
        };

        match self.read(run, first, last.min(run.tail.index), max_bytes) {
            Ok(frames) if !frames.is_empty() => Ok(frames),
            _ => Err(EntryUnavailable::Damaged { index: first }),
        }
    }

    fn read(&self, run: &Run, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Frame>> {
        let file = self.disk.open(&segment_name(run.segment), None)?;
        let mut scanner = Scanner::new(&file, run.segment, Some(run.salt), file.len()?);
        scanner.read_ahead_bytes = WINDOW_BYTES;

        let Cursor { mut at, mut index, .. } = self.cursor(run, first);
        let mut frames = Vec::<Frame>::new();
        let mut bytes = 0;
        while at < run.to && index <= last {
            let Probe::Good(record) = scanner.probe(at)? else { break };
            if let Content::Frame(header) = &record.content {
                if header.index != index {
                    break;
                }
                if index >= first {
                    let len = header.frame_len();
                    if !frames.is_empty() && bytes + len > max_bytes {
                        break;
                    }

                    let content = Bytes::copy_from_slice(scanner.bytes(at + PREFIX_BYTES as u64, len)?);
                    let before = frames.last().map(|frame| frame.header().chain);
                    let Ok((frame, _)) = Frame::parse(content) else { break };
                    if frame.header() != header || frame.verify(before).is_err() {
                        break;
                    }
                    bytes += len;
                    frames.push(frame);
                }
                index += 1;
            }
            at = record.end;
        }

        self.remember(Cursor { segment: run.segment, from: run.from, index, at });
        Ok(frames)
    }

    /// The nearest cached read position at or before entry `first`, or else the start of `run`.
    fn cursor(&self, run: &Run, first: u64) -> Cursor {
        let cursors = self.cursors.lock().unwrap_or_else(PoisonError::into_inner);
        let of_run =
            |cursor: &&Cursor| (cursor.segment, cursor.from) == (run.segment, run.from) && cursor.index <= first;
        let start = Cursor { segment: run.segment, from: run.from, index: run.head.index, at: run.from };
        cursors.iter().filter(of_run).max_by_key(|cursor| cursor.index).copied().unwrap_or(start)
    }

    fn remember(&self, cursor: Cursor) {
        let mut cursors = self.cursors.lock().unwrap_or_else(PoisonError::into_inner);
        if cursors.len() == CURSORS_MAX {
            cursors.remove(0);
        }
        cursors.push(cursor);
    }
}

impl<D: Disk> std::fmt::Debug for ReadableEntries<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadableEntries").field("base", &self.base).field("end", &self.end).finish_non_exhaustive()
    }
}

impl<D: Disk> LogRepair<D> {
    /// Creates a reader that serves this log's intact entries to other nodes. The reader can be
    /// used on any thread during the repair.
    #[must_use]
    pub fn readable_entries(&self) -> ReadableEntries<D> {
        let read = self.state.readable.last().map_or(self.base.index, |run| run.tail.index);
        let named = self.state.gaps.iter().filter_map(|filling| filling.gap.last).max().unwrap_or(0);
        ReadableEntries {
            disk: self.tolerant.inner().clone(),
            base: self.base.index,
            end: (!self.has_damaged_tail()).then_some(read.max(named)),
            runs: self.state.readable.as_slice().into(),
            cursors: Arc::default(),
        }
    }

    /// Rescans the segments that were just replaced, because their entries may have moved.
    pub(super) fn update_readable(&mut self, group: usize) {
        let group = &self.state.builders[group].group;
        let readable = &mut self.state.readable;
        readable.retain(|run| !group.holds(run.segment));
        for target in &group.targets {
            // Skip a segment that cannot be read; opening the log will report the damage.
            readable.extend(runs_in(self.tolerant.inner(), target.id, target.closed).unwrap_or_default());
        }
        readable.sort_by_key(|run| run.head.index);
    }
}

/// Reads the runs of entries in a freshly rebuilt segment, which has no overwritten entries.
fn runs_in<D: Disk>(disk: &D, id: u64, closed: bool) -> Option<Vec<Run>> {
    let file = disk.open(&segment_name(id), None).ok()?;
    let mut block = vec![0; OPENING_BYTES as usize];
    file.read_exact_at(0, &mut block).ok()?;
    let OpeningFound::Good(opening) = Opening::decode(&block) else { return None };
    let segment = read_segment(&file, id, Some(opening), closed, &|_| false).ok()?;
    Some(segment.runs().cloned().collect())
}
