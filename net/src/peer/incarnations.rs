//! Decides which process is a node after its data directory was replaced or copied.
//!
//! A replaced directory has another incarnation than the membership names ([`check_incarnation`]).
//! A copied one has the same incarnation and the same certificate. Two processes of one node then
//! differ only in the random number that each process draws at its start (`boot` in the hello). A
//! restarted node has a new number, too, and must be accepted at once. So the decision about a
//! hello depends on what is known about the node's other processes:
//!
//! | the process that sends the hello | accepted |
//! |---|---|
//! | no other process of the node has a connection to this one | yes |
//! | its address is the member's address, or this node dialled it there | yes |
//! | its address is that of the other process: a socket has one process, so the other has ended | yes |
//! | the other process sends nothing for [`SILENT_AFTER`], or its connections end in that time | yes |
//! | else: a packet of the other process arrived after this hello | no, [`Refusal::OtherLife`] |
//!
//! An accepted process replaces all others of its node. A wrong decision corrects itself: a refused
//! node dials again within two seconds, and a process that stays silent for the idle timeout has no
//! connection left. A process that a peer refuses for [`FINAL_AFTER`] gives up: see
//! [`FinalRefusal`].

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use graven_raft::NodeId;
use quinn::Connection;

use super::refusals::Refusal;

/// Checks that a member has the data directory that the membership names. `expected` is 0 while it
/// is not known.
///
/// # Errors
/// [`Refusal::Incarnation`].
pub fn check_incarnation(node: NodeId, expected: u128, seen: u128) -> Result<(), Refusal> {
    if crate::incarnation::matches(expected, seen) {
        return Ok(());
    }
    Err(Refusal::Incarnation { node: node.0, expected: format!("{expected:032x}"), seen: format!("{seen:032x}") })
}

/// A connection with a process of a peer.
pub(super) struct ProcessConnection {
    pub(super) connection: Connection,
    pub(super) boot: u64,
    /// Whether this node dialled it, at the member's address.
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

/// Decides whether the process `boot`, whose hello came from `address`, is the node. Returns the
/// other processes of the node, which it replaces; `Err` with the connection of the process that
/// stays.
///
/// `connections` returns all connections with the node, `member_address` its address in the
/// membership.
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
    let mut others: Vec<ProcessConnection> = found.into_iter().filter(|it| it.boot != boot).collect();
    let replaced: Vec<u64> = others.iter().map(|it| it.boot).collect();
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
        let sends = |(other, before): (&ProcessConnection, &u64)| other.is_live() && other.packets() > *before;
        if let Some(at) = others.iter().zip(&before).position(sends) {
            return Err(others.swap_remove(at));
        }
        if Instant::now() >= until || !others.iter().any(ProcessConnection::is_live) {
            return Ok(replaced);
        }
    }
}

/// A process of the node with a live connection.
#[derive(Debug, Clone, Copy)]
struct Process {
    boot: u64,
    dialled: bool,
    address: SocketAddr,
}

/// Applies the first three rows of the module's table.
fn is_accepted_at_once(known: &[Process], boot: u64, address: SocketAddr, member_address: Option<SocketAddr>) -> bool {
    let is_dialled = known.iter().any(|it| it.dialled && it.boot == boot);
    let has_ended = |other: u64| known.iter().any(|it| it.boot == other && it.address == address);
    let is_alone = known.iter().all(|it| it.boot == boot || has_ended(it.boot));
    is_dialled || is_alone || member_address == Some(address)
}

/// Decides when this process gives up, because a peer keeps refusing it in favour of another
/// process of the node.
#[derive(Debug, Default)]
pub(super) struct FinalRefusal {
    reported: AtomicBool,
}

impl FinalRefusal {
    /// Records such a refusal by a peer. Returns whether to report it as final, which happens at
    /// most once.
    pub(super) fn add(&self, peer: &mut Option<Disowned>) -> bool {
        let now = Instant::now();
        let known = peer.filter(|known| now.duration_since(known.last) < FINAL_AFTER);
        let disowned = Disowned { last: now, ..known.unwrap_or(Disowned { since: now, last: now }) };
        *peer = Some(disowned);
        now.duration_since(disowned.since) >= FINAL_AFTER && !self.reported.swap(true, Ordering::Relaxed)
    }
}

/// The time span in which a peer has refused this process. Attempts that failed for other reasons
/// in between are ignored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Disowned {
    since: Instant,
    last: Instant,
}

/// A live peer sends at least one keep-alive a second on each connection.
const SILENT_AFTER: Duration = Duration::from_millis(1300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Two idle timeouts and a dial: until then a peer may take a dead process for a live one.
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

    /// Process 2 sends a hello from port 2. The member's address has port 1.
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
            Some(Disowned { since: before(since), last: before(last) })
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
