//! Detects a node whose data directory was replaced or copied, and decides which of two processes
//! with the same node id may stay connected.
//!
//! Each data directory has a random id, its incarnation, which the membership records. A replaced
//! directory has a different one ([`check_incarnation`]). A copied directory has the same
//! incarnation and the same certificate. The two processes then differ only in a random number
//! drawn at startup (`boot` in the hello, a connection's first message). But a restarted node has a
//! new number, too, and must be accepted at once. So the decision depends on what is known about
//! other processes with that node id:
//!
//! | the process that sends the hello | accepted |
//! |---|---|
//! | no other process of the node has a connection to this one | yes |
//! | its address is the member's address, or this node dialled it there | yes |
//! | its address is that of the other process, which therefore has ended | yes |
//! | the other process is silent for [`SILENT_AFTER`], or its connections end in that time | yes |
//! | else: a packet of the other process arrived after this hello | no, [`Refusal::OtherLife`] |
//!
//! Accepting a process closes the connections of all others with its node id. A wrong decision
//! corrects itself: a refused process dials again within two seconds, and a dead one loses its
//! connections after the idle timeout. A process that is refused for [`FINAL_AFTER`] stops: see
//! [`FinalRefusal`].

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use graven_raft::NodeId;
use quinn::Connection;

use super::refusals::Refusal;

/// Checks that a member's actual data directory id (`seen`) equals the id that the membership
/// records (`expected`). An `expected` of 0 means that no id is recorded yet, and matches any id.
///
/// # Errors
/// [`Refusal::Incarnation`].
pub fn check_incarnation(node: NodeId, expected: u128, seen: u128) -> Result<(), Refusal> {
    if graven_protocol::incarnation::matches(expected, seen) {
        return Ok(());
    }
    Err(Refusal::Incarnation { node: node.0, expected: format!("{expected:032x}"), seen: format!("{seen:032x}") })
}

/// A connection with a peer, and the random id (`boot`) that the peer's process drew at startup.
pub(super) struct ProcessConnection {
    pub(super) connection: Connection,
    pub(super) boot: u64,
    /// True if this node dialled the connection, false if the peer did.
    pub(super) dialled: bool,
}

impl ProcessConnection {
    pub(super) fn is_live(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    pub(super) fn refusal(&self, node: NodeId) -> Refusal {
        Refusal::OtherLife { node: node.0, address: self.connection.remote_address().to_string() }
    }

    fn process(&self) -> Process {
        Process { boot: self.boot, dialled: self.dialled, address: self.connection.remote_address() }
    }

    fn packets(&self) -> u64 {
        self.connection.stats().udp_rx.datagrams
    }
}

/// Decides whether a connecting process is the real node, when other processes with the same node
/// id may be connected. `boot` is its random startup id, and `address` its source address.
///
/// Returns the startup ids of the processes that the connecting process replaces. If the connecting
/// process is refused, `Err` holds a connection of the process that stays.
///
/// `connections` returns all connections with that node id. `member_address` returns the node's
/// address in the membership.
pub(super) async fn decide(
    boot: u64,
    address: SocketAddr,
    member_address: impl Fn() -> Option<SocketAddr>,
    connections: impl Fn() -> Vec<ProcessConnection>,
) -> Result<Vec<u64>, ProcessConnection> {
    let live = || connections().into_iter().filter(ProcessConnection::is_live).collect::<Vec<_>>();
    let is_node = |live: &[ProcessConnection]| {
        let known: Vec<Process> = live.iter().map(ProcessConnection::process).collect();
        is_accepted_at_once(&known, boot, address, member_address())
    };

    let found = live();
    let is_accepted = is_node(&found);
    let mut others: Vec<ProcessConnection> = found.into_iter().filter(|other| other.boot != boot).collect();
    let replaced: Vec<u64> = others.iter().map(|other| other.boot).collect();
    if is_accepted {
        return Ok(replaced);
    }

    let before: Vec<u64> = others.iter().map(ProcessConnection::packets).collect();
    let until = Instant::now() + SILENT_AFTER;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if is_node(&live()) {
            return Ok(replaced);
        }

        let sending =
            others.iter().zip(&before).position(|(other, before)| other.is_live() && other.packets() > *before);
        if let Some(at) = sending {
            return Err(others.swap_remove(at));
        }
        if Instant::now() >= until || !others.iter().any(ProcessConnection::is_live) {
            return Ok(replaced);
        }
    }
}

/// A process that claims a peer's node id and has an open connection with this node.
#[derive(Debug, Clone, Copy)]
struct Process {
    boot: u64,
    dialled: bool,
    address: SocketAddr,
}

/// Whether the connecting process `boot` can be accepted at once, without checking if another
/// process with the same node id is alive. That is so in three cases:
/// - this node has itself dialled the process;
/// - the process connects from `member_address`, which the membership lists for the node id;
/// - all other processes in `known` had the same `address`, and so must have ended.
fn is_accepted_at_once(known: &[Process], boot: u64, address: SocketAddr, member_address: Option<SocketAddr>) -> bool {
    let is_dialled = known.iter().any(|process| process.dialled && process.boot == boot);
    let has_ended = |other: u64| known.iter().any(|process| process.boot == other && process.address == address);
    let is_alone = known.iter().all(|process| process.boot == boot || has_ended(process.boot));
    is_dialled || is_alone || member_address == Some(address)
}

/// Decides when this process must stop, because a peer keeps refusing it for running on a copied or
/// replaced data directory.
#[derive(Debug, Default)]
pub(super) struct FinalRefusal {
    reported: AtomicBool,
}

impl FinalRefusal {
    /// Records that a peer has refused this process for running on a copied or replaced data
    /// directory. `peer` tracks that peer's refusals. Returns `true`, at most once, when the
    /// refusals have continued for [`FINAL_AFTER`].
    pub(super) fn add(&self, peer: &mut Option<IncarnationRefusals>) -> bool {
        let now = Instant::now();
        let known = peer.filter(|known| now.duration_since(known.last) < FINAL_AFTER);
        let disowned =
            IncarnationRefusals { last: now, ..known.unwrap_or(IncarnationRefusals { since: now, last: now }) };
        *peer = Some(disowned);
        now.duration_since(disowned.since) >= FINAL_AFTER && !self.reported.swap(true, Ordering::Relaxed)
    }
}

/// The first and the latest time at which a peer refused this process for running on a copied or
/// replaced data directory. Dials that failed for other reasons in between are ignored.
#[derive(Debug, Clone, Copy)]
pub(super) struct IncarnationRefusals {
    since: Instant,
    last: Instant,
}

/// A peer's process that sends nothing for this long counts as dead. A live process sends a
/// keep-alive every second.
const SILENT_AFTER: Duration = Duration::from_millis(1300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a peer must keep refusing this process before the refusal counts as final. After this
/// node restarts, a peer may believe that the old process is still alive for up to two idle
/// timeouts plus one dial.
pub(super) const FINAL_AFTER: Duration = Duration::from_secs(8);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn process(boot: u64, port: u16, dialled: bool) -> Process {
        Process { boot, dialled, address: at(port) }
    }

    /// Whether a process with startup id 2 that connects from port 2 is accepted at once. The
    /// membership lists port 1 as the node's address.
    fn is_accepted(known: &[Process]) -> bool {
        is_accepted_at_once(known, 2, at(2), Some(at(1)))
    }

    #[test]
    fn the_only_process_is_accepted() {
        assert!(is_accepted(&[]));
        assert!(is_accepted(&[process(2, 2, false)]));
    }

    #[test]
    fn a_process_at_another_address_is_not_accepted_at_once() {
        assert!(!is_accepted(&[process(1, 1, true)]));
        assert!(!is_accepted(&[process(1, 1, false), process(2, 2, false)]));
        assert!(!is_accepted_at_once(&[process(1, 1, true)], 2, at(2), None));
    }

    #[test]
    fn one_socket_has_one_process() {
        assert!(is_accepted(&[process(1, 2, false), process(1, 1, true)]));
        assert!(!is_accepted(&[process(1, 2, false), process(3, 1, true)]), "a third process is still running");
    }

    #[test]
    fn the_process_at_the_member_address_is_the_node() {
        assert!(is_accepted_at_once(&[process(1, 3, false)], 2, at(1), Some(at(1))));
        assert!(
            is_accepted(&[process(1, 3, false), process(2, 1, true)]),
            "this node dialled the process at the member's address"
        );
    }

    #[test]
    fn a_refusal_is_final_after_some_seconds_and_is_reported_once() {
        let refusal = FinalRefusal::default();
        let ago = |since: u64, last: u64| {
            let before = |seconds| Instant::now().checked_sub(Duration::from_secs(seconds)).unwrap();
            Some(IncarnationRefusals { since: before(since), last: before(last) })
        };
        assert!(!refusal.add(&mut None));
        assert!(!refusal.add(&mut ago(5, 1)));
        let mut over = ago(60, 30);
        assert!(!refusal.add(&mut over), "the earlier refusals are too old to count");
        assert!(!refusal.add(&mut over));
        assert!(refusal.add(&mut ago(9, 2)));
        assert!(!refusal.add(&mut ago(9, 2)), "reported twice");
    }
}
