//! Disk jobs in flight, the messages that wait for them, and the free disk space.
//!
//! A follower accepts only entries that fit on its disk, because a blocked job would also block the
//! votes and trims queued after it. It drops the first frame that does not fit and all later ones;
//! the leader sends them again. Entries without records are always accepted, and use reserved
//! space. The exceptions are `Cursor` and `Staged` entries, which may be as frequent as appends.
//!
//! A leader proposes records while a quorum has space, and hands over leadership if its own disk is
//! full ([`graven_raft::ClusterSpace`]).
//!
//! With [`JOBS_MAX`] jobs in flight, as when the disk hangs, a follower accepts no entries. A
//! leader has a job for each entry, and is bounded by the size of those entries instead.

use std::collections::VecDeque;

use graven_frame::Frame;
use graven_raft::{Index, Message, NodeId, Term};
use graven_wal::FreeSpace;

use crate::disk::restored::DurableCheckpoint;
use crate::log_view::LogView;

/// With this many disk jobs in flight, a follower accepts no more entries. The limit is twice the
/// number of append messages that a leader may have in flight. Disk jobs for votes may still be
/// queued, at most one per election timeout.
pub(crate) const JOBS_MAX: usize = 256;
/// The most messages that wait for disk jobs, which can themselves wait for space without a limit.
/// Older messages are dropped, as the network might drop them.
const MESSAGES_MAX: usize = 1 << 16;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    sequence: u64,
    /// The term and last index to report to the Raft core as durable when the job completes.
    pub(crate) persist: Option<(Term, Index)>,
    /// Index of the first log entry that this disk job writes; `None` if the job writes no entries.
    first: Option<Index>,
    pub(crate) after: OnCompletion,
    bytes: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum OnCompletion {
    Nothing,
    /// The job saves this checkpoint. The number is the log growth in bytes since the previous
    /// checkpoint.
    Saved(DurableCheckpoint, u64),
    /// The job installs a checkpoint received from a peer.
    Installed,
}

/// An outgoing message that waits for a disk job.
#[derive(Debug)]
struct HeldMessage {
    /// The sequence number of the job that must complete first.
    after_job: u64,
    to: NodeId,
    message: Message,
}

/// The disk jobs in flight, the messages that must wait until they are durable, and the remaining
/// disk space.
#[derive(Debug)]
pub(crate) struct DiskQueue {
    jobs: VecDeque<Job>,
    sequence: u64,
    pub(crate) durable: Index,
    messages: VecDeque<HeldMessage>,
    pub(crate) is_full: bool,
    room: FreeSpace,
}

impl DiskQueue {
    pub(crate) fn new(durable: Index) -> DiskQueue {
        DiskQueue {
            jobs: VecDeque::new(),
            sequence: 0,
            durable,
            messages: VecDeque::new(),
            is_full: false,
            room: FreeSpace::unlimited(),
        }
    }

    /// Queues a disk job that writes no log entries, and returns the job's sequence number.
    pub(crate) fn push(&mut self, after: OnCompletion) -> u64 {
        self.sequence += 1;
        self.jobs.push_back(Job { sequence: self.sequence, persist: None, first: None, bytes: 0, after });
        self.sequence
    }

    /// Queues a disk job that persists Raft state, and returns the job's sequence number. `first`
    /// is the index of the job's first log entry, if any, and `bytes` is the size of its entries.
    pub(crate) fn push_write(&mut self, persist: (Term, Index), first: Option<Index>, bytes: usize) -> u64 {
        self.sequence += 1;
        self.room.reserve(bytes);

        let job = Job { sequence: self.sequence, persist: Some(persist), first, bytes, after: OnCompletion::Nothing };
        self.jobs.push_back(job);
        self.sequence
    }

    /// Holds a message until all queued disk jobs are durable. If no job is queued, returns the
    /// message so that the caller can send it immediately.
    pub(crate) fn hold(&mut self, to: NodeId, message: Message) -> Option<Message> {
        match self.jobs.back() {
            Some(job) => {
                if self.messages.len() == MESSAGES_MAX {
                    self.messages.pop_front();
                }
                self.messages.push_back(HeldMessage { after_job: job.sequence, to, message });
                None
            }
            None => Some(message),
        }
    }

    /// Removes and returns the oldest disk job if it is complete. `sequence` is the number of the
    /// last completed job.
    pub(crate) fn next_done(&mut self, sequence: u64) -> Option<Job> {
        if self.jobs.front()?.sequence > sequence {
            return None;
        }
        self.jobs.pop_front()
    }

    /// Removes the job that installs a checkpoint, which the log thread has withdrawn. Its messages
    /// then wait for the job before it.
    pub(crate) fn withdraw_install(&mut self) {
        let is_install = |job: &Job| matches!(job.after, OnCompletion::Installed);
        let Some(at) = self.jobs.iter().position(is_install) else { return };
        let before = at.checked_sub(1).map_or(0, |before| self.jobs[before].sequence);
        let Some(withdrawn) = self.jobs.remove(at) else { return };

        for held in self.messages.iter_mut().filter(|held| held.after_job == withdrawn.sequence) {
            held.after_job = before;
        }
    }

    /// Removes and returns the oldest delayed message if the disk job that it waits for is
    /// complete. `sequence` is the number of the last completed job.
    pub(crate) fn next_message(&mut self, sequence: u64) -> Option<(NodeId, Message)> {
        if self.messages.front()?.after_job > sequence {
            return None;
        }
        self.messages.pop_front().map(|held| (held.to, held.message))
    }

    /// Lowers the durable index if the log was truncated. The durable index must not exceed `last`,
    /// the end of the log, and must not cover entries that queued disk jobs will overwrite.
    pub(crate) fn settle_durable(&mut self, last: Index) {
        let superseded = self.jobs.iter().filter_map(|job| job.first).min().unwrap_or(Index::MAX);
        self.durable = self.durable.min(superseded.previous()).min(last);
    }

    /// Sets the free space to the measured `room`, minus what the queued jobs will write.
    pub(crate) fn set_room(&mut self, room: FreeSpace) {
        self.room = room;
        for job in &self.jobs {
            self.room.reserve(job.bytes);
        }
    }

    pub(crate) fn queued_bytes(&self) -> u64 {
        self.jobs.iter().map(|job| job.bytes as u64).sum()
    }

    /// Whether the log can store a frame of `frame_len` bytes after the queued jobs.
    pub(crate) fn fits(&self, frame_len: usize) -> bool {
        self.room.admits(frame_len)
    }

    /// Whether the jobs up to `sequence` include one that writes entries.
    pub(crate) fn completes_write(&self, sequence: u64) -> bool {
        self.jobs.iter().any(|job| job.sequence <= sequence && job.first.is_some())
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.jobs.iter().any(|job| job.first.is_some())
    }

    fn is_backed_up(&self) -> bool {
        self.jobs.len() >= JOBS_MAX
    }

    /// The number of the leader's `frames` that this follower accepts. The follower stops at the
    /// first new frame that does not fit on the disk or in the queue of disk jobs.
    pub(crate) fn frames_with_room(&self, log: &LogView, frames: &[Frame]) -> usize {
        let is_held = |frame: &Frame| {
            let header = frame.header();
            let index = Index(header.index);
            let held = log.mark(index).is_none_or(|mark| mark.term == header.term);
            index <= log.last().index && held
        };
        let first_new = frames.iter().position(|frame| !is_held(frame)).unwrap_or(frames.len());

        let mut room = self.room;
        for (position, frame) in frames.iter().enumerate().skip(first_new) {
            let fits = room.reserve(frame.encoded_len()) || frame.header().kind.may_use_reserve();
            if self.is_backed_up() || !fits {
                return position;
            }
        }
        frames.len()
    }

    /// The number of jobs, and the number of held messages.
    pub(crate) fn len(&self) -> (usize, usize) {
        (self.jobs.len(), self.messages.len())
    }
}
