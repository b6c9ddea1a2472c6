//! The client's connection pool, with the known nodes and the current leader.
//!
//! A client keeps connections to the leader and to one more node, so that it learns of the new
//! leader if the old leader fails. The client discovers nodes from its configuration, from leader
//! announcements and from status reports.
//!
//! A handshake costs a node as much as fifty appends, so the client dials one node at a time
//! ([`super::search`]), and opens the second connection late ([`super::standby`]).
//!
//! A node can have one TCP and one QUIC connection. Each caller states its [`TransportChoice`], and
//! a node is dialled only if no connection meets that need. The dial prefers TCP, except in two
//! cases: the caller needs QUIC, or the client has needed QUIC before and has never appended.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, LeaderView, NodeReport};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::dial::{CONNECTION_WINDOW_BYTES, Route, Transports, dial, tls_failure};
use super::known_nodes::{CertificateFailures, KnownNodes, Node, TcpBackoff};
use super::link::{Link, TransportChoice};
use super::maintenance::follow;
use super::renewal::keep_renewed;
use super::standby::Standby;
use crate::backoff::Backoff;
use crate::client::ClientConfig;
use crate::client::calls::Budgets;
use crate::client::calls::runtime::ClientRuntime;
use crate::endpoint::runtime::EndpointRuntime;
use crate::in_process::InProcess;
use crate::lock::lock;
use crate::task;
use crate::tls::{Identity, Role, TlsFiles, TlsIdentity};
use crate::transport::{self, Mtu};

pub(crate) struct ConnectionPool {
    pub(crate) route: Route,
    pub(crate) tls: TlsIdentity,
    mtu: Mtu,
    pub(crate) timeout: Duration,
    pub(crate) runtime: ClientRuntime,
    pub(crate) budgets: Budgets,
    pub(crate) nodes: Mutex<KnownNodes>,
    /// The leader of the highest term that any node has announced, unless the cluster has
    /// [lost that term](super::lower_term).
    pub(crate) view: watch::Sender<LeaderView>,
    /// Notified when a connection is made or lost, or a node is discovered.
    pub(crate) changed: Notify,
    pub(crate) standby: Standby,
    pub(crate) closed: watch::Sender<bool>,
    has_needed_quic: AtomicBool,
    has_appended: AtomicBool,
    /// The cluster's limit for the size of a record, as announced by the most recently connected
    /// node.
    record_limit: AtomicU32,
}

hide_connections!(ConnectionPool);

impl ConnectionPool {
    pub(crate) fn new(config: &ClientConfig, in_process: Option<InProcess>) -> Result<Arc<ConnectionPool>, Failure> {
        let files =
            TlsFiles { ca: config.ca.clone(), certificate: config.certificate.clone(), key: config.key.clone() };
        let tls = TlsIdentity::load(files).map_err(tls_failure)?;
        let is_reader = matches!(tls.current().identity(), Identity::Client(client) if client.role == Role::Read);

        let mut nodes = KnownNodes::default();
        config.endpoints.iter().for_each(|(name, address)| nodes.configure(name, address));

        let timeout = config.timeout.min(TIMEOUT_MAX);
        let pool = ConnectionPool {
            route: match in_process {
                Some(local) => Route::InProcess(local),
                None => Route::Network(open_endpoint()?),
            },
            tls,
            mtu: config.mtu,
            timeout,
            runtime: ClientRuntime::current(timeout),
            budgets: Budgets::default(),
            nodes: Mutex::new(nodes),
            view: watch::Sender::new(LeaderView::default()),
            changed: Notify::new(),
            standby: Standby::default(),
            closed: watch::Sender::new(false),
            has_needed_quic: AtomicBool::new(is_reader),
            has_appended: AtomicBool::new(false),
            record_limit: AtomicU32::new(DEFAULT_RECORD_LIMIT),
        };
        Ok(Arc::new(pool))
    }

    pub(crate) fn record_limit(&self) -> usize {
        self.record_limit.load(Ordering::Relaxed) as usize
    }

    pub(crate) fn names(&self) -> Vec<String> {
        lock(&self.nodes).keys().cloned().collect()
    }

    /// A node's primary address: its configured address, or else the first address that another
    /// node reported for it.
    pub(crate) fn address(&self, name: &str) -> Option<String> {
        lock(&self.nodes).get(name).map(|node| node.address.clone())
    }

    /// A node's primary address, and the alternative one that other nodes reported, if any.
    pub(crate) fn addresses(&self, name: &str) -> Vec<String> {
        let nodes = lock(&self.nodes);
        let node = nodes.get(name).into_iter();
        node.flat_map(|node| [Some(&node.address), node.alternative.as_ref()]).flatten().cloned().collect()
    }

    /// Adds a node, or an alternative address of a known one.
    pub(crate) fn discover(&self, name: &str, address: &str) {
        if lock(&self.nodes).discover(name, address) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn discover_members(&self, report: &NodeReport) {
        for member in &report.members {
            if let Some(address) = &member.address {
                self.discover(&member.name, address);
            }
        }
    }

    pub(crate) fn view(&self) -> watch::Receiver<LeaderView> {
        self.view.subscribe()
    }

    /// Updates the known leader from a node's announcement, unless the announcement is outdated.
    pub(crate) fn merge_view(&self, seen: &LeaderView) {
        let Some(leader) = &seen.leader else { return };
        if let Some(address) = &seen.address {
            self.discover(leader, address);
        }
        self.view.send_if_modified(|view| {
            let newer = seen.term > view.term || (seen.term == view.term && view.leader.is_none());
            if newer {
                view.clone_from(seen);
            }
            newer
        });
    }

    /// Remembers that the client has needed QUIC, or has appended. That decides whether later dials
    /// prefer TCP.
    pub(crate) fn expect(&self, need: TransportChoice) {
        match need {
            TransportChoice::Quic => self.has_needed_quic.store(true, Ordering::Relaxed),
            TransportChoice::Appends => self.has_appended.store(true, Ordering::Relaxed),
            TransportChoice::Any => {}
        }
    }

    fn prefers_tcp(&self, need: TransportChoice) -> bool {
        let may_append = self.has_appended.load(Ordering::Relaxed) || !self.has_needed_quic.load(Ordering::Relaxed);
        need != TransportChoice::Quic && may_append && self.route.is_network()
    }

    /// Why the last dial of `node` failed. `need` says which transports the caller can use. Returns
    /// `None` if only QUIC has failed so far and this caller would dial TCP, which may still work.
    pub(crate) fn failure_for<'a>(&self, node: &'a Node, need: TransportChoice) -> Option<&'a Failure> {
        node.failure.as_ref().filter(|_| node.has_tcp_failed_too || !self.prefers_tcp(need))
    }

    pub(crate) fn live(&self, name: &str, need: TransportChoice) -> Option<Arc<Link>> {
        lock(&self.nodes).get(name)?.live(need)
    }

    /// Returns a QUIC connection to the named node: see [`ConnectionPool::link_for`].
    pub(crate) fn link_to<'a>(self: &'a Arc<Self>, name: &'a str) -> BoxFuture<'a, Result<Arc<Link>, Failure>> {
        self.link_for(name, TransportChoice::Quic)
    }

    /// Returns a connection to the named node, and dials if none meets `need`. During the backoff
    /// after a failed dial, returns that dial's failure at once.
    pub(crate) fn link_for<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        need: TransportChoice,
    ) -> BoxFuture<'a, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            self.expect(need);
            if let Some(link) = self.live(name, need) {
                return Ok(link);
            }

            let pool = self.clone();
            let name = name.to_owned();
            self.call(Box::pin(async move { pool.dial_in_turn(&name, need).await })).await
        })
    }

    /// Dials the named node, unless another caller's dial ends first.
    async fn dial_in_turn(self: &Arc<Self>, name: &str, need: TransportChoice) -> Result<Arc<Link>, Failure> {
        let unknown = |nodes: &KnownNodes| {
            let names: Vec<&str> = nodes.keys().map(String::as_str).collect();
            Failure::refused(ErrorCode::Usage, format!("no node is called {name}; nodes: {}", names.join(", ")))
        };

        let dialling = {
            let nodes = lock(&self.nodes);
            let node = nodes.get(name).ok_or_else(|| unknown(&nodes))?;
            match node.live(need) {
                Some(link) => return Ok(link),
                None => node.dialling.clone(),
            }
        };

        let _dial_guard = dialling.lock().await;
        let (address, tries_tcp) = {
            let mut nodes = lock(&self.nodes);
            let Some(node) = nodes.get_mut(name) else { return Err(unknown(&nodes)) };
            match (node.live(need), self.failure_for(node, need)) {
                (Some(link), _) => return Ok(link),
                (None, Some(failure)) if Instant::now() < node.next_try => return Err(failure.clone()),
                _ => (node.begin_dial(), self.prefers_tcp(need) && node.tcp_backoff.is_over()),
            }
        };

        // Lets a long-running client use renewed certificates. If the new files are unusable,
        // the old certificate stays in use.
        self.reload_certificate();
        let begun = Instant::now();
        let transports = if tries_tcp { Transports::TcpOrQuic } else { Transports::Quic };
        let dialled = self.dial(name, &address, transports).await;

        let mut nodes = lock(&self.nodes);
        // The mutex was released during the dial, so the node may have been evicted from the
        // known nodes meanwhile.
        let Some(node) = nodes.get_mut(name) else { return Err(unknown(&nodes)) };
        node.is_silent = false;

        let link = dialled.inspect_err(|failure| record_failed_dial(node, failure, transports))?;
        if tries_tcp && link.tcp().is_none() {
            node.tcp_backoff.on_failure();
        }
        node.failure = None;
        node.has_tcp_failed_too = false;
        node.failures = 0;
        node.refused = None;
        node.attempts = 0;

        // The wait for the node's leader announcement is extended by the dial's duration,
        // because a node that was slow to connect is also slow to announce the leader.
        let wait = ANNOUNCEMENT_TIMEOUT + begun.elapsed().min(ANNOUNCEMENT_DELAY_MAX);
        node.announcement_due = Instant::now() + wait;
        if !node.is_connected() {
            self.standby.reset();
        }
        Ok(self.add(node, link))
    }

    pub(super) async fn dial(&self, name: &str, address: &str, transports: Transports) -> Result<Link, Failure> {
        if *self.closed.borrow() {
            return Err(client_closed());
        }
        dial(&self.route, &self.tls, self.mtu, name, address, transports, CONNECTION_WINDOW_BYTES).await
    }

    /// Stores `link` as the node's TCP or QUIC connection. Starts the tasks that receive its leader
    /// announcements and that replace it before a certificate expires.
    fn add(self: &Arc<Self>, node: &mut Node, link: Link) -> Arc<Link> {
        self.record_limit.store(link.max_record_bytes, Ordering::Relaxed);
        let link = Arc::new(link);
        *node.slot_for(&link) = Some(link.clone());

        task::spawn(follow(Arc::downgrade(self), link.clone(), self.closed.subscribe()));
        task::spawn(keep_renewed(Arc::downgrade(self), link.clone()));
        self.changed.notify_one();
        link
    }

    /// When the named node's [`TcpBackoff`] ends or ended; `None` if no delay was set.
    pub(crate) fn tcp_backoff_until(&self, name: &str) -> Option<Instant> {
        lock(&self.nodes).get(name)?.tcp_backoff.until
    }

    /// Dials TCP to a node that is connected over QUIC. `beside` is that QUIC connection. Returns
    /// whether the node has a TCP connection afterwards.
    pub(crate) fn add_tcp<'a>(self: &'a Arc<Self>, beside: &'a Link) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let dialled = self.dial(&beside.name, &beside.address, Transports::Tcp).await;
            let mut nodes = lock(&self.nodes);
            let Some(node) = nodes.get_mut(&beside.name) else { return false };

            let has_tcp = |node: &Node| node.links().any(|link| link.tcp().is_some());
            match dialled {
                Ok(_) if has_tcp(node) => {}
                Ok(link) => drop(self.add(node, link)),
                Err(failure) => {
                    tracing::debug!("appends stay on QUIC for now: {}", failure.message);
                    node.tcp_backoff.on_failure();
                }
            }
            has_tcp(node)
        })
    }

    /// Tries to replace `link` by a connection whose certificates expire later. Returns `true` if
    /// such a connection was made, in which case the pool no longer holds `link`.
    pub(crate) fn renew<'a>(self: &'a Arc<Self>, link: &'a Arc<Link>) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            self.reload_certificate();
            if self.tls.current().not_after() <= link.not_after {
                return false;
            }
            let transports = if link.tcp().is_some() { Transports::Tcp } else { Transports::Quic };
            let dialled = self.dial(&link.name, &link.address, transports).await;
            let Some(fresh) = dialled.ok().filter(|fresh| fresh.not_after > link.not_after) else { return false };
            fresh.view.send_replace(link.view.borrow().clone());

            let mut nodes = lock(&self.nodes);
            if let Some(node) = nodes.get_mut(&link.name)
                && node.slot_for(link).as_ref().is_some_and(|in_pool| Arc::ptr_eq(in_pool, link))
            {
                self.add(node, fresh);
            }
            true
        })
    }

    /// Opens a separate connection to the node of `link` for a single transfer, with flow-control
    /// windows sized for the path's round-trip time.
    ///
    /// A transfer that is not read, or that waits for a slow disk, fills the windows of its whole
    /// connection. On a shared connection it would block appends and subscriptions.
    pub(crate) fn dedicated_link<'a>(&'a self, link: &'a Link) -> BoxFuture<'a, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let window = link.long_path_bytes().unwrap_or_default().max(CONNECTION_WINDOW_BYTES);
            let dedicated_link =
                dial(&self.route, &self.tls, self.mtu, &link.name, &link.address, Transports::Quic, window).await?;
            // The new `Link` shares the original link's `view` of the leader, because nobody reads
            // leader announcements on the new connection.
            Ok(Arc::new(Link { view: link.view.clone(), ..dedicated_link }))
        })
    }

    /// The connection to use for a long transfer. A distant node gets a dedicated connection with
    /// larger flow-control windows. Falls back to `link`, which is slower, if that dial fails.
    pub(crate) async fn link_for_transfer(&self, link: Arc<Link>) -> Arc<Link> {
        match link.long_path_bytes() {
            Some(_) => self.dedicated_link(&link).await.unwrap_or(link),
            None => link,
        }
    }

    /// A QUIC connection to any node, preferably to one that knows the newest term. The node named
    /// `avoid` is used only if no other is available.
    pub(crate) async fn any_link(self: &Arc<Self>, avoid: Option<&str>) -> Result<Arc<Link>, Failure> {
        self.any_link_for(TransportChoice::Quic, |name| avoid == Some(name)).await
    }

    /// Like [`ConnectionPool::any_link`], but the caller chooses the transport with `need`, and can
    /// avoid several nodes.
    pub(crate) async fn any_link_for(
        self: &Arc<Self>,
        need: TransportChoice,
        avoid: impl Fn(&str) -> bool,
    ) -> Result<Arc<Link>, Failure> {
        self.expect(need);
        let leader = self.view.borrow().leader.clone();
        let rank = |link: &Arc<Link>| (link.view.borrow().term, leader.as_ref() == Some(&link.name));

        // The preferred node may be connected only over TCP, while the caller needs QUIC. That node
        // is then dialled over QUIC, unless its last dial failed.
        let is_usable = |node: &&Node| node.live(need).is_some() || node.failure.is_none();
        let best = {
            let nodes = lock(&self.nodes);
            let links = nodes.values().filter(is_usable).flat_map(Node::links);
            links.filter(|link| !avoid(&link.name)).max_by_key(rank).map(|link| link.name.clone())
        };
        if let Some(link) = best.as_ref().and_then(|name| self.live(name, need)) {
            return Ok(link);
        }

        let mut names = self.names();
        names.sort_by_key(|name| (avoid(name), best.as_ref() != Some(name), leader.as_ref() != Some(name)));
        self.link_to_first(names, need).await
    }

    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        self.route.endpoint().close(graven_protocol::CLOSE_DONE.into(), b"done");
        lock(&self.nodes).links().for_each(|link| link.close("done"));
    }

    /// Waits up to [`CLOSE_DELIVERY`] for the nodes to be told that the connections are closed.
    pub(crate) async fn closed(&self) {
        let links: Vec<Arc<Link>> = lock(&self.nodes).values().filter_map(Node::tcp_link).collect();
        let delivered = async {
            for link in &links {
                if let Some(tcp) = link.tcp() {
                    tcp.deliver_close().await;
                }
            }
            self.route.endpoint().wait_idle().await;
        };
        let _ = tokio::time::timeout(CLOSE_DELIVERY, delivered).await;
    }
}

pub(crate) fn client_closed() -> Failure {
    Failure::refused(ErrorCode::Unavailable, "the client was closed")
}

fn open_endpoint() -> Result<quinn::Endpoint, Failure> {
    // A dual-stack socket if the system supports IPv6, otherwise one for IPv4.
    let bound = transport::bind((std::net::Ipv6Addr::UNSPECIFIED, 0).into(), transport::SOCKET_BUFFER_BYTES)
        .or_else(|_| transport::bind((std::net::Ipv4Addr::UNSPECIFIED, 0).into(), transport::SOCKET_BUFFER_BYTES));
    let failed = |cause: std::io::Error| {
        Failure::refused(
            ErrorCode::Unavailable,
            format!("cannot open a UDP socket: {cause}; allow this process to open one"),
        )
    };
    let bound = bound.map_err(failed)?;
    let config = transport::endpoint(bound.buffers, None);
    quinn::Endpoint::new(config, None, bound.socket, Arc::new(EndpointRuntime::default())).map_err(failed)
}

/// Records a failed dial of `node`, which starts a backoff.
fn record_failed_dial(node: &mut Node, failure: &Failure, transports: Transports) {
    // Let the next dial try TCP again. The TCP backoff is meant for a node that is reachable over
    // QUIC, and this node is not.
    node.tcp_backoff = TcpBackoff::default();
    node.has_tcp_failed_too |= transports == Transports::TcpOrQuic;

    // No backoff if the next attempt uses the node's alternative address: the node may have moved
    // to that address.
    let is_other_next = node.alternative.is_some() && node.attempts % 2 == 1;
    let wait = if is_other_next { Duration::ZERO } else { backoff(node.failures) };
    node.next_try = Instant::now() + wait;
    node.failures += 1;

    node.refused = (failure.code == ErrorCode::Unauthenticated).then(|| {
        let earlier = node.refused.unwrap_or(CertificateFailures { since: Instant::now(), count: 0 });
        CertificateFailures { count: earlier.count.saturating_add(1), ..earlier }
    });
    node.failure = Some(failure.clone());
}

/// Exponential backoff after this many failed attempts, with jitter so that clients do not
/// reconnect at the same moment.
fn backoff(failures: u32) -> Duration {
    let base = Backoff::new(BACKOFF_MIN, BACKOFF_MAX).pause_after(failures);
    base.mul_f32(rand::random_range(0.5..1.5))
}

/// How long a client waits for a newly connected node to announce a leader, before the client dials
/// more nodes. An election usually ends in this time.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum extension of [`ANNOUNCEMENT_TIMEOUT`] after a slow dial.
const ANNOUNCEMENT_DELAY_MAX: Duration = Duration::from_secs(1);
/// The default size limit for a record, assumed until a node has announced the cluster's actual
/// limit.
const DEFAULT_RECORD_LIMIT: u32 = 1 << 20;
/// A longer timeout means the same, but could overflow a deadline.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const CLOSE_DELIVERY: Duration = Duration::from_millis(500);
