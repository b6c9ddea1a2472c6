//! The append window: a limit on the bytes that are proposed but not committed yet.
//!
//! Entries are written, sent and acknowledged in order, so one client's bytes in flight delay the
//! next append of every other client. A client that is alone may have as many bytes in flight as
//! replication allows, but several clients share a limit of [`SHARED_BYTES`]. That limit is meant
//! for bytes in queues, so the bytes that travel on a long path are added to it.
//!
//! Clients are served round-robin, [`TURN_BYTES`] per turn. A larger entry delays everything that
//! arrives after it. So once such an entry is committed, clients that exceeded their byte quota
//! pause for as long as the entry took to commit. This leaves the log free for the other clients
//! half of the time. On a long path nobody pauses, because the path holds several entries at once.

use std::collections::VecDeque;

use graven_raft::Tick;

use crate::append::fair_queue::{Ahead, TURN_BYTES};

/// How long [`SHARED_BYTES`] applies after two different clients have appended. This is long enough
/// to notice a client that appends once a second.
const SHARED_US: u64 = 2_000_000;
/// Limit on the uncommitted bytes while several clients append. It equals the maximum size of an
/// entry that batches several appends.
const SHARED_BYTES: usize = 256 << 10;
/// A client must pause after appending a large log entry, for as long as that entry took to commit.
/// This constant caps the pause, which matters if the disk hung for seconds.
const PAUSE_MAX_US: u64 = 20_000;
/// Maximum number of uncommitted log entries whose size and proposal time are tracked. There are
/// rarely more than a few.
const IN_FLIGHT_MAX: usize = 64;

/// Limits the uncommitted bytes while several clients append, so that no client delays the others
/// much.
#[derive(Debug, Default)]
pub(crate) struct AppendWindow {
    last_client: Option<u64>,
    /// Whether two consecutive appends came from different clients since the last call of
    /// [`AppendWindow::update`].
    has_several_clients: bool,
    shared_until: Tick,
    /// Bytes that a long path to the quorum holds without queueing; 0 on a LAN.
    wire_bytes: usize,
    /// Log entries that are proposed, but not yet committed and durable on this node.
    in_flight: VecDeque<InFlight>,
    /// End of the pause that follows a large entry. Until then, clients that exceeded their
    /// round-robin byte quota may not append.
    paused_until: Option<Tick>,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    index: u64,
    since: Tick,
    /// The client whose bytes in flight include this log entry. The entry may also contain appends
    /// of other clients.
    client: u64,
    bytes: usize,
}

impl AppendWindow {
    /// Adapts the limit to the window of the follower that completes the quorum. The transport
    /// makes that window twice as large as the bytes on the wire.
    pub(crate) fn set_path_bytes(&mut self, path_bytes: u64) {
        let path_bytes = usize::try_from(path_bytes).unwrap_or(usize::MAX);
        self.wire_bytes = if path_bytes > SHARED_BYTES { path_bytes / 2 } else { 0 };
    }

    pub(crate) fn arrives(&mut self, client: u64) {
        let previous = self.last_client.replace(client);
        self.has_several_clients |= previous.is_some_and(|previous| previous != client);
    }

    /// Ends the pause of heavy clients if it has expired, and records whether several clients are
    /// appending. Call this method before [`AppendWindow::limit`].
    pub(crate) fn update(&mut self, now: Tick) {
        self.paused_until = self.paused_until.filter(|until| now < *until);
        if std::mem::take(&mut self.has_several_clients) {
            self.shared_until = now.after(SHARED_US);
        }
    }

    /// The limit on uncommitted bytes if several clients are appending; `None` if only one is.
    pub(crate) fn limit(&self, now: Tick) -> Option<usize> {
        (now < self.shared_until).then_some(SHARED_BYTES + self.wire_bytes)
    }

    /// The time until which clients that sent more than their round-robin share must wait, if any.
    pub(crate) fn paused_until(&self) -> Option<Tick> {
        self.paused_until
    }

    /// The limit on uncommitted bytes that applies to the append `next`, if any.
    ///
    /// A client with less than [`TURN_BYTES`] in flight is exempt. Such a client delays nobody, and
    /// waiting for other clients' entries would double its latency.
    pub(crate) fn limit_for(&self, now: Tick, next: Option<Ahead>) -> Option<usize> {
        let is_light = |next: Ahead| self.bytes_in_flight(next.client) + next.bytes < TURN_BYTES;
        self.limit(now).filter(|_| !next.is_some_and(is_light))
    }

    /// Whether the append `next` may join the current disk write, which has `proposed` bytes so
    /// far. The first append of a write must not come from a client that is paused after a large
    /// entry. Later appends must fit within the limit on uncommitted bytes.
    pub(crate) fn is_due(&self, now: Tick, next: Ahead, proposed: usize) -> bool {
        match proposed {
            0 => self.paused_until.is_none() || !next.is_over_quota,
            _ => self.limit(now).is_none_or(|limit| proposed + next.bytes <= limit),
        }
    }

    /// Total size of the entries in flight that are charged to `client`.
    fn bytes_in_flight(&self, client: u64) -> usize {
        self.in_flight.iter().filter(|entry| entry.client == client).map(|entry| entry.bytes).sum()
    }

    /// Records that the entry at `index` is in flight, and charges its bytes to `client`.
    pub(crate) fn proposed(&mut self, index: u64, client: u64, bytes: usize, now: Tick) {
        if self.in_flight.len() < IN_FLIGHT_MAX {
            self.in_flight.push_back(InFlight { index, since: now, client, bytes });
        }
    }

    /// Stops tracking the entries up to `index`, which are now committed and durable. If one of
    /// those entries was large and several clients are appending, the clients that exceeded their
    /// byte quota must pause, so that the other clients can append.
    pub(crate) fn readable(&mut self, index: u64, now: Tick) {
        while let Some(entry) = self.in_flight.front().copied().filter(|entry| entry.index <= index) {
            self.in_flight.pop_front();
            if entry.bytes > TURN_BYTES && now < self.shared_until && self.wire_bytes == 0 {
                self.paused_until = Some(now.after(now.since(entry.since).min(PAUSE_MAX_US)));
            }
        }
    }

    pub(crate) fn forget(&mut self) {
        self.in_flight.clear();
        self.paused_until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_alone_is_not_bounded_and_several_are() {
        let mut window = AppendWindow::default();
        window.arrives(1);
        window.arrives(1);
        window.update(Tick(6));
        assert_eq!(window.limit(Tick(7)), None);
        window.arrives(2);
        window.update(Tick(8));
        assert_eq!(window.limit(Tick(9)), Some(SHARED_BYTES));
        assert_eq!(window.limit(Tick(8 + SHARED_US)), None);
    }

    #[test]
    fn after_a_large_entry_the_log_is_left_to_others_for_as_long_as_it_took() {
        let mut window = AppendWindow::default();
        let mut after = |clients: [u64; 2], bytes, took_us| {
            let now = Tick(10 * SHARED_US + window.shared_until.0);
            clients.into_iter().for_each(|client| window.arrives(client));
            window.update(now);
            window.proposed(1, clients[1], bytes, now);
            window.readable(1, now.after(took_us));
            window.paused_until().map(|until| until.since(now.after(took_us)))
        };
        assert_eq!(after([1, 2], 512 << 10, 3000), Some(3000));
        assert_eq!(after([1, 2], 512 << 10, 3_000_000), None, "nobody else appended for long");
        assert_eq!(after([1, 2], 512 << 10, 1_000_000), Some(PAUSE_MAX_US));
        assert_eq!(after([1, 2], 200, 3000), None, "small entries hold up nobody");
        assert_eq!(after([2, 2], 512 << 10, 3000), None, "a client alone goes on");
    }

    #[test]
    fn a_small_append_neither_waits_for_a_large_one_nor_takes_one_along() {
        let (mut window, now) = (AppendWindow::default(), Tick(7));
        let next = |client, bytes| Ahead { client, bytes, is_over_quota: false };
        let (greedy, small) = (next(1, 512 << 10), next(2, 200));
        assert!(
            window.is_due(now, greedy, 200) && window.limit_for(now, Some(greedy)).is_none(),
            "alone it has no bound"
        );
        [1, 2].into_iter().for_each(|client| window.arrives(client));
        window.update(now);
        assert!(window.is_due(now, greedy, 0) && !window.is_due(now, greedy, 200) && window.is_due(now, small, 200));
        window.proposed(1, 1, 512 << 10, now);
        assert_eq!(
            (window.limit_for(now, Some(greedy)), window.limit_for(now, Some(small))),
            (Some(SHARED_BYTES), None)
        );
        // The limit on uncommitted bytes also applies to a client with only small appends, once its
        // appends in flight add up to `TURN_BYTES`.
        window.proposed(2, 2, TURN_BYTES, now);
        assert_eq!(window.limit_for(now, Some(small)), Some(SHARED_BYTES));
        // After the large append is committed, only the client that sent it has to pause.
        window.readable(1, Tick(3007));
        assert!(
            !window.is_due(Tick(3007), Ahead { is_over_quota: true, ..greedy }, 0)
                && window.is_due(Tick(3007), small, 0)
        );
        window.update(Tick(6007));
        assert!(window.is_due(Tick(6007), Ahead { is_over_quota: true, ..greedy }, 0));
    }
}
