//! Admission control for QUIC handshakes: limits on how many run at once and how many begin in a
//! second.
//!
//! Before its handshake is complete a sender is not authenticated, yet each handshake costs the
//! node a signature, two verifications and some tens of kilobytes. So a handshake needs a slot,
//! which it can hold for a few seconds at most, and new ones are admitted at a bounded rate.
//!
//! | slots taken | within the rate | address validated | decision |
//! |---|---|---|---|
//! | under half | yes | - | accept |
//! | half or more | - | no | retry |
//! | - | no | no | retry |
//! | half or more, not all | yes | yes | accept |
//! | all | yes | yes | evict and accept, if possible; else ignore |
//! | - | no | yes | ignore: the sender's own retransmission tries again |
//!
//! A QUIC Retry makes the sender prove its address first, and takes no memory on this node.
//! Eviction aborts the oldest handshake of the source that holds the most slots, if that handshake
//! has run for [`HANDSHAKE_TIME`].
//!
//! The rate is limited for all sources together. One source gets at most half of the total, so that
//! it cannot starve the others. A host that fills the slots with handshakes that it never completes
//! is the first to be evicted.

use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::limits::rate_limit::TokenBucket;
use crate::lock::lock;

#[derive(Debug, Clone, Copy)]
pub(crate) struct HandshakeLimits {
    /// Maximum number of handshakes in progress at the same time.
    pub(crate) slots: usize,
    /// Sustained rate of new handshakes, once the burst allowance is used up.
    pub(crate) per_second: u32,
    /// Number of handshakes that may begin at once after an idle period. All clients reconnect
    /// together when a node restarts.
    pub(crate) burst: u32,
}

/// Decides which handshakes may begin.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: HandshakeLimits,
    state: Mutex<State>,
    /// Handshakes queue for this mutex, and the one that holds it starts next.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    /// The handshakes that are queued or running, oldest first.
    pending: Vec<Pending>,
    next: u64,
    all: TokenBucket,
    /// Token buckets for the per-source rate limit. Each source address is hashed, with a random
    /// key, to two buckets, and may take a token from either. Two sources rarely share both
    /// buckets.
    cells: Vec<TokenBucket>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Pending {
    number: u64,
    source: Source,
    /// When the handshake began to run; `None` while it still waits for its turn.
    begun: Option<Instant>,
    evicted: Arc<Notify>,
}

/// The source of a handshake, for rate limiting: an IPv4 address, or an IPv6 /64 network, which is
/// what one host is usually assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Source {
    V4([u8; 4]),
    V6([u8; 8]),
}

impl Source {
    fn of(address: SocketAddr) -> Source {
        match address.ip().to_canonical() {
            IpAddr::V4(ip) => Source::V4(ip.octets()),
            IpAddr::V6(ip) => {
                let [a, b, c, d, e, f, g, h, ..] = ip.octets();
                Source::V6([a, b, c, d, e, f, g, h])
            }
        }
    }
}

/// What to do with the first packet of a handshake.
#[derive(Debug)]
pub(crate) enum Decision {
    /// Run the handshake. It counts against the limit on concurrent handshakes until the
    /// `HandshakeSlot` is dropped.
    Accept(HandshakeSlot),
    /// Answer with a QUIC Retry, which makes the sender prove its address.
    Retry,
    /// Drop the packet without an answer. The sender will retransmit it.
    Ignore,
}

impl Admission {
    pub(crate) fn new(limits: HandshakeLimits) -> Arc<Admission> {
        let now = Instant::now();
        let cell = TokenBucket::new(limits.per_second.div_ceil(4), limits.burst.div_ceil(4), now);
        let state = State {
            pending: Vec::with_capacity(limits.slots),
            next: 0,
            all: TokenBucket::new(limits.per_second, limits.burst, now),
            cells: vec![cell; CELLS],
            hasher: RandomState::new(),
        };
        Arc::new(Admission { limits, state: Mutex::new(state), queue: tokio::sync::Mutex::default() })
    }

    /// Decides whether the handshake that `address` has requested may begin. `proven` is true if a
    /// QUIC Retry has validated the address.
    pub(crate) fn decide(self: &Arc<Self>, address: SocketAddr, proven: bool, now: Instant) -> Decision {
        let source = Source::of(address);
        let mut state = lock(&self.state);
        let refusal = if proven { Decision::Ignore } else { Decision::Retry };
        if !proven && state.pending.len() >= self.limits.slots / 2 {
            return refusal;
        }

        let hash = state.hasher.hash_one(source);
        let own_cells = [hash, hash >> 32].map(|half| (half % CELLS as u64) as usize);
        let own_cell = own_cells.into_iter().find(|cell| state.cells[*cell].has_one(now));
        let Some(own_cell) = own_cell.filter(|_| state.all.has_one(now)) else { return refusal };
        if state.pending.len() >= self.limits.slots && !state.evict(now) {
            return refusal;
        }

        state.all.take(now);
        state.cells[own_cell].take(now);
        let number = state.next;
        let evicted = Arc::new(Notify::new());
        state.next += 1;
        state.pending.push(Pending { number, source, begun: None, evicted: evicted.clone() });
        Decision::Accept(HandshakeSlot { admission: self.clone(), number, evicted })
    }

    /// The number of handshakes admitted so far.
    pub(crate) fn admitted(&self) -> u64 {
        lock(&self.state).next
    }

    #[cfg(test)]
    fn pending(&self) -> usize {
        lock(&self.state).pending.len()
    }
}

impl State {
    /// Makes room for a new handshake: finds the source address with the most handshakes in
    /// progress, and aborts its oldest handshake.
    ///
    /// Handshakes that still wait in the queue, or that began less than [`HANDSHAKE_TIME`] ago,
    /// keep their slots: if each newcomer evicted a handshake that is almost complete, none would
    /// complete under load.
    fn evict(&mut self, now: Instant) -> bool {
        let mut held = HashMap::<Source, usize>::new();
        for pending in &self.pending {
            *held.entry(pending.source).or_default() += 1;
        }
        let max_held = held.values().copied().max().unwrap_or(0);

        let had_time = |begun: Instant| now.saturating_duration_since(begun) >= HANDSHAKE_TIME;
        let found = self
            .pending
            .iter()
            .position(|pending| pending.begun.is_some_and(had_time) && held[&pending.source] == max_held);
        if let Some(at) = found {
            self.pending.remove(at).evicted.notify_one();
        }
        found.is_some()
    }
}

/// A permit for one concurrent handshake, released when dropped.
#[derive(Debug)]
pub(crate) struct HandshakeSlot {
    admission: Arc<Admission>,
    number: u64,
    evicted: Arc<Notify>,
}

impl HandshakeSlot {
    /// Waits until this handshake may begin. While it waits, it cannot be evicted.
    ///
    /// # Cancel safety
    /// When the future is dropped, the next handshake in the queue moves up.
    pub(crate) async fn wait_in_queue(&self) {
        let _turn = self.admission.queue.lock().await;
        // Yields to running handshakes, so that an overloaded thread starts fewer new ones.
        tokio::task::yield_now().await;

        self.begin(Instant::now());
    }

    fn begin(&self, now: Instant) {
        let mut state = lock(&self.admission.state);
        if let Some(pending) = state.pending.iter_mut().find(|pending| pending.number == self.number) {
            pending.begun = Some(now);
        }
    }

    /// Resolves when this handshake is evicted to make room for another handshake.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        lock(&self.admission.state).pending.retain(|pending| pending.number != self.number);
    }
}

/// How long a running handshake is protected from eviction. An honest client completes its
/// handshake in this time, even over a slow network.
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);
/// Number of token buckets (40 bytes each) for per-source rate limits. Each source is hashed to two
/// buckets, so two sources share both with a probability of one in a million.
const CELLS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 4433))
    }

    fn admission(slots: usize, per_second: u32, burst: u32) -> Arc<Admission> {
        Admission::new(HandshakeLimits { slots, per_second, burst })
    }

    fn begin(admission: &Arc<Admission>, host: u8, proven: bool, now: Instant) -> HandshakeSlot {
        match admission.decide(at(host), proven, now) {
            Decision::Accept(slot) => {
                slot.begin(now);
                slot
            }
            other => panic!("host {host}: {other:?}"),
        }
    }

    fn is_evicted(slot: &HandshakeSlot) -> bool {
        use std::task::{Context, Poll, Waker};
        let evicted = std::pin::pin!(slot.evicted());
        matches!(evicted.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(()))
    }

    #[test]
    fn unvalidated_addresses_take_at_most_half_of_the_slots() {
        let (admission, now) = (admission(8, 1000, 1000), Instant::now());
        let held: Vec<HandshakeSlot> = (0..4).map(|host| begin(&admission, host, false, now)).collect();
        assert!(matches!(admission.decide(at(9), false, now), Decision::Retry));
        let proven = begin(&admission, 9, true, now);
        assert_eq!(admission.pending(), 5);
        drop((held, proven));
        assert_eq!(admission.pending(), 0);
    }

    #[test]
    fn eviction_takes_the_oldest_handshake_of_the_largest_source() {
        let (admission, now) = (admission(8, 1000, 1000), Instant::now());
        let honest = begin(&admission, 1, true, now);
        let greedy: Vec<HandshakeSlot> = (0..7).map(|_| begin(&admission, 2, true, now)).collect();
        assert!(matches!(admission.decide(at(3), true, now), Decision::Ignore), "a handshake was evicted too early");
        let now = now + HANDSHAKE_TIME;
        let newcomer = begin(&admission, 3, true, now);
        assert_eq!(greedy.iter().map(is_evicted).collect::<Vec<_>>(), [true, false, false, false, false, false, false]);
        assert!(!is_evicted(&honest) && !is_evicted(&newcomer));
        // When the host with the most handshakes begins another, one of that host's own handshakes
        // is evicted.
        let _again = begin(&admission, 2, true, now);
        assert!(is_evicted(&greedy[1]) && !is_evicted(&honest));
        assert_eq!(admission.pending(), 8);
        drop(greedy);
        assert_eq!(admission.pending(), 3, "an evicted slot was freed twice");
    }

    #[test]
    fn one_source_cannot_use_up_the_rate_of_others() {
        let (admission, start) = (admission(1000, 8, 40), Instant::now());
        let begun = |now| matches!(admission.decide(at(1), true, now), Decision::Accept(_));
        // The total burst is 40 handshakes. Each host is hashed to two token buckets with a quarter
        // of that each. So a host gets 20, or 10 if it is hashed to the same bucket twice.
        let at_once = (0..100).filter(|_| begun(start)).count();
        assert!(at_once == 20 || at_once == 10, "{at_once}");
        assert!(matches!(admission.decide(at(1), false, start), Decision::Retry));
        assert!(!begun(start + Duration::from_millis(100)) && begun(start + Duration::from_secs(1)));
        let others =
            (2..7).filter(|host| matches!(admission.decide(at(*host), true, start), Decision::Accept(_))).count();
        assert!(others >= 4, "{others}");
    }

    #[tokio::test]
    async fn waiting_handshakes_keep_their_order() {
        let (admission, now) = (admission(4, 1000, 1000), Instant::now());
        let handshakes: Vec<HandshakeSlot> = (0..4)
            .map(|_| match admission.decide(at(1), true, now) {
                Decision::Accept(slot) => slot,
                other => panic!("{other:?}"),
            })
            .collect();
        assert!(matches!(admission.decide(at(1), true, now), Decision::Ignore), "a waiting handshake was evicted");
        handshakes[0].wait_in_queue().await;
        let queue = admission.queue.lock().await;
        let left = tokio::time::timeout(Duration::ZERO, handshakes[1].wait_in_queue()).await;
        assert!(left.is_err());
        drop(queue);
        // The cancelled wait of `handshakes[1]` does not block the handshakes queued after it.
        handshakes[2].wait_in_queue().await;
        handshakes[3].wait_in_queue().await;
        let _newcomer = begin(&admission, 1, true, Instant::now() + HANDSHAKE_TIME);
        assert!(is_evicted(&handshakes[0]), "the oldest handshake that has begun is not evicted");
    }
}
