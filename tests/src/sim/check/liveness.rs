//! Liveness: within [`HEALED_US`] after the last fault, all clients finish and all nodes have the
//! same log.

use super::{Checked, violated};

/// Simulated time for recovery after the last fault. Restarts, an election after a split vote or
/// two, a stalled disk of 2.5 s and a client's timeouts take less than a third of it.
pub const HEALED_US: u64 = 30_000_000;

/// Unfinished work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Left {
    /// Clients with appends that are not acknowledged.
    pub clients: Vec<u64>,
    /// Number of clients that wait for a lock or have a session.
    pub lock_clients: usize,
    /// Subscribers that lack records.
    pub readers: Vec<u64>,
    /// Nodes that lag behind, and their readable indexes.
    pub nodes: Vec<(u64, u64)>,
    /// Whether there is no leader.
    pub leaderless: bool,
    /// Whether a change of voters is in progress.
    pub changing: bool,
    /// Nodes that lack the file of a named snapshot, or have a file without a name.
    pub snapshots: Vec<u64>,
    /// Nodes that lack an intact file of the archive.
    pub archives: Vec<u64>,
    /// The node whose log is damaged.
    pub damaged: Option<u64>,
}

impl Left {
    /// Whether all work is finished.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Left::default()
    }
}

/// Checks the unfinished work, `healed_us` after the last fault.
///
/// # Errors
/// Work is left after [`HEALED_US`].
pub fn progress(healed_us: u64, left: &Left) -> Checked {
    if healed_us > HEALED_US && !left.is_nothing() {
        return violated("liveness", format!("{} s after all healed, this is left: {left:?}", healed_us / 1_000_000));
    }
    Ok(())
}

/// Checks that a healthy leader keeps its term while only `outsider` is cut off: a node that is cut
/// off, or hears no other, deposes no leader (thesis 9.6 and 4.2.3). `before` and `now` are node
/// and term of the leader. `requests` counts the clients that asked a leader meanwhile to hand over
/// or to change the members, which may depose it.
///
/// # Errors
/// Another node leads, or the same one in another term, and no client requested that.
pub fn undisturbed(before: Option<(u64, u64)>, now: Option<(u64, u64)>, outsider: u64, requests: u64) -> Checked {
    if before == now || requests > 0 {
        return Ok(());
    }
    violated(
        "stability",
        format!("(leader, term) changed from {before:?} to {now:?}, but only node {outsider} was isolated"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_deposed_without_a_cause_is_seen() {
        undisturbed(Some((1, 3)), Some((1, 3)), 2, 0).expect("same leader");
        undisturbed(Some((1, 3)), Some((2, 4)), 2, 0).expect_err("outsider leads");
        undisturbed(Some((1, 3)), Some((1, 4)), 2, 0).expect_err("new election");
        undisturbed(Some((1, 3)), None, 2, 0).expect_err("no leader");
    }

    /// A request for a leadership transfer was delayed by a suspended process, and arrived after
    /// the faults had ended.
    #[test]
    fn a_leader_may_hand_over_because_a_client_asks_it_to() {
        undisturbed(Some((3, 7)), Some((2, 8)), 1, 1).expect("requested transfer");
    }

    #[test]
    fn work_left_when_the_time_is_over_is_seen() {
        let left = Left { clients: vec![1], ..Left::default() };
        progress(HEALED_US, &left).expect("deadline is not reached");
        progress(HEALED_US + 1, &left).expect_err("deadline has passed");
        progress(HEALED_US + 1, &Left::default()).expect("nothing is left");
        progress(HEALED_US + 1, &Left { leaderless: true, ..Left::default() }).expect_err("no leader");
    }
}
