//! Flow control of client connections: the sizes of QUIC's receive and send windows.
//!
//! One thread serves all clients, and it must receive and decrypt whatever a window lets a client
//! send. A connection therefore starts with a small receive window, which grows only as the node
//! reads from the connection.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::client_limits::{ClientLimits, Reservation};
use crate::lock::lock;
use crate::transport::{CATCH_UP_BYTES, LONG_PATH_BYTES, bandwidth_delay_bytes, var_int};

/// The initial receive window of a connection: large enough for a request.
pub(super) const RECEIVE_WINDOW_MIN: u64 = 64 << 10;
/// The initial send window of a connection: large enough for several packets in flight.
pub(super) const SEND_WINDOW_MIN: u64 = 128 << 10;

/// A client's handle to the node-wide memory budget from which QUIC flow-control windows are
/// enlarged.
#[derive(Debug, Clone)]
pub(super) struct WindowBudget {
    pub(super) limits: Arc<ClientLimits>,
    pub(super) name: Arc<str>,
}

impl WindowBudget {
    fn take(&self, bytes: u64) -> Option<Reservation> {
        self.limits.reserve_window(&self.name, bytes)
    }

    /// Like `take`, but for a connection whose send window is already enlarged. It fails before the
    /// budget is fully used, to leave some budget for other connections.
    fn take_extra(&self, bytes: u64) -> Option<Reservation> {
        self.limits.reserve_extra_window(&self.name, bytes)
    }
}

/// The QUIC receive window of one connection. The window doubles whenever the node has read a full
/// window of bytes in a short time, as in TCP's receive buffer autotuning.
pub(super) struct ReceiveWindow {
    /// The connection whose window is adjusted. `None` for a forwarded stream and for TCP, where
    /// there is no window to adjust.
    connection: Option<quinn::Connection>,
    budget: WindowBudget,
    growth: Mutex<Growth>,
}

impl ReceiveWindow {
    /// Starts with the minimum window, which may grow to `largest` bytes.
    pub(super) fn new(connection: quinn::Connection, budget: WindowBudget, largest: u64) -> ReceiveWindow {
        ReceiveWindow { connection: Some(connection), budget, growth: Mutex::new(Growth::new(largest, Instant::now())) }
    }

    /// A dummy receive window that never grows. It is for streams that have no QUIC connection of
    /// their own: streams that another node forwards, and streams over TCP.
    pub(super) fn of_another_connection(budget: WindowBudget) -> ReceiveWindow {
        let growth = Mutex::new(Growth::new(RECEIVE_WINDOW_MIN, Instant::now()));
        ReceiveWindow { connection: None, budget, growth }
    }

    /// Awaits `ready`, during which the caller does not read its stream. If the wait is long, the
    /// receive window grows to its maximum, so that the stream's unread bytes do not block the
    /// connection's other streams.
    pub(super) async fn wait<T>(&self, ready: impl Future<Output = T>) -> T {
        let mut ready = pin!(ready);
        loop {
            match tokio::time::timeout(LONG_WAIT, &mut ready).await {
                Ok(done) => return done,
                // Tries to grow the window after every timeout, because the budget for larger
                // windows may have been exhausted at the previous try.
                Err(_) => self.grow(|growth, take| growth.widen(growth.largest, take)),
            }
        }
    }

    /// Records that `bytes` were read from a stream of the connection, which may grow the window.
    pub(super) fn read(&self, bytes: usize) {
        let Some(connection) = &self.connection else { return };
        self.grow(|growth, take| {
            growth.read += bytes as u64;
            if growth.read < growth.window {
                return None;
            }
            growth.after_whole_window(Instant::now(), 2 * connection.rtt(), take)
        });
    }

    fn grow(&self, grow: impl FnOnce(&mut Growth, &dyn Fn(u64) -> Option<Reservation>) -> Option<u64>) {
        let Some(connection) = &self.connection else { return };
        let mut growth = lock(&self.growth);
        if let Some(window) = grow(&mut growth, &|bytes| self.budget.take(bytes)) {
            connection.set_receive_window(var_int(window));
        }
    }
}

#[derive(Debug)]
struct Growth {
    largest: u64,
    window: u64,
    /// Bytes read since the time `since`. Once a full receive window of bytes was read, the window
    /// may grow.
    read: u64,
    since: Instant,
    /// Memory budget reserved for the part of the receive window above its minimum size; `None`
    /// until the window first grows.
    reserved: Option<Reservation>,
}

impl Growth {
    fn new(largest: u64, now: Instant) -> Growth {
        Growth { largest, window: RECEIVE_WINDOW_MIN, read: 0, since: now, reserved: None }
    }

    /// Called after a receive window's worth of bytes was read. Returns the window's new size if it
    /// grows. The window grows only if the bytes arrived quickly; otherwise the window is not the
    /// bottleneck.
    fn after_whole_window(
        &mut self,
        now: Instant,
        quick: Duration,
        take: &dyn Fn(u64) -> Option<Reservation>,
    ) -> Option<u64> {
        let read = std::mem::take(&mut self.read);
        let took = now - std::mem::replace(&mut self.since, now);
        if took > quick.max(FAST_READ) { None } else { self.widen(2 * read, take) }
    }

    fn widen(&mut self, wider: u64, take: &dyn Fn(u64) -> Option<Reservation>) -> Option<u64> {
        if self.window >= self.largest {
            return None;
        }
        if self.reserved.is_none() {
            // Reserves budget for the largest window at once: a growing window reaches that size
            // within a few round trips.
            self.reserved = Some(take(self.largest - RECEIVE_WINDOW_MIN)?);
        }
        self.window = wider.min(self.largest);
        Some(self.window)
    }
}

/// The QUIC send window of one connection. It grows by a fixed number of bytes for each
/// subscription, backup or snapshot download, as far as the node's budget allows.
///
/// This keeps the window from filling up. When it is full, quinn wakes the most recently blocked
/// stream first, so slow subscriptions could delay other streams, even answers to appends, for
/// seconds.
pub(super) struct SendWindow {
    connection: quinn::Connection,
    budget: WindowBudget,
    /// Bytes that each subscription, backup or snapshot download adds to the send window.
    transfer_bytes: u64,
    state: Mutex<Sending>,
}

#[derive(Debug)]
struct Sending {
    transfers: usize,
    bytes: u64,
}

impl SendWindow {
    /// Starts with the minimum send window, which is enough for answers to requests. Each
    /// subscription, backup or snapshot download later adds `transfer_bytes`.
    pub(super) fn new(connection: quinn::Connection, budget: WindowBudget, transfer_bytes: u64) -> SendWindow {
        let state = Mutex::new(Sending { transfers: 0, bytes: SEND_WINDOW_MIN });
        SendWindow { connection, budget, transfer_bytes, state }
    }

    /// Enlarges the send window for one more subscription, backup or snapshot download, if the
    /// node's budget allows it. Dropping the returned `WindowShare` shrinks the window again.
    pub(super) fn add_transfer(&self) -> WindowShare<'_> {
        let mut state = lock(&self.state);
        let reserved = match state.transfers {
            0 => self.budget.take(self.transfer_bytes),
            _ => self.budget.take_extra(self.transfer_bytes),
        };
        self.widen(&mut state, self.transfer_bytes, reserved)
    }

    /// Enlarges the send window by the path's bandwidth-delay product, for a long transfer to a
    /// distant client. `None` if the client is nearby, or the node's budget is exhausted.
    pub(super) fn add_long_path(&self) -> Option<WindowShare<'_>> {
        let bytes = bandwidth_delay_bytes(self.connection.min_rtt());
        if bytes < LONG_PATH_BYTES {
            return None;
        }
        let reserved = self.budget.take_extra(bytes)?;
        Some(self.widen(&mut lock(&self.state), bytes, Some(reserved)))
    }

    fn widen(&self, state: &mut Sending, bytes: u64, reserved: Option<Reservation>) -> WindowShare<'_> {
        state.transfers += 1;
        if reserved.is_some() {
            state.bytes += bytes;
            self.connection.set_send_window(state.bytes);
        }
        WindowShare { window: self, bytes, reserved }
    }
}

/// The bytes that one subscription, backup or snapshot download has added to a [`SendWindow`].
/// Dropping this value shrinks the window again.
pub(super) struct WindowShare<'a> {
    window: &'a SendWindow,
    bytes: u64,
    reserved: Option<Reservation>,
}

impl WindowShare<'_> {
    /// Shrinks the send window by the bytes that this transfer added. The memory budget for those
    /// bytes stays reserved until `self` is dropped, because data may still be in flight.
    fn close(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if self.reserved.is_some() {
            let mut state = lock(&self.window.state);
            state.bytes -= bytes;
            self.window.connection.set_send_window(state.bytes);
        }
    }
}

impl Drop for WindowShare<'_> {
    fn drop(&mut self) {
        self.close();
        lock(&self.window.state).transfers -= 1;
    }
}

/// Enlarges the send window while a distant subscriber catches up with the log.
pub(super) struct LongPathWindow<'a> {
    window: &'a SendWindow,
    /// Bytes sent since the subscriber last reached the end of the log.
    sent: usize,
    /// The bytes added to the send window for this subscriber. `Some(None)` if enlarging the window
    /// was denied; it is not tried again until the subscriber has caught up.
    share: Option<Option<WindowShare<'a>>>,
}

impl<'a> LongPathWindow<'a> {
    pub(super) fn new(window: &'a SendWindow) -> LongPathWindow<'a> {
        LongPathWindow { window, sent: 0, share: None }
    }

    /// Counts `bytes` that are about to be sent. Once the count exceeds [`LONG_TRANSFER_BYTES`],
    /// tries to enlarge the send window.
    pub(super) fn add_sent(&mut self, bytes: usize) {
        self.sent = self.sent.saturating_add(bytes);
        if self.sent > LONG_TRANSFER_BYTES {
            self.share.get_or_insert_with(|| self.window.add_long_path());
        }
    }

    /// Undoes the enlargement of the send window. Called when the subscriber has caught up.
    pub(super) fn close(&mut self) {
        if let Some(Some(share)) = &mut self.share {
            share.close();
        }
    }

    /// Frees the memory budget that was reserved for the enlarged send window, and resets the count
    /// of sent bytes. Call this method only once the bytes in flight fit into the normal window.
    pub(super) fn release(&mut self) {
        self.sent = 0;
        self.share = None;
    }
}

/// A subscriber that has not caught up after receiving this many bytes gets a larger send window.
/// The client library switches to a connection with larger windows after half as many bytes.
const LONG_TRANSFER_BYTES: usize = 2 * CATCH_UP_BYTES;
/// The receive window grows only if a client fills it within this time, or within two round trips.
/// For the initial window, that corresponds to 650 kB/s.
const FAST_READ: Duration = Duration::from_millis(100);
/// If the node leaves a QUIC stream unread for this long, the connection's receive window grows to
/// its maximum. Otherwise the unread bytes could block the connection's other streams. Appends
/// rarely wait this long, except while the cluster has no leader.
const LONG_WAIT: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::super::client_limits::Totals;
    use super::*;

    const MIN: u64 = RECEIVE_WINDOW_MIN;

    fn budget(window_bytes: u64) -> WindowBudget {
        let totals = Totals { connections: 9, subscriptions: 9, window_bytes, append_bytes: 9, connection_bytes: 9 };
        WindowBudget { limits: ClientLimits::new(totals), name: "app".into() }
    }

    /// Simulates reading `read` bytes in the time `took`. Returns the new window size if it grew.
    fn after(growth: &mut Growth, budget: &WindowBudget, read: u64, took: Duration) -> Option<u64> {
        growth.read = read;
        growth.after_whole_window(growth.since + took, Duration::ZERO, &|bytes| budget.take(bytes))
    }

    #[test]
    fn a_window_doubles_when_it_was_read_up_to_the_largest() {
        let budget = budget(u64::MAX);
        let take = |bytes| budget.take(bytes);
        let mut growth = Growth::new(3 * MIN, Instant::now());
        assert_eq!(after(&mut growth, &budget, MIN, FAST_READ), Some(2 * MIN));
        assert_eq!(after(&mut growth, &budget, 2 * MIN, FAST_READ), Some(3 * MIN));
        assert_eq!(budget.limits.window_bytes(), 2 * MIN);
        assert_eq!(after(&mut growth, &budget, 100 * MIN, FAST_READ), None);
        assert_eq!(growth.widen(3 * MIN, &take), None);
        let mut growth = Growth::new(100 * MIN, Instant::now());
        assert_eq!(after(&mut growth, &budget, 16 * MIN, FAST_READ), Some(32 * MIN), "many windows at once");
        assert_eq!(growth.widen(100 * MIN, &take), Some(100 * MIN));
        let mut fixed = Growth::new(MIN, Instant::now());
        assert_eq!(after(&mut fixed, &budget, 100 * MIN, FAST_READ), None, "a window of fixed size does not grow");
    }

    #[test]
    fn a_client_that_sends_little_reserves_nothing() {
        let budget = budget(2 * MIN);
        let (mut slow, mut quick) = (Growth::new(3 * MIN, Instant::now()), Growth::new(3 * MIN, Instant::now()));
        assert_eq!(after(&mut slow, &budget, MIN, 2 * FAST_READ), None);
        assert_eq!(budget.limits.window_bytes(), 0);
        assert_eq!(after(&mut quick, &budget, MIN, FAST_READ), Some(2 * MIN));
        assert_eq!(after(&mut slow, &budget, MIN, FAST_READ), None, "the budget is exhausted");
        drop(quick);
        assert_eq!(after(&mut slow, &budget, MIN, FAST_READ), Some(2 * MIN), "the budget is free again");
    }
}
