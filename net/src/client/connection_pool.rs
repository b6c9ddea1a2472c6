//! The client's connection pool, with the known nodes and the current leader.
//!
//! A client keeps connections to the leader and to one more node, so that it learns of the new
//! leader if the old leader fails. The client discovers nodes from its configuration, from leader
//! announcements and from status reports.
//!
//! A handshake costs a node as much as fifty appends, so the client dials one node at a time
//! ([`super::search`]), and opens the second connection late ([`super::standby`]).

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{
    ErrorCode, Failure, LeaderView, MAX_MESSAGE_BYTES, NodeReport, Outcome, Request, Response, StreamKind,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::ClientConfig;
use super::dial::{CONNECTION_WINDOW_BYTES, Link, Route, dial, dial_tcp, tls_failure};
use super::known_nodes::{CertificateFailures, KnownNodes, Node};
use super::renewal::keep_renewed;
use super::standby::Standby;
use crate::append_io::{TcpReader, TcpWriter};
use crate::in_process::InProcess;
use crate::lock::lock;
use crate::runtime::EndpointRuntime;
use crate::tls::{Reload, TlsFiles, TlsIdentity};
use crate::transport::{self, Mtu};
use crate::{task, wire};

pub(super) struct ConnectionPool {
    pub(super) route: Route,
    tls: TlsIdentity,
    mtu: Mtu,
    pub(super) timeout: Duration,
    pub(super) nodes: Mutex<KnownNodes>,
    /// The leader of the highest term that any node has announced.
    view: watch::Sender<LeaderView>,
    /// Notified when a connection is made or lost, or a node is discovered.
    pub(super) changed: Notify,
    pub(super) standby: Standby,
    closed: AtomicBool,
    /// The cluster's limit for the size of a record, as announced by the most recently connected
    /// node.
    record_limit: AtomicU32,
    /// The number of requests that succeeded after an attempt with an unknown outcome.
    pub(super) repeated: AtomicU32,
}

hide_connections!(ConnectionPool);

impl ConnectionPool {
    pub(super) fn new(config: &ClientConfig, in_process: Option<InProcess>) -> Result<Arc<ConnectionPool>, Failure> {
        let files =
            TlsFiles { ca: config.ca.clone(), certificate: config.certificate.clone(), key: config.key.clone() };
        let tls = TlsIdentity::load(files).map_err(tls_failure)?;

        let mut nodes = KnownNodes::default();
        config.endpoints.iter().for_each(|(name, address)| nodes.configure(name, address));

        let pool = ConnectionPool {
            route: match in_process {
                Some(local) => Route::InProcess(local),
                None => Route::Network(open_endpoint()?),
            },
            tls,
            mtu: config.mtu,
            timeout: config.timeout,
            nodes: Mutex::new(nodes),
            view: watch::Sender::new(LeaderView::default()),
            changed: Notify::new(),
            standby: Standby::default(),
            closed: AtomicBool::new(false),
            record_limit: AtomicU32::new(DEFAULT_RECORD_LIMIT),
            repeated: AtomicU32::new(0),
        };
        Ok(Arc::new(pool))
    }

    pub(super) fn record_limit(&self) -> usize {
        self.record_limit.load(Ordering::Relaxed) as usize
    }

    pub(super) fn names(&self) -> Vec<String> {
        lock(&self.nodes).keys().cloned().collect()
    }

    /// A node's primary address: its configured address, or else the first address that another
    /// node reported for it.
    pub(super) fn address(&self, name: &str) -> Option<String> {
        lock(&self.nodes).get(name).map(|node| node.address.clone())
    }

    /// A node's primary address, and the alternative one that other nodes reported, if any.
    pub(super) fn addresses(&self, name: &str) -> Vec<String> {
        let nodes = lock(&self.nodes);
        let node = nodes.get(name).into_iter();
        node.flat_map(|node| [Some(&node.address), node.alternative.as_ref()]).flatten().cloned().collect()
    }

    /// Adds a node, or an alternative address of a known one.
    pub(super) fn discover(&self, name: &str, address: &str) {
        if lock(&self.nodes).discover(name, address) {
            self.changed.notify_one();
        }
    }

    pub(super) fn discover_members(&self, report: &NodeReport) {
        for member in &report.members {
            if let Some(address) = &member.address {
                self.discover(&member.name, address);
            }
        }
    }

    pub(super) fn view(&self) -> watch::Receiver<LeaderView> {
        self.view.subscribe()
    }

    /// Updates the known leader from a node's announcement, unless the announcement is outdated.
    pub(super) fn merge_view(&self, seen: &LeaderView) {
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

    /// Resolves when the client learns of a leader other than the node of `link`.
    pub(super) async fn superseded(&self, link: &Link) {
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(SILENT_LEADER_TIMEOUT, link) => {}
        }
    }

    /// Like [`ConnectionPool::superseded`], but sends no liveness probes. The caller must check
    /// that the node is alive.
    pub(super) async fn other_leader(&self, link: &Link) {
        let mut views = self.view();
        // The wait fails only if the pool is dropped, which cannot happen while `self` is borrowed.
        let _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|leader| *leader != link.name)).await;
    }

    /// Returns a connection to the named node, and dials if there is none. During the backoff after
    /// a failed dial, returns that dial's failure at once.
    pub(super) fn link_to<'a>(self: &'a Arc<Self>, name: &'a str) -> BoxFuture<'a, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let unknown = |nodes: &KnownNodes| {
                let names: Vec<&str> = nodes.keys().map(String::as_str).collect();
                Failure::refused(ErrorCode::Usage, format!("no node is called {name}; nodes: {}", names.join(", ")))
            };

            let dialling = {
                let nodes = lock(&self.nodes);
                let node = nodes.get(name).ok_or_else(|| unknown(&nodes))?;
                match node.live() {
                    Some(link) => return Ok(link),
                    None => node.dialling.clone(),
                }
            };

            let _dial_guard = dialling.lock().await;
            let address = {
                let mut nodes = lock(&self.nodes);
                let Some(node) = nodes.get_mut(name) else { return Err(unknown(&nodes)) };
                match (node.live(), &node.failure) {
                    (Some(link), _) => return Ok(link),
                    (None, Some(failure)) if Instant::now() < node.next_try => return Err(failure.clone()),
                    _ => node.begin_dial(),
                }
            };

            // Lets a long-running client use renewed certificates. If the new files are unusable,
            // the old certificate stays in use.
            self.reload_certificate();
            let begun = Instant::now();
            let dialled = dial(&self.route, &self.tls, self.mtu, name, &address, CONNECTION_WINDOW_BYTES).await;

            let mut nodes = lock(&self.nodes);
            // The mutex was released during the dial, so the node may have been evicted from the
            // known nodes meanwhile.
            let Some(node) = nodes.get_mut(name) else { return Err(unknown(&nodes)) };
            node.is_silent = false;

            match dialled {
                Ok(link) => {
                    self.record_limit.store(link.max_record_bytes, Ordering::Relaxed);
                    let link = Arc::new(link);
                    node.link = Some(link.clone());
                    node.failure = None;
                    node.failures = 0;
                    node.refused = None;

                    // The wait for the node's leader announcement is extended by the dial's
                    // duration, because a node that was slow to connect is also slow to announce
                    // the leader.
                    let wait = ANNOUNCEMENT_TIMEOUT + begun.elapsed().min(ANNOUNCEMENT_DELAY_MAX);
                    node.attempts = 0;
                    node.announcement_due = Instant::now() + wait;
                    drop(nodes);

                    self.standby.reset();
                    self.watch_over(&link);
                    self.changed.notify_one();
                    Ok(link)
                }
                Err(failure) => {
                    record_failed_dial(node, &failure);
                    Err(failure)
                }
            }
        })
    }

    /// Starts the tasks of a new connection in the pool.
    fn watch_over(self: &Arc<Self>, link: &Arc<Link>) {
        task::spawn(follow(Arc::downgrade(self), link.clone()));
        task::spawn(keep_renewed(Arc::downgrade(self), link.clone()));
    }

    /// Tries to replace `link` by a connection whose certificates last longer. Returns whether
    /// `link` is out of the pool.
    pub(super) fn renew<'a>(self: &'a Arc<Self>, link: &'a Arc<Link>) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            self.reload_certificate();
            if self.tls.current().not_after() <= link.not_after {
                return false;
            }
            let dialled =
                dial(&self.route, &self.tls, self.mtu, &link.name, &link.address, CONNECTION_WINDOW_BYTES).await;
            let Some(fresh) = dialled.ok().filter(|fresh| fresh.not_after > link.not_after) else { return false };
            fresh.view.send_replace(link.view.borrow().clone());

            let fresh = Arc::new(fresh);
            let mut nodes = lock(&self.nodes);
            let in_pool = nodes.get_mut(&link.name).and_then(|node| node.link.as_mut());
            if let Some(in_pool) = in_pool.filter(|in_pool| Arc::ptr_eq(in_pool, link)) {
                *in_pool = fresh.clone();
                self.watch_over(&fresh);
            }
            true
        })
    }

    pub(super) async fn dial_tcp(&self, link: &Link) -> Result<(TcpWriter, TcpReader), String> {
        dial_tcp(&self.tls, link).await
    }

    /// Opens a separate connection to the node of `link` for a single transfer, with flow-control
    /// windows sized for the path's round-trip time.
    ///
    /// A transfer that is not read, or that waits for a slow disk, fills the windows of its whole
    /// connection. On a shared connection it would block appends and subscriptions.
    pub(super) fn dedicated_link<'a>(&'a self, link: &'a Link) -> BoxFuture<'a, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let window = link.long_path_bytes().unwrap_or_default().max(CONNECTION_WINDOW_BYTES);
            let dedicated_link = dial(&self.route, &self.tls, self.mtu, &link.name, &link.address, window).await?;
            // The new `Link` shares the original link's `view` of the leader, because nobody reads
            // leader announcements on the new connection.
            Ok(Arc::new(Link { view: link.view.clone(), ..dedicated_link }))
        })
    }

    /// The connection to use for a long transfer. A distant node gets a dedicated connection with
    /// larger flow-control windows. Falls back to `link`, which is slower, if that dial fails.
    pub(super) async fn link_for_transfer(&self, link: Arc<Link>) -> Arc<Link> {
        match link.long_path_bytes() {
            Some(_) => self.dedicated_link(&link).await.unwrap_or(link),
            None => link,
        }
    }

    /// Returns a connection to the leader, or to a follower that forwards if the leader cannot be
    /// reached directly. If a new leader is announced during the dial, connects to the new leader
    /// instead.
    pub(super) fn leader_link(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let mut views = self.view();
            loop {
                let leader = views.borrow_and_update().leader.clone();
                // Ignores a leader that is unreachable and that no connected node names as leader.
                // Such a leader has probably been replaced.
                let Some(leader) = leader.filter(|name| !self.is_failing(name) || self.is_announced(name)) else {
                    // The `maintain` task dials one node after another, until one of them announces
                    // a leader.
                    if tokio::time::timeout(LEADER_WAIT, views.changed()).await.is_ok() {
                        continue;
                    }
                    return Err(Failure::refused(ErrorCode::Unavailable, "no leader is known"));
                };

                let link = async {
                    if self.is_failing(&leader)
                        && let Some(link) = self.link_through_follower(&leader).await
                    {
                        return Ok(link);
                    }
                    match self.link_to(&leader).await {
                        Ok(link) => Ok(link),
                        Err(failure) => self.link_through_follower(&leader).await.ok_or(failure),
                    }
                };
                tokio::select! {
                    link = link => return link,
                    _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|name| *name != leader)) => {}
                }
            }
        })
    }

    /// Whether the named node is disconnected, and the last attempt to dial it failed.
    fn is_failing(&self, name: &str) -> bool {
        lock(&self.nodes).get(name).is_some_and(|node| node.live().is_none() && node.failure.is_some())
    }

    /// A connection to a follower that forwards streams to `leader`. A follower may be able to
    /// reach the leader even if this client cannot.
    async fn link_through_follower(&self, leader: &str) -> Option<Arc<Link>> {
        let follows = |link: &Arc<Link>| link.name != leader && link.view.borrow().leader.as_deref() == Some(leader);
        let followers: Vec<Arc<Link>> = lock(&self.nodes).values().filter_map(Node::live).filter(follows).collect();
        for follower in followers {
            if follower.can_forward().await {
                return Some(Arc::new(follower.forwarding_to(leader)));
            }
        }
        None
    }

    /// If `link` reaches the leader through a follower, resolves when the leader can be reached
    /// directly again. Never resolves if `link` is a direct connection.
    pub(super) async fn leader_reachable(&self, link: &Link) {
        if !link.is_forwarded {
            std::future::pending::<()>().await;
        }
        while self.is_failing(&link.name) {
            tokio::time::sleep(DIRECT_INTERVAL).await;
        }
    }

    /// A connection to any node, preferably to one that knows the newest term. The node named
    /// `avoid` is used only if no other is available.
    pub(super) async fn any_link(self: &Arc<Self>, avoid: Option<&str>) -> Result<Arc<Link>, Failure> {
        self.any_link_except(|name| avoid == Some(name)).await
    }

    /// [`ConnectionPool::any_link`] with several nodes to avoid.
    pub(super) async fn any_link_except(self: &Arc<Self>, avoid: impl Fn(&str) -> bool) -> Result<Arc<Link>, Failure> {
        let leader = self.view.borrow().leader.clone();
        let rank = |link: &Arc<Link>| {
            let leads = leader.as_ref() == Some(&link.name);
            (!avoid(&link.name), link.view.borrow().term, leads)
        };
        let best = lock(&self.nodes).values().filter_map(Node::live).max_by_key(rank);
        if let Some(link) = best.filter(|link| !avoid(&link.name)) {
            return Ok(link);
        }

        let mut names = self.names();
        names.sort_by_key(|name| (avoid(name), leader.as_ref() != Some(name)));
        self.link_to_first(names).await
    }

    /// Returns a failure if retrying is useless. That is the case if the client was closed, or if
    /// all nodes failed to connect and at least one failure was a certificate error.
    pub(super) fn fatal_failure(&self) -> Option<Failure> {
        if self.closed.load(Ordering::Relaxed) {
            return Some(Failure::refused(ErrorCode::Unavailable, "the client was closed"));
        }
        let nodes = lock(&self.nodes);
        if nodes.values().any(|node| node.live().is_some() || node.failure.is_none()) {
            return None;
        }
        let mut failures = nodes.values().filter_map(|node| node.failure.as_ref());
        failures.find(|failure| failure.code == ErrorCode::Unauthenticated).cloned()
    }

    /// Returns a failure if retrying a request to the leader is useless. Besides the cases of
    /// [`ConnectionPool::fatal_failure`], this includes repeated certificate errors from the leader
    /// while no follower can forward.
    pub(super) fn fatal_leader_failure(&self) -> Option<Failure> {
        self.fatal_failure().or_else(|| self.leader_refused(LEADER_REFUSED).filter(|_| !self.has_forwarding_node()))
    }

    /// Whether some connected node can forward streams to the leader. A node that has not been
    /// asked yet is assumed to support forwarding.
    fn has_forwarding_node(&self) -> bool {
        let forwards = |link: Arc<Link>| link.can_forward.get().copied().unwrap_or(true);
        lock(&self.nodes).values().filter_map(Node::live).any(forwards)
    }

    /// Returns the last error from dialling the leader, if all of the leader's addresses have
    /// failed with certificate errors for at least `min_duration`.
    fn leader_refused(&self, min_duration: Duration) -> Option<Failure> {
        let leader = self.view.borrow().leader.clone()?;
        let nodes = lock(&self.nodes);
        let node = nodes.get(&leader).filter(|node| node.live().is_none())?;
        let refused = node.refused?;
        let addresses = 1 + u32::from(node.alternative.is_some());
        if refused.count < addresses || refused.since.elapsed() < min_duration {
            return None;
        }

        let failure = node.failure.clone()?;
        Some(Failure { message: format!("{leader} leads and cannot be used: {}", failure.message), ..failure })
    }

    /// Text for an error message that explains why no leader is reachable. It gives the last dial
    /// failure of each disconnected node, and the leader that each connected node announces.
    pub(super) fn connection_errors(&self) -> String {
        let nodes = lock(&self.nodes);
        let reasons = nodes.iter().filter_map(|(name, node)| match node.live() {
            None if node.failure.is_none() && node.is_silent => {
                Some(format!("node {name} at {} cannot be reached: no answer", node.address))
            }
            None => Some(node.failure.as_ref()?.message.clone()),
            Some(link) => Some(match &link.view.borrow().leader {
                None => format!("node {name} at {} answers and knows no leader", link.address),
                Some(leader) if leader == name => format!("node {name} at {} leads and does not answer", link.address),
                Some(leader) => format!("node {name} at {} says that {leader} leads", link.address),
            }),
        });
        let reasons: Vec<String> = reasons.collect();
        if reasons.is_empty() { "no node says that it leads".to_owned() } else { reasons.join("; ") }
    }

    /// Sends a request to the leader, with retries across leader changes, until it is answered or
    /// the timeout has passed. Only for idempotent requests.
    pub(super) fn ask_leader<'a>(
        self: &'a Arc<Self>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            // Whether a node received the request without answering, which makes the outcome
            // unknown.
            let mut asked = false;
            let with_outcome = |failure: Failure, asked| Failure {
                outcome: if asked { Outcome::Unknown } else { failure.outcome },
                ..failure
            };
            let mut last_failure = None;

            loop {
                if let Some(failure) = self.fatal_leader_failure() {
                    return Err(with_outcome(failure, asked));
                }

                let asked_before = asked;
                let attempt = async {
                    let link = self.leader_link().await.ok()?;
                    asked = true;
                    tokio::select! {
                        response = link.unary(request) => response.ok(),
                        () = self.superseded_while_silent(&link) => None,
                    }
                };
                let answer = tokio::time::timeout_at(deadline, attempt).await;
                if let Ok(Some(Response::NotLeader(_) | Response::Failed(_))) = &answer {
                    asked = asked_before;
                }

                match answer {
                    Ok(Some(Response::NotLeader(view))) => self.merge_view(&view),
                    // `unavailable` is temporary, so the request is retried.
                    Ok(Some(Response::Failed(failure))) if failure.code == ErrorCode::Unavailable => {
                        asked |= failure.outcome == Outcome::Unknown;
                        last_failure = Some(failure)
                    }
                    Ok(Some(Response::Failed(failure))) => return Err(with_outcome(failure, asked)),
                    Ok(Some(response)) => {
                        self.repeated.fetch_add(asked_before.into(), Ordering::Relaxed);
                        return Ok(response);
                    }
                    Ok(None) | Err(_) => {}
                }

                if Instant::now() >= deadline {
                    return Err(
                        last_failure.map_or_else(|| self.timed_out(asked), |failure| with_outcome(failure, asked))
                    );
                }
                self.pause().await;
            }
        })
    }

    /// Resolves shortly after the node of `link` is replaced as leader. Callers await this together
    /// with the node's answer, so that they stop waiting for a former leader.
    pub(super) async fn superseded_while_silent(&self, link: &Link) {
        tokio::time::sleep(SILENT_LEADER_TIMEOUT + link.slack()).await;
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(Duration::ZERO, link) => {}
        }
    }

    /// Awaits `answer` from the node of `link`. Gives up if that node fails to announce a leader
    /// change that other nodes announced. Such a node is probably dead, although its connection
    /// looks open for seconds. Never gives up if the user selected the node (`chosen`).
    pub(super) async fn unless_left_behind<T>(
        &self,
        link: &Link,
        chosen: Option<&str>,
        answer: impl Future<Output = T>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            answer = answer => Ok(answer),
            () = self.missed_leader_change(link), if chosen.is_none() => {
                Err("silent while another node leads".to_owned())
            }
        }
    }

    /// Resolves when the node of `link` has remained for a while in an older term than the known
    /// leader. Such a node is dead or partitioned.
    async fn missed_leader_change(&self, link: &Link) {
        let mut views = self.view();
        let is_behind = |view: &LeaderView| view.leader.is_some() && view.term > link.view.borrow().term;
        loop {
            // The wait fails only if the pool is dropped, which cannot happen while `self` is
            // borrowed.
            tokio::select! {
                _ = views.wait_for(is_behind) => {}
                () = self.watch_after(SILENT_LEADER_TIMEOUT, link) => {}
            }
            tokio::time::sleep(SILENT_LEADER_TIMEOUT + link.slack()).await;
            if is_behind(&views.borrow()) {
                return;
            }
        }
    }

    /// The delay between retries: 20 to 50 ms, cut short if the leader changes.
    pub(super) async fn pause(&self) {
        let leader = self.view.borrow().leader.clone();
        if leader.is_some_and(|leader| self.announces_itself(&leader)) {
            self.count_doubt();
        }
        let mut views = self.view();
        views.borrow_and_update();
        let _ = tokio::time::timeout(Duration::from_millis(rand::random_range(20..50)), views.changed()).await;
    }

    /// Sleeps before a retry. Returns an error instead if retrying is useless. Returns `too_late()`
    /// if `deadline` has passed.
    pub(super) async fn before_retry(
        &self,
        deadline: Instant,
        too_late: impl FnOnce() -> Failure,
    ) -> Result<(), Failure> {
        if let Some(failure) = self.fatal_failure() {
            return Err(failure);
        }
        if Instant::now() >= deadline {
            return Err(too_late());
        }
        self.pause().await;
        Ok(())
    }

    /// Builds a failure with the message "no node {did} within N s". `did` is for example "sent its
    /// log".
    pub(super) fn no_node(&self, did: &str, last_error: Option<String>) -> Failure {
        let waited = self.timeout.as_secs_f32();
        let cause = last_error.unwrap_or_else(|| self.connection_errors());
        Failure::refused(ErrorCode::Unavailable, format!("no node {did} within {waited} s: {cause}"))
    }

    /// The failure of a request that timed out. `asked` says whether a node may have received the
    /// request, which makes the outcome unknown.
    pub(super) fn timed_out(&self, asked: bool) -> Failure {
        let waited = self.timeout.as_secs_f32();
        if asked {
            return Failure::unknown(ErrorCode::Timeout, format!("no answer within {waited} s; see `graven status`"));
        }
        if let Some(failure) = self.leader_refused(Duration::ZERO) {
            return failure;
        }
        let last_error = self.connection_errors();
        Failure::refused(ErrorCode::Unavailable, format!("no leader was reached within {waited} s: {last_error}"))
    }

    /// Maintains connections to the leader and to a second node, until the client is dropped.
    pub(super) async fn maintain(self: Arc<Self>) {
        let renewals = async {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                self.reload_certificate();
            }
        };
        tokio::join!(renewals, self.keep_connected());
    }

    /// Reloads the certificate files if they have changed. If the rights or the authorities are
    /// others now, existing connections get no new requests, and are closed after a grace period
    /// for requests in flight. After a routine renewal they are replaced [later](super::renewal).
    fn reload_certificate(&self) {
        let previous_error = self.tls.reload_error();
        let previous = self.tls.current();
        match self.tls.reload_if_changed() {
            Ok(Reload::Unchanged) => return,
            Ok(Reload::Replaced) if self.tls.current().is_renewal_of(&previous) => return,
            Ok(Reload::Replaced) => {}
            Err(cause) if previous_error == Some(cause.to_string()) => return,
            Err(cause) => return tracing::warn!("certificate files changed and cannot be used: {cause}"),
        }

        let outdated = lock(&self.nodes).take_links();
        let grace = self.timeout.min(RELOAD_INTERVAL);
        task::spawn(async move {
            tokio::time::sleep(grace).await;
            outdated
                .iter()
                .for_each(|link| link.connection.close(graven_protocol::CLOSE_DONE.into(), b"new certificate"));
        });
        self.changed.notify_one();
    }

    async fn keep_connected(self: &Arc<Self>) {
        let mut views = self.view();
        loop {
            views.borrow_and_update();
            let satisfied = self.connect_enough().await;
            let retry = Duration::from_millis(rand::random_range(100..300));
            let delay = if satisfied { self.standby.time_left() } else { retry };
            tokio::select! {
                _ = views.changed() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Dials at most one more node. Returns whether the client already had all the connections that
    /// it needs.
    async fn connect_enough(self: &Arc<Self>) -> bool {
        let LeaderView { leader, term, .. } = self.view.borrow().clone();
        let current_links = self.links_in_term(term);
        let mut disconnected = self.disconnected();

        // A connection to the leader suffices only if the leader itself confirms that it leads.
        // Otherwise all nodes are dialled, because the connected nodes may be outdated,
        // partitioned, or no longer members.
        let is_leader_confirmed = leader.as_ref().is_some_and(|leader| self.announces_itself(leader));
        let needs_standby = self.standby.update(current_links);
        let is_enough = disconnected.is_empty() || (is_leader_confirmed && !needs_standby);
        if is_enough || self.awaits_announcement() {
            return is_leader_confirmed && is_enough;
        }

        disconnected.sort_by_key(|name| leader.as_ref() != Some(name));
        // One new connection is enough for now: the caller tries again if more are needed.
        let _ = self.link_to_first(disconnected).await;
        false
    }

    /// The number of connected nodes that have announced `term` or a later one.
    pub(super) fn links_in_term(&self, term: u64) -> usize {
        lock(&self.nodes).values().filter_map(Node::live).filter(|link| link.view.borrow().term >= term).count()
    }

    /// The names of the nodes without a connection.
    pub(super) fn disconnected(&self) -> Vec<String> {
        lock(&self.nodes).iter().filter(|(_, node)| node.live().is_none()).map(|(name, _)| name.clone()).collect()
    }

    /// Whether a node was connected a moment ago, and has not yet said which node is the leader.
    fn awaits_announcement(&self) -> bool {
        let is_silent = |link: Arc<Link>| link.view.borrow().leader.is_none();
        let is_new = |node: &&Node| Instant::now() < node.announcement_due;
        lock(&self.nodes).values().filter(is_new).filter_map(Node::live).any(is_silent)
    }

    /// Whether the named node is connected and announces itself as leader.
    fn announces_itself(&self, name: &str) -> bool {
        let link = lock(&self.nodes).get(name).and_then(Node::live);
        link.is_some_and(|link| link.view.borrow().leader.as_deref() == Some(name))
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        self.route.endpoint().close(graven_protocol::CLOSE_DONE.into(), b"done");
    }

    /// Waits up to [`CLOSE_DELIVERY`] for the QUIC close frames to reach the nodes.
    pub(super) async fn closed(&self) {
        let _ = tokio::time::timeout(CLOSE_DELIVERY, self.route.endpoint().wait_idle()).await;
    }
}

/// Receives the leader announcements of a node until its connection ends.
async fn follow(pool: std::sync::Weak<ConnectionPool>, link: Arc<Link>) {
    let views = async {
        let mut recv = link.connection.accept_uni().await.ok()?;
        let mut kind = [0];
        recv.read_exact(&mut kind).await.ok()?;
        if StreamKind::from_u8(kind[0]) != Some(StreamKind::Leader) {
            return None;
        }

        loop {
            let view = wire::read_prefixed::<MAX_MESSAGE_BYTES, LeaderView>(&mut recv).await.ok()?;
            link.view.send_replace(view.clone());

            let live_pool = pool.upgrade()?;
            live_pool.merge_view(&view);
            // Wakes the `maintain` task, which dials more nodes if the leader has stepped down.
            live_pool.changed.notify_one();
            // Nodes also send a leader announcement after each membership change, so the member
            // list is refreshed now.
            task::spawn(discover_members(pool.clone(), link.clone()));
        }
    };
    let _: Option<()> = views.await;

    let reason = link.connection.closed().await;
    tracing::debug!("{}", link.lost(&reason.to_string()));
    if let Some(pool) = pool.upgrade() {
        pool.changed.notify_one();
    }
}

/// Asks a node for the current members. That keeps a long-running client connected even if all
/// configured nodes are replaced over time.
///
/// A random delay spreads the requests of many clients after an election.
async fn discover_members(pool: std::sync::Weak<ConnectionPool>, link: Arc<Link>) {
    if link.asking_members.swap(true, Ordering::AcqRel) {
        return;
    }
    tokio::time::sleep(Duration::from_millis(rand::random_range(20..200))).await;

    // The flag is cleared before the member list is requested. If the membership changes while that
    // request is in flight, a second request is then sent.
    link.asking_members.store(false, Ordering::Release);
    let answer = tokio::time::timeout(MEMBERS_TIMEOUT + link.slack(), link.unary(&Request::NodeStatus)).await;
    let Some(pool) = pool.upgrade() else { return };
    let Ok(Ok(Response::NodeStatus(report))) = answer else { return };
    pool.discover_members(&report);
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
fn record_failed_dial(node: &mut Node, failure: &Failure) {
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
    let base = BACKOFF_MIN.saturating_mul(1 << failures.min(10)).min(BACKOFF_MAX);
    base.mul_f32(rand::random_range(0.5..1.5))
}

/// How long a client waits for a newly connected node to announce a leader, before the client dials
/// more nodes. An election usually ends in this time.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum extension of [`ANNOUNCEMENT_TIMEOUT`] after a slow dial.
const ANNOUNCEMENT_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a request waits for a leader to become known, before the client checks for errors that
/// make further waiting useless.
const LEADER_WAIT: Duration = Duration::from_millis(100);
/// How often the client checks its certificate files for changes. Nodes use the same interval.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The default size limit for a record, assumed until a node has announced the cluster's actual
/// limit.
const DEFAULT_RECORD_LIMIT: u32 = 1 << 20;
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long a client keeps waiting for a former leader's answer, after it has learned of a new
/// leader.
pub(super) const SILENT_LEADER_TIMEOUT: Duration = Duration::from_millis(100);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a client that reaches the leader through a follower checks whether a direct connection
/// works again.
const DIRECT_INTERVAL: Duration = Duration::from_millis(500);
const CLOSE_DELIVERY: Duration = Duration::from_millis(500);
/// How long handshakes with the leader must fail with certificate errors before requests fail. When
/// a leader's certificate expires, its peers disconnect within a second. This delay gives them time
/// to elect a new leader.
const LEADER_REFUSED: Duration = Duration::from_secs(3);
