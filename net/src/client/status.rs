//! Status reports of nodes: state, counters, health and lag.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{
    ClusterStatus, ErrorCode, NodeHealth, NodeReport, NodeStats, NodeValues, Request, Response, StageTimes,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::connection::dial::BUSY;
use super::connection::probe;
use super::{Client, Inner, RequestError, unexpected};
use crate::cluster_status::{self, Nodes};
use crate::resolve;

/// Why a client gets no connection to a running node, with the error message.
#[doc(hidden)]
#[derive(Debug)]
pub enum DialRefusal {
    /// One side refuses the other's certificate.
    Certificate(String),
    /// The node takes no further connection of this client.
    Busy(String),
}

impl Client {
    /// Asks all nodes for their status. A node that does not answer within a second and a few round
    /// trips is listed as unreachable, with the reason.
    pub async fn status(&self) -> ClusterStatus {
        let mut reports: BTreeMap<String, Result<NodeReport, String>> = BTreeMap::new();
        // Asks in two rounds. The second round asks the members that were discovered in the first
        // round, and retries unreachable nodes at their alternative address.
        for _ in 0..2 {
            let mut asked = JoinSet::new();
            let may_answer = |name: &String| match reports.get(name) {
                Some(Ok(_)) => false,
                Some(Err(_)) => self.inner.pool.addresses(name).len() > 1,
                None => true,
            };
            for name in self.nodes().into_iter().filter(may_answer) {
                let inner = self.inner.clone();
                asked.spawn(async move { (inner.report_of(&name).await, name) });
            }

            while let Some(answer) = asked.join_next().await {
                let Ok((report, name)) = answer else { continue };
                reports.insert(name, report);
            }
        }

        cluster_status::assemble(&*self.inner, reports).await
    }

    /// The status that `node` reports about itself, together with its view of the members and of
    /// the leader.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_report(&self, node: &str) -> Result<NodeReport, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeStatus).await? {
            Response::NodeStatus(report) => Ok(*report),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Dials `node`, and returns the reason if the node runs but the dial is refused. Public only
    /// for the `graven` command.
    #[doc(hidden)]
    pub async fn dial_refusal(&self, node: &str) -> Option<DialRefusal> {
        let failure = self.inner.pool.link_to(node).await.err()?;
        if failure.code == ErrorCode::Unauthenticated {
            return Some(DialRefusal::Certificate(failure.message));
        }
        failure.number(BUSY).map(|_| DialRefusal::Busy(failure.message))
    }

    /// The metrics of `node` and its further status fields, as pairs of name and value.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_values(&self, node: &str) -> Result<NodeValues, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeValues).await? {
            Response::NodeValues(values) => Ok(values),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The counters of `node` since its process started: CPU time, syncs, appends and others.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_stats(&self, node: &str) -> Result<NodeStats, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeStats).await? {
            Response::NodeStats(stats) => Ok(stats),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Latency histograms for the stages of an append on one node, since it started.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_stages(&self, node: &str) -> Result<StageTimes, RequestError> {
        match self.inner.ask(Some(node), &Request::StageTimes).await? {
            Response::StageTimes(times) => Ok(times),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The health of one node: facts about its disk, clock, sockets and peers.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_health(&self, node: &str) -> Result<NodeHealth, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeHealth).await? {
            Response::NodeHealth(health) => Ok(*health),
            other => Err(unexpected(&other).into()),
        }
    }
}

impl Inner {
    /// Sends a request to one node, without retries and with a timeout of [`STATUS_TIMEOUT`].
    ///
    /// # Errors
    /// A message for the user that says why the node did not answer.
    async fn ask_briefly(&self, node: &str, request: Request) -> Result<Response, String> {
        let silent = |waited: Duration| {
            let addresses = self.pool.addresses(node).join(" or ");
            format!("node {node} does not answer within {} s at {addresses}", waited.as_secs())
        };

        let link = tokio::select! {
            biased;
            link = self.pool.link_to(node) => link.map_err(|failure| failure.message)?,
            waited = self.dial_is_overdue(node) => return Err(silent(waited)),
        };

        let limit = STATUS_TIMEOUT + 2 * link.slack();
        timeout(limit, link.unary(&request)).await.map_err(|_| silent(limit))?.map_err(|cause| cause.to_string())
    }

    /// Resolves when a dial of `node` has taken too long for a status request, and returns the time
    /// taken. The timeout starts after the DNS lookup, and is extended by five round trips.
    async fn dial_is_overdue(&self, node: &str) -> Duration {
        let begun = Instant::now();
        let address = self.pool.address(node).unwrap_or_default();
        if timeout(self.pool.timeout, resolve::lookup(&address)).await.is_err() {
            return begun.elapsed();
        }

        let probed = Instant::now();
        let answers = timeout(STATUS_TIMEOUT, probe::answers_either(&address, STATUS_TIMEOUT / 4)).await == Ok(true);
        let round_trip = if answers { probed.elapsed() } else { Duration::ZERO };
        sleep_until(probed + STATUS_TIMEOUT + 5 * round_trip).await;
        begun.elapsed()
    }

    async fn report_of(&self, name: &str) -> Result<NodeReport, String> {
        cluster_status::report_of(self, name).await.inspect(|report| self.pool.discover_members(report))
    }
}

impl Nodes for Inner {
    fn ask<'a>(&'a self, name: &'a str, request: Request) -> BoxFuture<'a, Result<Response, String>> {
        Box::pin(self.ask_briefly(name, request))
    }

    fn address(&self, name: &str) -> Option<String> {
        self.pool.address(name)
    }
}

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
