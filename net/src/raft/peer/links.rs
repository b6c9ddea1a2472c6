//! The state of the two outgoing connections to one peer (its control and append "lanes"): queues,
//! addresses and counters.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use graven_raft::NodeId;
use quinn::Connection;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::close::{CLOSE_NORMAL, CLOSE_RETIRED, close};
use super::events::{SendError, SendResult};
use super::hello::{Lane, Welcome};
use super::incarnations::ProcessConnection;
use super::queue::{AppendQueue, ControlQueue};
use super::stats::{Counters, LaneStats, LinkStats};
use crate::lock::lock;

/// The sending side of the connections with one peer.
pub(super) struct PeerLinks {
    pub(super) node: NodeId,
    pub(super) control: ControlQueue,
    pub(super) append: AppendQueue,
    pub(super) counters: Counters,
    /// Notified when the append connection is replaced after a certificate renewal.
    pub(super) renewed: watch::Sender<()>,
    sender: Option<Arc<Handle>>,
    lanes: Mutex<Lanes>,
    /// The peer's socket address in the most recent dial attempt.
    dialled: Mutex<Option<SocketAddr>>,
    /// A second address at which to dial the peer, besides the address that the membership lists.
    other_address: Mutex<Option<OtherAddress>>,
    /// Notified to cut the control connection's reconnect backoff short.
    redial_control: Notify,
    /// Notified to cut the append connection's reconnect backoff short.
    redial_append: Notify,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// If this many dials in a row fail although the peer is alive, the peer is assumed to have moved.
/// The address that the peer announced is then tried. Must be odd, because
/// [`PeerLinks::address_for`] tries that address only at odd counts.
pub(super) const MOVED_AFTER: u32 = 3;

/// An alternative address of a peer, which differs from the address that the membership lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OtherAddress {
    pub(super) address: String,
    pub(super) source: AddressSource,
}

/// How this node learnt an alternative address of a peer. Ordered from most to least reliable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressSource {
    /// An operator configured the address. It is dialled before the address in the membership.
    Operator,
    /// The peer answered at this address when this node was trying to reach a different node. The
    /// address is tried after the address in the membership.
    Answer,
    /// The peer announced the address itself. Behind a NAT the address may work for some nodes
    /// only, so it is dialled only after the address in the membership has failed.
    Announcement,
    /// A guess that this node and the peer have swapped addresses. This node dialled the peer's
    /// address and reached itself, so the peer may be at this node's old address. The guess is
    /// tried after the address in the membership, and only if no other alternative is known.
    Swap,
}

#[derive(Default)]
struct Lanes {
    control: Option<Link>,
    append: Option<Link>,
    feature_level: Option<u32>,
}

struct Link {
    connection: Connection,
    boot: u64,
}

impl Lanes {
    fn lane(&mut self, lane: Lane) -> &mut Option<Link> {
        match lane {
            Lane::Control => &mut self.control,
            Lane::Append => &mut self.append,
        }
    }

    fn both_up(&self) -> bool {
        self.control.is_some() && self.append.is_some()
    }
}

impl PeerLinks {
    pub(super) fn new(node: NodeId, sender: Option<Arc<Handle>>) -> Self {
        Self {
            node,
            control: ControlQueue::default(),
            append: AppendQueue::default(),
            counters: Counters::default(),
            renewed: watch::Sender::default(),
            sender,
            lanes: Mutex::default(),
            dialled: Mutex::default(),
            other_address: Mutex::default(),
            redial_control: Notify::new(),
            redial_append: Notify::new(),
            tasks: Mutex::default(),
        }
    }

    /// The thread that sends on `lane`; `None` if the plane's runtime does.
    pub(super) fn sender(&self, lane: Lane) -> Option<&Handle> {
        self.sender.as_deref().filter(|_| lane == Lane::Append)
    }

    pub(super) fn set_tasks(&self, tasks: Vec<JoinHandle<()>>) {
        *lock(&self.tasks) = tasks;
    }

    /// Permanently closes both connections to the peer. Returns the aborted tasks that maintained
    /// them.
    pub(super) fn stop(&self) -> Vec<JoinHandle<()>> {
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.iter().for_each(JoinHandle::abort);
        self.control.set_up(false);
        self.append.set_up(false);
        let mut lanes = lock(&self.lanes);
        for link in [lanes.control.take(), lanes.append.take()].into_iter().flatten() {
            close(&link.connection, CLOSE_NORMAL, "no longer a peer");
        }
        tasks
    }

    /// Handles an incoming connection from the peer, whose process has the startup id `boot`.
    /// Closes outgoing connections to an earlier process of the peer, and redials lost connections
    /// at once.
    pub(super) fn connected_to_us(&self, boot: u64) {
        let mut lanes = lock(&self.lanes);
        for lane in [Lane::Control, Lane::Append] {
            if let Some(stale) = lanes.lane(lane).as_ref().filter(|link| link.boot != boot) {
                close(&stale.connection, CLOSE_RETIRED, "peer restarted");
            }
        }
        self.redial_control.notify_one();
        self.redial_append.notify_one();
    }

    /// Resolves when the connection for `lane` should be redialled at once, skipping the remaining
    /// backoff.
    pub(super) async fn redial(&self, lane: Lane) {
        match lane {
            Lane::Control => self.redial_control.notified().await,
            Lane::Append => self.redial_append.notified().await,
        }
    }

    pub(super) fn dialled(&self) -> Option<SocketAddr> {
        *lock(&self.dialled)
    }

    /// Stores an alternative address for the peer. `in_membership` is the address that the
    /// membership lists.
    ///
    /// An address that is already stored is not replaced if:
    /// - it is the same address, from a source that is at least as reliable;
    /// - an operator has set it, and it takes precedence over the new address; or
    /// - the new address is only a guess.
    pub(super) fn set_other_address(&self, in_membership: &str, address: OtherAddress) {
        let mut known = lock(&self.other_address);
        let is_kept = |known: &OtherAddress| {
            if known.address == address.address {
                return known.source <= address.source;
            }
            // An address that an operator has set can be replaced only by an operator. This
            // protection ends once the membership lists that address.
            let is_from_operator = |address: &OtherAddress| address.source == AddressSource::Operator;
            let is_protected = is_from_operator(known) && !is_from_operator(&address) && known.address != in_membership;
            is_protected || address.source == AddressSource::Swap
        };
        if !known.as_ref().is_some_and(is_kept) {
            *known = Some(address);
        }
    }

    /// Chooses the address for this dial attempt. Attempts alternate between the peer's address in
    /// the membership and its alternative address, if there is one.
    ///
    /// `unanswered` counts the dials in a row that failed while the peer had a connection to this
    /// node.
    pub(super) fn address_for(&self, in_membership: &str, attempt: u32, unanswered: u32) -> String {
        let is_next = |other: &&OtherAddress| match other.source {
            AddressSource::Operator => attempt.is_multiple_of(2),
            AddressSource::Answer | AddressSource::Swap => !attempt.is_multiple_of(2),
            AddressSource::Announcement => unanswered >= MOVED_AFTER && unanswered % 2 == 1,
        };
        let other = lock(&self.other_address);
        other.as_ref().filter(is_next).map_or(in_membership, |other| &other.address).to_owned()
    }

    pub(super) fn set_dialled(&self, address: SocketAddr) {
        *lock(&self.dialled) = Some(address);
    }

    pub(super) fn connections(&self) -> Vec<ProcessConnection> {
        let lanes = lock(&self.lanes);
        let both = [lanes.control.as_ref(), lanes.append.as_ref()];
        let connection =
            |link: &Link| ProcessConnection { connection: link.connection.clone(), boot: link.boot, dialled: true };
        both.into_iter().flatten().map(connection).collect()
    }

    pub(super) fn append_connection(&self) -> Option<Connection> {
        lock(&self.lanes).append.as_ref().map(|link| link.connection.clone())
    }

    pub(super) fn feature_level(&self) -> Option<u32> {
        lock(&self.lanes).feature_level
    }

    pub(super) fn count_full(&self, result: SendResult) -> SendResult {
        if matches!(result, Err(SendError::Full { .. })) {
            self.counters.queue_full.add(1);
        }
        result
    }

    /// Records that the connection for `lane` is established. Returns whether both the control and
    /// the append connection are up now.
    pub(super) fn lane_up(&self, lane: Lane, connection: &Connection, welcome: &Welcome) -> bool {
        self.counters.connections.add(1);
        self.set_queue_up(lane, true);
        let mut lanes = lock(&self.lanes);
        lanes.feature_level = Some(welcome.feature_level);
        *lanes.lane(lane) = Some(Link { connection: connection.clone(), boot: welcome.boot });
        lanes.both_up()
    }

    /// Replaces the connection for `lane` after a certificate renewal. The new connection leads to
    /// the same peer process, so the lane stays up and keeps its queue.
    pub(super) fn lane_renewed(&self, lane: Lane, connection: &Connection) {
        if let Some(link) = lock(&self.lanes).lane(lane) {
            link.connection = connection.clone();
        }
        if lane == Lane::Append {
            self.renewed.send_replace(());
        }
    }

    /// Records that the connection for `lane` is lost, and empties its queue. Returns whether both
    /// connections to the peer were up until now.
    pub(super) fn lane_down(&self, lane: Lane) -> bool {
        self.set_queue_up(lane, false);
        let mut lanes = lock(&self.lanes);
        let were_up = lanes.both_up();
        *lanes.lane(lane) = None;
        were_up
    }

    fn set_queue_up(&self, lane: Lane, up: bool) {
        match lane {
            Lane::Control => self.control.set_up(up),
            Lane::Append => self.append.set_up(up),
        }
    }

    pub(super) fn full_packets_acked(&self) -> u64 {
        let lanes = lock(&self.lanes);
        lanes.append.as_ref().map_or(0, |link| crate::endpoint::congestion::full_packets_acked(&link.connection))
    }

    pub(super) fn stats(&self) -> LinkStats {
        let lanes = lock(&self.lanes);
        let counters = &self.counters;
        LinkStats {
            up: lanes.both_up(),
            feature_level: lanes.feature_level.unwrap_or(0),
            messages_sent: counters.messages_sent.value(),
            messages_received: counters.messages_received.value(),
            appends_sent: counters.appends_sent.value(),
            appends_received: counters.appends_received.value(),
            bytes_sent: counters.bytes_sent.value(),
            bytes_received: counters.bytes_received.value(),
            queue_full: counters.queue_full.value(),
            queued_bytes: self.append.queued_bytes() as u64,
            reconnects: counters.connections.value().saturating_sub(2),
            control: lanes.control.as_ref().map(|link| LaneStats::of(&link.connection)),
            append: lanes.append.as_ref().map(|link| LaneStats::of(&link.connection)),
        }
    }
}
