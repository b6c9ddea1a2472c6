//! Per-client limits on connections, subscriptions, flow-control windows, new sessions, requests
//! and refused appends.
//!
//! A client is identified by the name in its certificate. One client can use three quarters of the
//! node's capacity, because many clusters serve a single program. The last quarter is left for
//! other clients. Rate limits bound what a faulty or hostile client costs the node.
//!
//! There are three kinds of limit:
//!
//! - **Counts** of connections, subscriptions and window bytes. The caller gets a [`Reservation`],
//!   which releases the resource when it is dropped.
//! - **Rates** of sessions, requests, refused appends and protocol violations. Each has a
//!   [`TokenBucket`]. The caller is told how long to wait; nothing sleeps here.
//! - **Concurrency** of requests, downloads and unanswered appends. The caller gets the client's
//!   [`Semaphore`] or [`ByteBudget`], and acquires from it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::byte_budget::ByteBudget;
use crate::limits::rate_limit::TokenBucket;
use crate::lock::lock;

/// The node's resource limits. Each limit applies to all clients together, unless the field's
/// comment says otherwise.
#[derive(Debug, Clone, Copy)]
pub(super) struct Totals {
    /// Maximum number of connections that have completed their handshake. The limit applies
    /// separately to QUIC and to TCP.
    pub(super) connections: usize,
    pub(super) subscriptions: usize,
    /// Bytes by which all QUIC flow-control windows together may exceed their minimum sizes.
    pub(super) window_bytes: u64,
    /// Maximum bytes of unanswered appends for one client.
    pub(super) append_bytes: usize,
    /// Maximum bytes of unanswered appends for one connection.
    pub(super) connection_bytes: usize,
}

/// The clients of a node, and the resources that they hold.
#[derive(Debug)]
pub(super) struct ClientLimits {
    totals: Totals,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    connections: usize,
    tcp_connections: usize,
    subscriptions: usize,
    window_bytes: u64,
    /// Clients by name. When the map gets large, disconnected clients without recent activity are
    /// removed.
    clients: HashMap<Arc<str>, Client>,
    /// The number that the newest client was given.
    last_number: u64,
}

impl State {
    fn maybe_remove_idle_clients(&mut self) {
        if self.clients.len() >= CLIENTS_REMEMBERED {
            self.remove_idle_clients(Instant::now());
        }
    }

    /// Forgets the disconnected clients whose rate limits have recovered.
    fn remove_idle_clients(&mut self, now: Instant) {
        self.clients.retain(|_, client| client.connections > 0 || client.tcp_connections > 0 || !client.is_idle(now));
    }

    /// The state of the named client, which is created on first use.
    fn client(&mut self, name: &Arc<str>, totals: &Totals) -> &mut Client {
        let last_number = &mut self.last_number;
        self.clients.entry(name.clone()).or_insert_with(|| {
            *last_number += 1;
            Client::new(*last_number, totals)
        })
    }
}

/// The usage and the rate limits of one client, over all its connections.
#[derive(Debug)]
struct Client {
    /// Identifies the client on this node.
    number: u64,
    connections: usize,
    tcp_connections: usize,
    subscriptions: usize,
    session_rate: TokenBucket,
    /// A single permit, so that requests wait for `session_rate` in the order of their arrival.
    session_turn: Arc<Semaphore>,
    request_rate: TokenBucket,
    refusal_rate: TokenBucket,
    /// The earliest time at which the node may next read from one of this client's append streams.
    /// Used only while the client is throttled for too many refused appends.
    next_read: Instant,
    violation_rate: TokenBucket,
    /// Rate limit on new connections, applied after too many protocol violations.
    probation: TokenBucket,
    /// Limits the bytes of the client's unanswered appends. An append counts against this limit
    /// before its bytes are read, so a client that never completes its appends blocks only itself.
    appends: Arc<ByteBudget>,
    active_requests: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    local_appends: LocalAppends,
}

/// Limits for a client's appends over HTTP. All HTTP requests of one client together get the same
/// limits as a single QUIC connection.
#[derive(Debug, Clone)]
pub(super) struct LocalAppends {
    /// A single permit, so that appends reach the service one at a time and in order.
    pub(super) turn: Arc<Semaphore>,
    /// Limits the bytes of the unanswered appends.
    pub(super) bytes: Arc<ByteBudget>,
}

impl Client {
    fn new(number: u64, totals: &Totals) -> Client {
        let now = Instant::now();
        Client {
            number,
            connections: 0,
            tcp_connections: 0,
            subscriptions: 0,
            session_rate: TokenBucket::new(SESSIONS_PER_SECOND, SESSIONS_BURST, now),
            session_turn: Arc::new(Semaphore::new(1)),
            request_rate: TokenBucket::new(REQUESTS_PER_SECOND, REQUESTS_PER_SECOND, now),
            refusal_rate: TokenBucket::new(REFUSALS_PER_SECOND, REFUSALS_BURST, now),
            next_read: now,
            violation_rate: TokenBucket::new(VIOLATIONS_PER_SECOND, VIOLATIONS_BURST, now),
            probation: TokenBucket::new(VIOLATIONS_PER_SECOND, 1, now),
            appends: ByteBudget::new(totals.append_bytes),
            active_requests: Arc::new(Semaphore::new(ACTIVE_REQUESTS_MAX)),
            downloads: Arc::new(Semaphore::new(CLIENT_DOWNLOADS_MAX)),
            local_appends: LocalAppends {
                turn: Arc::new(Semaphore::new(1)),
                bytes: ByteBudget::new(totals.connection_bytes),
            },
        }
    }

    /// Whether the client's rate limits have fully recovered, so that the node can drop its state
    /// for this client without any effect.
    fn is_idle(&mut self, now: Instant) -> bool {
        [&mut self.session_rate, &mut self.refusal_rate, &mut self.violation_rate]
            .into_iter()
            .all(|bucket| bucket.is_full(now))
    }
}

/// Why a client is denied an additional connection or subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LimitReached {
    /// All clients together have reached the limit.
    All { limit: usize },
    /// This client has reached the part of the node-wide limit that a single client may use.
    Share { limit: usize },
}

impl LimitReached {
    /// The error message for the client. `things` names the resource, for example "subscriptions",
    /// and `setting` names the setting that limits it.
    pub(super) fn sentence(&self, things: &str, setting: &str) -> String {
        match self {
            LimitReached::All { limit } => {
                format!("the node has reached its limit of {limit} {things} ({setting}); use another node")
            }
            LimitReached::Share { limit } => format!(
                "the client has reached its limit of {limit} {things} on this node ({setting}); use another node"
            ),
        }
    }
}

impl ClientLimits {
    pub(super) fn new(totals: Totals) -> Arc<ClientLimits> {
        Arc::new(ClientLimits { totals, state: Mutex::default() })
    }

    /// Counts a connection of the named client against the connection limits, until the returned
    /// `Reservation` is dropped.
    pub(super) fn connect(self: &Arc<Self>, name: &Arc<str>) -> Result<Reservation, LimitReached> {
        let mut state = lock(&self.state);
        state.maybe_remove_idle_clients();

        let used_by_all = state.connections;
        let client = state.client(name, &self.totals);
        check_capacity(used_by_all, client.connections, self.totals.connections)?;
        client.connections += 1;
        state.connections += 1;
        Ok(self.reserve(name, Resource::Connection))
    }

    /// Like [`ClientLimits::connect`], for a TCP connection. Those are counted separately.
    pub(super) fn connect_tcp(self: &Arc<Self>, name: &Arc<str>) -> Result<Reservation, LimitReached> {
        let mut state = lock(&self.state);
        state.maybe_remove_idle_clients();

        let used_by_all = state.tcp_connections;
        let client = state.client(name, &self.totals);
        check_capacity(used_by_all, client.tcp_connections, self.totals.connections)?;
        client.tcp_connections += 1;
        state.tcp_connections += 1;
        Ok(self.reserve(name, Resource::TcpConnection))
    }

    /// Counts a subscription of the named client against the subscription limits, until the
    /// returned `Reservation` is dropped.
    pub(super) fn subscribe(self: &Arc<Self>, name: &Arc<str>) -> Result<Reservation, LimitReached> {
        let mut state = lock(&self.state);
        let used_by_all = state.subscriptions;
        let client = state.client(name, &self.totals);
        check_capacity(used_by_all, client.subscriptions, self.totals.subscriptions)?;
        client.subscriptions += 1;
        state.subscriptions += 1;
        Ok(self.reserve(name, Resource::Subscription))
    }

    /// The number that identifies the client, and the byte budget for its unanswered appends.
    pub(super) fn appends(&self, name: &Arc<str>) -> (u64, Arc<ByteBudget>) {
        let mut state = lock(&self.state);
        let client = state.client(name, &self.totals);
        (client.number, client.appends.clone())
    }

    pub(super) fn local_appends(&self, name: &Arc<str>) -> LocalAppends {
        lock(&self.state).client(name, &self.totals).local_appends.clone()
    }

    /// Applies the client's request rate limit. Either admits one request, or returns how long the
    /// request must wait. The limit does not apply while no other client is connected.
    pub(super) fn admit_request(&self, name: &Arc<str>) -> Result<(), Duration> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let used_by_all = state.connections + state.tcp_connections;
        let client = state.client(name, &self.totals);
        let is_alone = client.connections + client.tcp_connections == used_by_all;
        if is_alone || client.request_rate.take(now) { Ok(()) } else { Err(client.request_rate.wait(now)) }
    }

    /// The semaphore that limits how many of the client's requests run at the same time.
    pub(super) fn active_requests(&self, name: &Arc<str>) -> Arc<Semaphore> {
        lock(&self.state).client(name, &self.totals).active_requests.clone()
    }

    /// The semaphore that limits how many snapshots the client downloads at the same time.
    pub(super) fn downloads(&self, name: &Arc<str>) -> Arc<Semaphore> {
        lock(&self.state).client(name, &self.totals).downloads.clone()
    }

    /// Reserves `bytes` to enlarge a connection's flow-control window for the first time. `None` if
    /// the budget that all clients share is exhausted.
    pub(super) fn reserve_window(self: &Arc<Self>, name: &Arc<str>, bytes: u64) -> Option<Reservation> {
        self.take_window(name, bytes, self.totals.window_bytes)
    }

    /// Reserves `bytes` to enlarge a flow-control window that was enlarged before. Such repeated
    /// enlargements may use only three quarters of the node's window budget. The rest is kept for
    /// the first enlargement of other connections' windows.
    pub(super) fn reserve_extra_window(self: &Arc<Self>, name: &Arc<str>, bytes: u64) -> Option<Reservation> {
        self.take_window(name, bytes, self.totals.window_bytes / 4 * 3)
    }

    /// Whether the budget for flow-control windows has `bytes` left. Reserves nothing.
    pub(super) fn has_window(&self, bytes: u64) -> bool {
        lock(&self.state).window_bytes.saturating_add(bytes) <= self.totals.window_bytes
    }

    fn take_window(self: &Arc<Self>, name: &Arc<str>, bytes: u64, limit: u64) -> Option<Reservation> {
        let mut state = lock(&self.state);
        let taken = state.window_bytes.saturating_add(bytes);
        if taken > limit {
            return None;
        }

        state.window_bytes = taken;
        Some(self.reserve(name, Resource::Window(bytes)))
    }

    /// Waits until the client may open an append session. The order is fair, so a new process gets
    /// its first session although others with its name keep asking for more.
    pub(super) async fn admit_session(&self, name: &Arc<str>) {
        let turn = lock(&self.state).client(name, &self.totals).session_turn.clone();
        let _turn = turn.acquire().await;
        while let Err(wait) = self.open_session(name) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Applies the client's rate limit for new append sessions. Either admits one session, or
    /// returns how long the client must wait.
    fn open_session(&self, name: &Arc<str>) -> Result<(), Duration> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let client = state.client(name, &self.totals);
        if client.session_rate.take(now) { Ok(()) } else { Err(client.session_rate.wait(now)) }
    }

    /// Counts `count` refused appends against the client's rate limit, without computing a delay.
    /// Used for append streams that have already ended.
    pub(super) fn add_refusals(&self, name: &Arc<str>, count: u32) {
        lock(&self.state).client(name, &self.totals).refusal_rate.force_take(count, Instant::now());
    }

    /// Counts `count` refused appends against the client's rate limit. Returns how long the caller
    /// must wait before it reads the stream again.
    ///
    /// The delays of a throttled client's streams are staggered. If all streams resumed at once,
    /// their appends would delay other clients by many milliseconds.
    pub(super) fn delay_after_refusals(&self, name: &Arc<str>, count: u32) -> Duration {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let client = state.client(name, &self.totals);
        client.refusal_rate.force_take(count, now);
        let wait = client.refusal_rate.wait(now);
        if wait.is_zero() {
            return wait;
        }

        let resume_at = (now + wait).max(client.next_read).min(now + wait + EXTRA_DELAY_MAX);
        client.next_read = resume_at + THROTTLED_READ_INTERVAL;
        resume_at - now
    }

    /// Records that one of the client's connections was closed for a protocol violation. Only for
    /// violations that a correct client cannot cause.
    pub(super) fn add_violation(&self, name: &Arc<str>) {
        let now = Instant::now();
        lock(&self.state).client(name, &self.totals).violation_rate.force_take(1, now);
    }

    /// Admits a new connection, or returns how long the client must wait.
    ///
    /// A client with many protocol violations gets one connection per second, until its token
    /// bucket for violations has refilled by half. Further violations prolong this throttling, but
    /// further connections do not.
    pub(super) fn admit(&self, name: &Arc<str>) -> Result<(), Duration> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let Client { violation_rate, probation, .. } = state.client(name, &self.totals);
        if violation_rate.is_half_full(now) || probation.take(now) { Ok(()) } else { Err(probation.wait(now)) }
    }

    pub(super) fn connections(&self) -> usize {
        lock(&self.state).connections
    }

    pub(super) fn tcp_connections(&self) -> usize {
        lock(&self.state).tcp_connections
    }

    /// Total bytes that all connections have reserved to enlarge their flow-control windows.
    pub(super) fn window_bytes(&self) -> u64 {
        lock(&self.state).window_bytes
    }

    pub(super) fn subscriptions(&self) -> usize {
        lock(&self.state).subscriptions
    }

    fn reserve(self: &Arc<Self>, name: &Arc<str>, resource: Resource) -> Reservation {
        Reservation { limits: self.clone(), name: name.clone(), resource }
    }
}

/// Checks that a client may take one more of a resource, given how many are in use.
fn check_capacity(used_by_all: usize, used_by_client: usize, limit: usize) -> Result<(), LimitReached> {
    let share = share(limit);
    if used_by_all >= limit {
        return Err(LimitReached::All { limit });
    }
    if used_by_client >= share {
        return Err(LimitReached::Share { limit: share });
    }
    Ok(())
}

/// The part of a node-wide limit that one client can use: three quarters, but at least 1.
fn share(limit: usize) -> usize {
    (limit - limit / 4).max(1)
}

/// A guard that counts a connection, a subscription or flow-control window bytes against the node's
/// limits, until the guard is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    limits: Arc<ClientLimits>,
    name: Arc<str>,
    resource: Resource,
}

#[derive(Debug, Clone, Copy)]
enum Resource {
    Connection,
    TcpConnection,
    Subscription,
    Window(u64),
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = lock(&self.limits.state);
        match self.resource {
            Resource::Connection => state.connections -= 1,
            Resource::Subscription => state.subscriptions -= 1,
            Resource::Window(bytes) => state.window_bytes -= bytes,
            Resource::TcpConnection => state.tcp_connections -= 1,
        }
        if let Some(client) = state.clients.get_mut(&self.name) {
            match self.resource {
                Resource::Connection => client.connections -= 1,
                Resource::TcpConnection => client.tcp_connections -= 1,
                Resource::Subscription => client.subscriptions -= 1,
                Resource::Window(_) => {}
            }
        }
    }
}

/// Append sessions that one client can open per second. The rate is limited because the cluster
/// keeps only a few thousand sessions, and each new session may evict an older one. A script that
/// runs one command per record stays below the limit.
const SESSIONS_PER_SECOND: u32 = 64;
/// Append sessions that one client can open in a burst. It equals the default connection limit of
/// one client.
const SESSIONS_BURST: u32 = 1536;
/// Rate limit and burst size for one client's requests, while other clients are connected. At 50 us
/// per request, one client can use a tenth of the time of the thread that serves all clients.
const REQUESTS_PER_SECOND: u32 = 2048;
/// Maximum number of concurrent requests of one client. A request takes about 20 us, so other
/// clients' requests wait for at most a millisecond behind them.
const ACTIVE_REQUESTS_MAX: usize = 64;
/// Refused appends per second beyond which a client is throttled. Refusing an append costs the node
/// as much as storing a record.
const REFUSALS_PER_SECOND: u32 = 4096;
/// Refused appends that a client may cause in a burst. The number is large, because even a correct
/// client can cause many refusals: when its session ends or a conditional append fails, all its
/// in-flight appends are refused.
const REFUSALS_BURST: u32 = 16_384;
/// Maximum number of unanswered appends on a stream that is new, or whose last append was refused.
/// One accepted append lifts the limit.
///
/// The rate limit for refused appends counts an append only once it is answered. Without this
/// limit, a client could send a hundred thousand more appends before being throttled.
pub(super) const UNTRUSTED_GROUPS: usize = 16;
/// While a client is throttled for refused appends, the node resumes reading its streams one at a
/// time, this far apart. A resumed stream may send [`UNTRUSTED_GROUPS`] appends before it gets an
/// answer. The interval is just long enough for the rate limit to allow that many refusals.
const THROTTLED_READ_INTERVAL: Duration =
    Duration::from_millis(1000 * UNTRUSTED_GROUPS as u64 / REFUSALS_PER_SECOND as u64 + 1);
/// The streams of a throttled client are resumed one after another. This is the maximum extra delay
/// that one stream gets from waiting for the others.
const EXTRA_DELAY_MAX: Duration = Duration::from_secs(1);
/// Rate limit for one client's connections that end in a protocol violation. Each such connection
/// costs the node a handshake, plus the work done before the violation.
const VIOLATIONS_PER_SECOND: u32 = 1;
const VIOLATIONS_BURST: u32 = 16;
/// Maximum number of concurrent snapshot downloads on a node. Each download holds 2 MiB of buffers
/// and an open file.
pub(super) const DOWNLOADS_MAX: usize = 16;
/// Maximum number of concurrent snapshot downloads of one client, over all its connections.
pub(super) const CLIENT_DOWNLOADS_MAX: usize = DOWNLOADS_MAX * 3 / 4;
/// Once this many clients are tracked, each new connection triggers the removal of idle clients.
const CLIENTS_REMEMBERED: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(connections: usize, subscriptions: usize, window_bytes: u64) -> Arc<ClientLimits> {
        ClientLimits::new(Totals { connections, subscriptions, window_bytes, append_bytes: 8, connection_bytes: 8 })
    }

    fn names() -> (Arc<str>, Arc<str>) {
        ("greedy".into(), "other".into())
    }

    #[test]
    fn one_client_gets_three_quarters_and_the_others_the_rest() {
        let limits = limits(8, 4, 100);
        let (greedy, other) = names();
        let mut held: Vec<Reservation> = (0..6).map(|_| limits.connect(&greedy).unwrap()).collect();
        assert_eq!(limits.connect(&greedy).unwrap_err(), LimitReached::Share { limit: 6 });
        held.extend((0..2).map(|_| limits.connect(&other).unwrap()));
        assert_eq!(limits.connect(&other).unwrap_err(), LimitReached::All { limit: 8 });
        held.extend((0..3).map(|_| limits.subscribe(&greedy).unwrap()));
        assert_eq!(limits.subscribe(&greedy).unwrap_err(), LimitReached::Share { limit: 3 });
        let wide = limits.reserve_window(&greedy, 60).unwrap();
        assert!(limits.has_window(40) && !limits.has_window(41));
        assert!(limits.reserve_window(&other, 60).is_none());
        drop(wide);
        let wide = limits.reserve_extra_window(&greedy, 75).unwrap();
        assert!(limits.reserve_extra_window(&greedy, 1).is_none());
        assert!(limits.reserve_window(&other, 25).is_some());
        drop(wide);
        held.remove(0);
        assert!(limits.connect(&greedy).is_ok());
        drop(held);
        assert_eq!((limits.connections(), limits.subscriptions()), (0, 0));
    }

    #[test]
    fn sessions_are_limited_for_each_client() {
        let limits = limits(1, 1, 0);
        let (greedy, other) = names();
        let opened = (0..2 * SESSIONS_BURST).filter(|_| limits.open_session(&greedy).is_ok()).count();
        assert!((SESSIONS_BURST as usize..SESSIONS_BURST as usize + 20).contains(&opened), "{opened}");
        assert!(limits.open_session(&greedy).is_err_and(|wait| wait <= Duration::from_secs(1)));
        assert!(limits.open_session(&other).is_ok());
    }

    #[tokio::test]
    async fn throttled_sessions_are_admitted_in_the_order_of_their_requests() {
        let limits = limits(1, 1, 0);
        let (name, _) = names();
        while limits.open_session(&name).is_ok() {}

        let admitted = Mutex::new(Vec::new());
        let admit = async |number| {
            limits.admit_session(&name).await;
            lock(&admitted).push(number);
        };
        let greedy = async {
            for _ in 0..3 {
                admit(0).await;
            }
        };

        // All three are queued before the first is admitted, however fast the rate recovers.
        let turn = lock(&limits.state).client(&name, &limits.totals).session_turn.clone();
        let held = turn.acquire().await;
        tokio::join!(biased; greedy, admit(1), admit(2), async { drop(held) });
        assert_eq!(*lock(&admitted), [0, 1, 2, 0, 0]);
    }

    #[test]
    fn requests_are_limited_while_others_are_connected() {
        let limits = limits(4, 1, 0);
        let (greedy, other) = names();
        let _own = limits.connect(&greedy).unwrap();
        let many = 4 * REQUESTS_PER_SECOND;
        assert!((0..many).all(|_| limits.admit_request(&greedy).is_ok()), "no other client is connected");
        let _others = limits.connect(&other).unwrap();
        let made = (0..many).filter(|_| limits.admit_request(&greedy).is_ok()).count() as u32;
        assert!((REQUESTS_PER_SECOND..REQUESTS_PER_SECOND * 3 / 2).contains(&made), "{made}");

        // Tries until a request is refused, because the token bucket may have refilled a little in
        // the meantime.
        let wait = (0..many).find_map(|_| limits.admit_request(&greedy).err());
        assert!(wait.is_some_and(|wait| wait <= Duration::from_millis(1)), "{wait:?}");
        assert!(limits.admit_request(&other).is_ok());
    }

    #[test]
    fn refused_groups_and_violations_delay_only_their_client() {
        let limits = limits(1, 1, 0);
        let (greedy, other) = names();
        assert_eq!(limits.delay_after_refusals(&greedy, REFUSALS_BURST - 1), Duration::ZERO);
        let wait = limits.delay_after_refusals(&greedy, 100 * REFUSALS_PER_SECOND);
        assert!(wait > Duration::from_millis(900) && wait < Duration::from_millis(1100), "{wait:?}");
        let next = limits.delay_after_refusals(&greedy, 0);
        assert!(next > wait, "one stream after another: {next:?}");
        let last = (0..10_000).map(|_| limits.delay_after_refusals(&greedy, 0)).max().unwrap();
        assert!(last > Duration::from_millis(1500) && last < Duration::from_millis(2100), "{last:?}");
        assert_eq!(limits.delay_after_refusals(&other, 1), Duration::ZERO);

        assert!((0..1000).all(|_| limits.admit(&greedy).is_ok()), "without violations there is no limit");
        (0..1000).for_each(|_| limits.add_violation(&greedy));
        assert!(limits.admit(&greedy).is_ok(), "once a second");
        let wait = limits.admit(&greedy).unwrap_err();
        assert!(wait > Duration::from_millis(500) && wait <= Duration::from_secs(1), "{wait:?}");
        assert!(limits.admit(&other).is_ok());
    }

    #[test]
    fn idle_clients_are_removed() {
        let limits = limits(1, 1, 0);
        for number in 0..2 * CLIENTS_REMEMBERED {
            drop(limits.connect(&format!("c{number}").into()).unwrap());
        }
        assert!(lock(&limits.state).clients.len() <= CLIENTS_REMEMBERED);
    }
}
