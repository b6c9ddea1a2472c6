//! P11: the memory of a node is bounded, regardless of clients, followers and disk.
//!
//! | in memory | bound |
//! |---|---|
//! | recent frames | size of the ring, and all frames that are not readable yet |
//! | marks | one for each entry above the readable index |
//! | undo list of the session table | one for each entry above the readable index |
//! | sessions, results | [`SESSIONS_MAX`], [`RESULTS_MAX`] |
//! | idempotency keys | [`KEYS_MAX`], and the appends above the readable index |
//! | appends in flight to a follower | its window of messages; its window of bytes and one append |
//! | loads of old frames | [`LOADS_PER_FOLLOWER`] for each follower |
//! | leadership transfers | one |
//! | offers of a checkpoint | one for each follower |
//! | snapshot commands, fetched files | one per entry above the readable index; [`SNAPSHOTS_MAX`] |
//! | disk jobs | [`JOBS_MAX`], and one for each entry above the readable index |
//! | held messages | [`HELD_MAX`] |
//! | requests | [`REQUESTS_MAX`], the budget of the driver |
//! | effects, answers | none after they were polled |
//! | frames of the input | the last proposed one |

use graven_raft::Follower;
use graven_replica::Footprint;
use graven_replica::append::idempotency_keys::KEYS_MAX;
use graven_replica::append::sessions::{RESULTS_MAX, SESSIONS_MAX};
use graven_replica::features::snapshots::files::UPLOADS_MAX;
use graven_replica::features::snapshots::table::NAMES_MAX;

use super::{Checked, violated};

/// Each attempt to send entries to a follower may start a load while an earlier load is still in
/// progress. An attempt takes at least the append timeout of 500 ms, and a simulated load at most
/// the longest pause of a process.
pub const LOADS_PER_FOLLOWER: usize = 16;
/// A job is a change of term, or all entries that arrived during the previous job. A disk that
/// hangs for 30 s ends the process, and 30 s have at most 200 terms of 150 ms, each with a window
/// of appends.
pub const JOBS_MAX: usize = 1024;
/// At most one reply for each message that waits for a job: a window of appends for each term, and
/// each repeated request for a vote while the disk hangs.
pub const HELD_MAX: usize = 2048;
/// Two files for each name, and uploads in progress.
pub const SNAPSHOTS_MAX: usize = 2 * NAMES_MAX + UPLOADS_MAX;
/// The daemon bounds requests by bytes. The simulated writers have 24 appends in flight, and repeat
/// them at most every 60 ms while a disk hangs for 2.5 s or a process is paused for 3 s. The
/// bound allows for two disks that hang at once.
pub const REQUESTS_MAX: usize = 8192;
/// The smallest append has a header of 64 bytes, and a frame is closed at 256 KiB.
const APPENDS_PER_ENTRY_MAX: usize = 4096;
/// Above the largest frame of the simulated writers: four records of 90,000 bytes.
const FRAME_MAX: u64 = 400_000;

/// The settings and indexes that the bounds depend on.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    /// Size of the ring.
    pub ring_bytes: usize,
    /// Bytes in flight to a follower.
    pub window_bytes: u64,
    /// Number of other nodes.
    pub peers: usize,
    /// The last index of the node's log.
    pub last: u64,
    /// The node's readable index.
    pub readable: u64,
}

/// Compares the memory of `node` with the bounds.
///
/// # Errors
/// A bound is exceeded.
pub fn check(node: u64, held: &Footprint, standing: &Standing, followers: impl Iterator<Item = Follower>) -> Checked {
    let above_readable = (standing.last - standing.readable) as usize;
    let bounds = [
        ("bytes of recent frames", held.ring_bytes, standing.ring_bytes + held.tail_bytes),
        ("marks", held.marks, above_readable),
        ("entries to take back", held.undo, above_readable),
        ("sessions", held.sessions, SESSIONS_MAX),
        ("results", held.results, RESULTS_MAX),
        ("idempotency keys", held.keys, KEYS_MAX + above_readable * APPENDS_PER_ENTRY_MAX),
        ("loads", held.loads, LOADS_PER_FOLLOWER * standing.peers),
        ("wishes to hand over", held.transfers, 1),
        ("offers of a checkpoint", held.offers, standing.peers),
        ("words about snapshots", held.names, above_readable + SNAPSHOTS_MAX),
        ("disk jobs", held.jobs, JOBS_MAX + above_readable),
        ("held messages", held.held, HELD_MAX),
        ("requests", held.intake + held.waiting, REQUESTS_MAX),
        ("things not fetched", held.undrained, 0),
        ("frames of the input", held.stash, 1),
    ];
    if let Some((what, is, most)) = bounds.into_iter().find(|(_, is, most)| is > most) {
        return violated("P11", format!("node {node} has {is} {what}, more than the bound of {most}"));
    }
    for follower in followers {
        if follower.inflight_bytes > standing.window_bytes + FRAME_MAX {
            let (to, bytes, most) = (follower.node, follower.inflight_bytes, standing.window_bytes);
            return violated(
                "P11",
                format!("node {node} has {bytes} bytes in flight to {to}, more than its window of {most}"),
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use graven_raft::{Index, NodeId, ProgressState, Tick};

    use super::*;

    const STANDING: Standing = Standing { ring_bytes: 1000, window_bytes: 500, peers: 2, last: 10, readable: 7 };

    fn holds(held: Footprint) -> Checked {
        check(1, &held, &STANDING, std::iter::empty())
    }

    #[test]
    fn each_thing_above_its_bound_is_seen() {
        holds(Footprint::default()).expect("empty");
        let within = Footprint { ring_bytes: 1000, marks: 3, undo: 2, loads: 32, transfers: 1, ..Footprint::default() };
        holds(within).expect("equal to the bounds");
        holds(Footprint { ring_bytes: 1001, ..within }).expect_err("ring");
        holds(Footprint { ring_bytes: 1500, tail_bytes: 500, ..within }).expect("part of the ring is not readable yet");
        holds(Footprint { marks: 4, ..within }).expect_err("marks");
        holds(Footprint { undo: 4, ..within }).expect_err("undo");
        holds(Footprint { sessions: SESSIONS_MAX + 1, ..within }).expect_err("sessions");
        holds(Footprint { results: RESULTS_MAX + 1, ..within }).expect_err("results");
        holds(Footprint { loads: 33, ..within }).expect_err("loads");
        holds(Footprint { transfers: 2, ..within }).expect_err("transfers");
        holds(Footprint { offers: 3, ..within }).expect_err("offers");
        holds(Footprint { jobs: JOBS_MAX + 4, ..within }).expect_err("jobs");
        holds(Footprint { held: HELD_MAX + 1, ..within }).expect_err("held messages");
        holds(Footprint { intake: REQUESTS_MAX, waiting: 1, ..within }).expect_err("requests");
        holds(Footprint { undrained: 1, ..within }).expect_err("effects");
        holds(Footprint { stash: 2, ..within }).expect_err("frames of the input");
    }

    #[test]
    fn a_window_that_is_not_kept_is_seen() {
        let follower = |inflight_bytes| Follower {
            node: NodeId(2),
            matched: Index(0),
            next: Index(1),
            state: ProgressState::Replicate,
            inflight_bytes,
            heard: Tick(0),
            round: 0,
            lost: None,
            full: false,
        };
        let checked = |bytes| check(1, &Footprint::default(), &STANDING, std::iter::once(follower(bytes)));
        checked(500 + FRAME_MAX).expect("window and one append");
        checked(501 + FRAME_MAX).expect_err("exceeds the window");
    }
}
