//! The queues between the protocol thread and the rest of the node.

use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};

use graven_net::peer::PeerEvent;
use graven_replica::{Compare, Load, Replica};
use tokio::sync::mpsc;

use super::publish::{Published, Publisher};
use crate::addresses::moved_members::{REACHED_MAX, Reached};
use crate::errors::Fatal;
use crate::requests::input::{INPUTS_MAX, Input};
use crate::threads::log::{LogInput, LogReport};
use crate::transfer::checkpoints::Wanted;
use crate::transfer::snapshot_files::{SnapshotFileTask, TASKS_MAX};

/// The protocol thread's ends of its queues. They close when that thread ends, which in turn ends
/// the threads and tasks that serve the queues.
pub(crate) struct Channels {
    pub(super) inputs: mpsc::Receiver<Input>,
    pub(super) peers: mpsc::Receiver<PeerEvent>,
    pub(super) reports: mpsc::Receiver<LogReport>,
    pub(super) jobs: Sender<LogInput>,
    pub(super) loads: SyncSender<Load>,
    pub(super) fetches: mpsc::Sender<Wanted>,
    pub(super) snapshot_files: mpsc::Sender<SnapshotFileTask>,
    pub(super) comparisons: mpsc::Sender<Compare>,
    pub(super) publisher: Publisher,
    pub(super) fatal: mpsc::Sender<Fatal>,
    pub(super) reached: mpsc::Sender<Reached>,
}

/// The ends of the [`Channels`] that the node's other threads and tasks hold.
pub(crate) struct OtherEnds {
    pub(crate) inputs: mpsc::Sender<Input>,
    pub(crate) peers: mpsc::Sender<PeerEvent>,
    pub(crate) reports: mpsc::Sender<LogReport>,
    pub(crate) jobs: Receiver<LogInput>,
    /// A second sender to `jobs`, for the scrubber.
    pub(crate) calls: Sender<LogInput>,
    pub(crate) loads: Receiver<Load>,
    pub(crate) fetches: mpsc::Receiver<Wanted>,
    pub(crate) snapshot_files: mpsc::Receiver<SnapshotFileTask>,
    pub(crate) comparisons: mpsc::Receiver<Compare>,
    pub(crate) published: Published,
    pub(crate) fatal: mpsc::Receiver<Fatal>,
    /// A second sender to `fatal`, for the state machine's thread.
    pub(crate) fatal_sender: mpsc::Sender<Fatal>,
    pub(crate) reached: mpsc::Receiver<Reached>,
}

impl Channels {
    pub(crate) fn new(replica: &Replica) -> (Channels, OtherEnds) {
        let (inputs_end, inputs) = mpsc::channel(INPUTS_MAX);
        let (peers_end, peers) = mpsc::channel(PEER_EVENTS_MAX);
        let (reports_end, reports) = mpsc::channel(REPORTS_MAX);

        // The sender enforces `JOBS_MAX`. A bounded channel would allocate all slots in advance.
        let (jobs, jobs_end) = channel();
        let (loads, loads_end) = sync_channel(LOADS_MAX);
        let (fetches, fetches_end) = mpsc::channel(FETCHES_MAX);
        let (snapshot_files, snapshot_files_end) = mpsc::channel(TASKS_MAX);
        let (comparisons, comparisons_end) = mpsc::channel(COMPARISONS_MAX);
        let (fatal, fatal_end) = mpsc::channel(FATALS_MAX);
        let (reached, reached_end) = mpsc::channel(REACHED_MAX);
        let publisher = Publisher::new(replica);

        let ends = OtherEnds {
            inputs: inputs_end,
            peers: peers_end,
            reports: reports_end,
            jobs: jobs_end,
            calls: jobs.clone(),
            loads: loads_end,
            fetches: fetches_end,
            snapshot_files: snapshot_files_end,
            comparisons: comparisons_end,
            published: publisher.subscribe(),
            fatal: fatal_end,
            fatal_sender: fatal.clone(),
            reached: reached_end,
        };
        let channels = Channels {
            inputs,
            peers,
            reports,
            jobs,
            loads,
            fetches,
            snapshot_files,
            comparisons,
            publisher,
            fatal,
            reached,
        };
        (channels, ends)
    }
}

/// Capacity of the queue of events from peers. An event holds at most about 256 KiB of entries, so
/// the queue holds at most 32 MiB.
const PEER_EVENTS_MAX: usize = 128;
/// The most jobs that may wait for the log thread. A follower stops at 256, and a leader at 4 MiB
/// of entries, which are at most 44,000. Later jobs, such as votes, are too rare to fill the rest
/// within half a minute, after which a hanging disk ends the process.
pub(super) const JOBS_MAX: u64 = 1 << 16;
/// Capacity of the queue of the log thread's reports. That thread waits while it is full.
const REPORTS_MAX: usize = 1024;
/// Capacity of the queue of disk reads for lagging followers: enough for a few reads for each of at
/// most six followers.
const LOADS_MAX: usize = 64;
/// Capacity of the queue of checkpoint downloads; the replica requests only one at a time.
const FETCHES_MAX: usize = 2;
/// Capacity of the queue of requests to compare this log with the peers' logs; the replica makes
/// only one at a time.
const COMPARISONS_MAX: usize = 2;
/// Capacity of the queue of fatal errors. Small, because the first error stops the node.
const FATALS_MAX: usize = 4;
