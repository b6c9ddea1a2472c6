//! Disk jobs in flight, the messages that wait for them, and the free disk space.
//!
//! A follower accepts only entries that fit on its disk, because a blocked job would also block the
//! votes and trims queued after it. It drops the first new frame that does not fit and all later
//! ones of an append, and the leader sends them again. Control entries are always accepted and use
//! the reserve, except `Cursor` entries, which may be as frequent as appends. A leader proposes
//! records while a quorum has space, and hands over leadership if its own disk is full
//! ([`graven_raft::ClusterSpace`]).
//!
//! With [`JOBS_MAX`] jobs in flight, as when the disk hangs, no entries are accepted or proposed.

use std::collections::VecDeque;

use graven_frame::{Frame, Kind};
use graven_raft::{Index, Message, NodeId, Term};
use graven_wal::FreeSpace;

use crate::disk::found::Kept;
use crate::log_view::LogView;

/// Maximum number of jobs with entries in flight: two replication windows of messages. Only votes
/// may be queued beyond it, at most one per election timeout.
pub(crate) const JOBS_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    sequence: u64,
    /// The term and last entry to report to the core on completion.
    pub(crate) persist: Option<(Term, Index)>,
    /// First index written; `None` if the job writes no entries.
    first: Option<u64>,
    pub(crate) after: After,
    bytes: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum After {
    Nothing,
    /// A checkpoint save has ended. The number is the log growth in bytes that it covers.
    Saved(Kept, u64),
    /// The install of a peer's checkpoint has ended.
    Installed,
}

/// Disk jobs in flight; see the module's documentation.
#[derive(Debug)]
pub(crate) struct DiskQueue {
    jobs: VecDeque<Job>,
    sequence: u64,
    pub(crate) durable: u64,
    /// Messages waiting for the job with this sequence number.
    messages: VecDeque<(u64, NodeId, Message)>,
    pub(crate) is_full: bool,
    /// Free space after all queued jobs.
    room: FreeSpace,
}

impl DiskQueue {
    pub(crate) fn new(durable: u64) -> DiskQueue {
        DiskQueue {
            jobs: VecDeque::new(),
            sequence: 0,
            durable,
            messages: VecDeque::new(),
            is_full: false,
            room: FreeSpace::unlimited(),
        }
    }

    /// Adds a job without entries; returns its sequence number.
    pub(crate) fn push(&mut self, after: After) -> u64 {
        self.sequence += 1;
        self.jobs.push_back(Job { sequence: self.sequence, persist: None, first: None, bytes: 0, after });
        self.sequence
    }

    /// Adds a write of the core, with `bytes` of frames starting at entry `first`; returns its
    /// sequence number.
    pub(crate) fn push_write(&mut self, persist: (Term, Index), first: Option<u64>, bytes: usize) -> u64 {
        self.sequence += 1;
        self.room.reserve(bytes);
        let job = Job { sequence: self.sequence, persist: Some(persist), first, bytes, after: After::Nothing };
        self.jobs.push_back(job);
        self.sequence
    }

    /// Holds a message until all current jobs are durable; returns it if there are none.
    pub(crate) fn hold(&mut self, to: NodeId, message: Message) -> Option<Message> {
        match self.jobs.back() {
            Some(job) => {
                self.messages.push_back((job.sequence, to, message));
                None
            }
            None => Some(message),
        }
    }

    /// Removes the next completed job, up to `sequence`.
    pub(crate) fn next_done(&mut self, sequence: u64) -> Option<Job> {
        if self.jobs.front()?.sequence > sequence {
            return None;
        }
        self.jobs.pop_front()
    }

    /// Removes the next message whose job has completed, up to `sequence`.
    pub(crate) fn next_message(&mut self, sequence: u64) -> Option<(NodeId, Message)> {
        if self.messages.front()?.0 > sequence {
            return None;
        }
        self.messages.pop_front().map(|(_, to, message)| (to, message))
    }

    /// Lowers the durable index to exclude entries that queued jobs replace or that were truncated.
    pub(crate) fn settle_durable(&mut self, last: u64) {
        let superseded = self.jobs.iter().filter_map(|job| job.first).min().unwrap_or(u64::MAX);
        self.durable = self.durable.min(superseded - 1).min(last);
    }

    /// Updates the free space after the completed jobs.
    pub(crate) fn set_room(&mut self, room: FreeSpace) {
        self.room = room;
        for job in &self.jobs {
            self.room.reserve(job.bytes);
        }
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.jobs.iter().any(|job| job.first.is_some())
    }

    pub(crate) fn is_backed_up(&self) -> bool {
        self.jobs.len() >= JOBS_MAX
    }

    /// Number of frames of an append to accept: all before the first new one that does not fit.
    pub(crate) fn frames_with_room(&self, log: &LogView, frames: &[Frame]) -> usize {
        let mut room = self.room;
        let is_held = |frame: &Frame| {
            let header = frame.header();
            let held = log.mark(header.index).is_none_or(|mark| mark.term == header.term);
            header.index <= log.last().index && held
        };
        let refused = |frame: &Frame| {
            let fits =
                room.reserve(frame.encoded_len()) || !matches!(frame.header().kind, Kind::Records | Kind::Cursor);
            self.is_backed_up() || !fits
        };
        let new = frames.iter().position(|frame| !is_held(frame)).unwrap_or(frames.len());
        frames[new..].iter().position(refused).map_or(frames.len(), |at| new + at)
    }

    pub(crate) fn len(&self) -> (usize, usize) {
        (self.jobs.len(), self.messages.len())
    }
}
