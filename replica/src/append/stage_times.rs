//! Latency of each stage of an append. The stages are described at [`Stage`].
//!
//! The replica has no clock, so each stage ends at the time of the input that completed it. Times
//! are taken per frame, not per record, and serve only as statistics.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use graven_protocol::{BUCKETS, LatencyHistogram, Stage, StageTimes, bucket_of};
use graven_raft::{Index, Message, NodeId, Tick};

use crate::append::sessions::Placed;
use crate::effect::DiskJob;

/// Number of recent log entries whose proposal time is kept. This is more than a healthy follower
/// leaves unacknowledged. Acknowledgements of older entries are left out of the latency statistics.
const FRAMES_MAX: usize = 256;

/// Latency histograms for all stages of an append, since startup. They are lock-free: the thread
/// that completes a stage writes its histogram, and any thread may read.
#[derive(Debug, Default)]
pub struct Stages([Histogram; Stage::ALL.len()]);

#[derive(Debug)]
struct Histogram {
    sum_us: AtomicU64,
    counts: Box<[AtomicU64]>,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { sum_us: AtomicU64::new(0), counts: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl Stages {
    /// Adds one sample of `took_us` to the histogram of `stage`, weighted by the number of records.
    pub fn note(&self, stage: Stage, took_us: u64, records: u64) {
        if records > 0 {
            let histogram = &self.0[stage as usize];
            histogram.sum_us.fetch_add(took_us.saturating_mul(records), Ordering::Relaxed);
            histogram.counts[bucket_of(took_us)].fetch_add(records, Ordering::Relaxed);
        }
    }

    /// A copy of the histograms. It is not atomic: a concurrent sample may be in a histogram's sum
    /// but not yet in its buckets.
    #[must_use]
    pub fn read(&self) -> StageTimes {
        let spread = |histogram: &Histogram| {
            let counts = histogram.counts.iter().map(|count| count.load(Ordering::Relaxed));
            let counts = (0..).zip(counts).filter(|(_, count)| *count > 0).collect();
            LatencyHistogram { sum_us: histogram.sum_us.load(Ordering::Relaxed), counts }
        };
        StageTimes { spreads: self.0.iter().map(spread).collect() }
    }
}

/// Measures how long this leader's recent entries take from their proposal to each later stage.
#[derive(Debug, Default)]
pub(crate) struct StageTimer {
    stages: Arc<Stages>,
    closed: VecDeque<Closed>,
    commit_index: Index,
    committed_at: Tick,
    /// The highest index that each follower has acknowledged.
    acked: Vec<(NodeId, Index)>,
}

#[derive(Debug, Clone, Copy)]
struct Closed {
    index: Index,
    records: u64,
    at: Tick,
}

impl StageTimer {
    /// Records when the log entry `index` was proposed. The latencies of the entry's later stages
    /// are measured from this time.
    pub(crate) fn closed(&mut self, index: Index, records: u32, now: Tick) {
        if self.closed.len() == FRAMES_MAX {
            self.closed.pop_front();
        }
        self.closed.push_back(Closed { index, records: records.into(), at: now });
    }

    pub(crate) fn committed(&mut self, index: Index, now: Tick) {
        self.note(Stage::Commit, self.commit_index, index, now);
        self.commit_index = index;
        self.committed_at = now;
    }

    pub(crate) fn received(&mut self, from: NodeId, message: &Message, now: Tick) {
        let Message::AppendReply { success: true, matched, .. } = message else { return };
        if self.closed.is_empty() {
            return;
        }

        let before = match self.acked.iter_mut().find(|(node, _)| *node == from) {
            Some((_, acked)) => std::mem::replace(acked, (*matched).max(*acked)),
            None => {
                self.acked.push((from, *matched));
                Index::ZERO
            }
        };
        self.note(Stage::Follower, before, *matched, now);
    }

    /// Discards the recorded proposal times after a loss of leadership.
    pub(crate) fn forget(&mut self) {
        self.closed.clear();
        self.acked.clear();
    }

    /// Measures how long entries took from their proposal until they completed `stage`, at `now`.
    /// Covers the entries after `before`, up to and including `index`.
    fn note(&self, stage: Stage, before: Index, index: Index, now: Tick) {
        let first = self.closed.partition_point(|frame| frame.index <= before);
        for frame in self.closed.range(first..).take_while(|frame| frame.index <= index) {
            self.stages.note(stage, now.since(frame.at), frame.records);
        }
    }

    fn closed_at(&self, index: Index) -> Option<Tick> {
        let at = self.closed.binary_search_by_key(&index, |frame| frame.index).ok()?;
        Some(self.closed[at].at)
    }

    pub(crate) fn stages(&self) -> &Arc<Stages> {
        &self.stages
    }

    pub(crate) fn handed(&self, job: &DiskJob, now: Tick) {
        for header in job.frames.iter().map(graven_frame::Frame::header) {
            if let Some(closed) = self.closed_at(Index(header.index)) {
                self.stages.note(Stage::HandOver, now.since(closed), header.count.into());
            }
        }
    }

    /// Records how long a committed append waited in the queue, from `arrived` to its proposal.
    pub(crate) fn arrived(&self, placed: &Placed, arrived: Tick) {
        // Record no queueing time for a retry that arrived after the original append was proposed.
        if let Some(closed) = self.closed_at(placed.index).filter(|closed| *closed >= arrived) {
            self.stages.note(Stage::Queue, closed.since(arrived), placed.count.into());
        }
    }

    pub(crate) fn answered(&self, records: u64, now: Tick) {
        self.stages.note(Stage::Answer, now.since(self.committed_at), records);
    }
}

#[cfg(test)]
mod tests {
    use graven_raft::Term;

    use super::*;

    fn acked(matched: u64) -> Message {
        let (term, matched) = (Term(1), Index(matched));
        Message::AppendReply { term, request: 1, epoch: 1, success: true, matched, last: matched, hint: None }
    }

    #[test]
    fn each_frame_is_timed_once_for_the_commit_and_once_for_each_follower() {
        let mut timing = StageTimer::default();
        for index in 5..=7 {
            timing.closed(Index(index), 10, Tick(index * 100));
        }
        timing.received(NodeId(2), &acked(6), Tick(1000));
        timing.received(NodeId(2), &acked(6), Tick(2000));
        timing.committed(Index(6), Tick(1000));
        timing.received(NodeId(3), &acked(7), Tick(1000));
        timing.committed(Index(7), Tick(1100));
        let read = timing.stages.read();
        let (commit, follower) = (read.of(Stage::Commit), read.of(Stage::Follower));
        assert_eq!((commit.count(), commit.sum_us), (30, 10 * (500 + 400 + 400)));
        assert_eq!((follower.count(), follower.sum_us), (50, 10 * (500 + 400 + 500 + 400 + 300)));
    }

    #[test]
    fn frames_are_forgotten_beyond_the_bound_and_with_the_leadership() {
        let mut timing = StageTimer::default();
        (1..=1000).for_each(|index| timing.closed(Index(index), 1, Tick(index)));
        assert_eq!(timing.closed.len(), FRAMES_MAX);
        assert_eq!((timing.closed_at(Index(1000)), timing.closed_at(Index(1))), (Some(Tick(1000)), None));
        timing.forget();
        timing.committed(Index(1000), Tick(2000));
        assert_eq!(timing.stages.read().of(Stage::Commit).count(), 0);
    }
}
