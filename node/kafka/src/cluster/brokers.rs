//! The broker list for Kafka's clients, and the check whether this node is fit to serve them.
//!
//! Kafka clients prefer an already open connection, even for asking which broker is the leader. So
//! a node that lags, or has had no leader for three seconds, closes its connections. Until the node
//! has caught up, it keeps new connections for only a few seconds, and its metadata responses name
//! only the other nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use graven_net::lock::lock;
use graven_net::server::{Request, Response};
use graven_node::handle::{KAFKA_ADDRESS, NodeHandle};
use graven_protocol::NodeValue;
use graven_protocol::zones::ZONE;
use graven_replica::membership::{MemberRole, Members};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::connection::session::KafkaPort;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that has not answered for this long is left out of the list of brokers. Omitting a node
/// too early is costly: librdkafka drops its requests to an omitted broker, which can delay a new
/// consumer by five minutes.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// How long a Kafka request waits for the cluster to have a leader.
const LEADER_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Brokers {
    /// The result of asking each node for its Kafka address, by node id.
    heard: Mutex<BTreeMap<u64, BrokerProbe>>,
    /// When all nodes were last asked for their addresses.
    asked: watch::Sender<Option<Instant>>,
    wanted: Notify,
    is_unfit: watch::Sender<bool>,
    /// Counts the open Kafka connections: each connection holds a clone of this `Arc`.
    connections: Arc<()>,
}

#[derive(Debug, Clone)]
pub(crate) struct Broker {
    pub(crate) id: i32,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The node's zone.
    pub(crate) rack: Option<String>,
}

/// The results of asking one node for its Kafka address.
#[derive(Debug, Default)]
struct BrokerProbe {
    /// The node's broker address; `None` if the node has never answered, or has no Kafka port.
    broker: Option<Broker>,
    answered: Option<Instant>,
    /// When the node stopped answering: the time of the first failed address request after its last
    /// answer.
    silent_since: Option<Instant>,
}

impl BrokerProbe {
    fn on_answer(&mut self, broker: Option<Broker>, now: Instant) {
        *self = BrokerProbe { broker, answered: Some(now), silent_since: None };
    }

    fn on_silence(&mut self, now: Instant) {
        self.silent_since.get_or_insert(now);
    }

    /// Called when this node pauses its polling for addresses. Clears `silent_since`, so that the
    /// pause does not count as time without an answer. A node that counts as down stays down.
    fn on_pause(&mut self, now: Instant) {
        if !self.is_down(now) {
            self.silent_since = None;
        }
    }

    fn is_down(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now >= since + SILENT_MAX)
    }
}

/// The view of the cluster from which one response is built.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) brokers: Vec<Broker>,
    /// The Raft leader, unless it is unknown or has no Kafka port.
    pub(crate) leader: Option<Broker>,
    /// The broker that clients should produce to and fetch from: the leader if it is available,
    /// otherwise this node.
    pub(crate) serving: Option<i32>,
    pub(crate) voters: Vec<i32>,
}

impl Brokers {
    fn heard(&self) -> MutexGuard<'_, BTreeMap<u64, BrokerProbe>> {
        lock(&self.heard)
    }

    /// Registers a connection until the returned guard is dropped. The other nodes are polled for
    /// their addresses only while there are connections.
    pub(crate) fn connection(&self) -> Arc<()> {
        let counted = Arc::clone(&self.connections);
        self.wanted.notify_one();
        counted
    }

    /// Waits until the port has a connection.
    async fn in_use(&self) {
        while Arc::strong_count(&self.connections) == 1 {
            for heard in self.heard().values_mut() {
                heard.on_pause(Instant::now());
            }
            self.wanted.notified().await;
        }
    }

    /// Whether every node has reported its address or counts as down. False for a moment after
    /// startup.
    fn is_complete(&self) -> bool {
        self.heard().values().all(|peer| peer.answered.is_some() || peer.is_down(Instant::now()))
    }

    pub(crate) fn is_unfit(&self) -> bool {
        *self.is_unfit.borrow()
    }

    /// Resolves when this node should not serve Kafka's clients.
    pub(crate) async fn unfit(&self) {
        let _ = self.is_unfit.subscribe().wait_for(|is_unfit| *is_unfit).await;
    }

    pub(crate) async fn cluster(&self, node: &NodeHandle) -> Cluster {
        if self.is_unfit() {
            return self.others(node);
        }

        let mut asked = self.asked.subscribe();
        let is_recent = |asked: &Option<Instant>| asked.is_some_and(|at| at.elapsed() < SILENT_MAX / 2);
        let is_current = |asked: &Option<Instant>| is_recent(asked) && self.is_complete();
        let _ = timeout(CHECK_EVERY + ask_timeout(node), asked.wait_for(is_current)).await;
        await_leader(node).await;

        let view = node.view().borrow();
        let leader_id = view.leader.map(|id| id.0);
        let members = node.members().borrow();
        let heard = self.heard();
        drop(view);

        let broker = |id: u64| {
            heard.get(&id).filter(|peer| !peer.is_down(Instant::now()) || Some(id) == leader_id)?.broker.clone()
        };
        let leader = leader_id.and_then(broker);
        Cluster {
            brokers: members.present().filter_map(|member| broker(member.id)).collect(),
            serving: leader_id.map(|_| leader.as_ref().map_or(node.identity().node as i32, |leader| leader.id)),
            leader,
            voters: voters(&members),
        }
    }

    /// The broker id of an up-to-date voter in the zone `rack`, from which a consumer in that zone
    /// should fetch. `None` if there is no such voter, or if this node is not the leader or is in
    /// `rack` itself.
    pub(crate) fn read_replica(&self, node: &NodeHandle, rack: &str) -> Option<i32> {
        let keeping_up = node.peers().keeping_up;
        let heard = self.heard();
        let in_rack = |id: &u64| {
            let broker = heard.get(id).filter(|heard| heard.silent_since.is_none())?.broker.as_ref()?;
            (broker.rack.as_deref() == Some(rack)).then_some(broker.id)
        };

        if in_rack(&node.identity().node).is_some() {
            return None;
        }
        keeping_up.iter().find_map(in_rack)
    }

    /// Builds cluster metadata that redirects a client: it lists all brokers except this node. If
    /// no leader is known, the most recently heard broker is listed as the leader.
    fn others(&self, node: &NodeHandle) -> Cluster {
        let leader_id = node.view().borrow().leader.map(|id| id.0 as i32);
        let members = node.members().borrow();
        let heard = self.heard();

        let others = heard.iter().filter(|(id, _)| **id != node.identity().node);
        let mut others: Vec<_> = others.filter_map(|(_, peer)| Some((peer.answered, peer.broker.clone()?))).collect();
        others.sort_by_key(|(at, broker)| (Some(broker.id) == leader_id, *at));

        let brokers: Vec<_> = others.into_iter().map(|(_, broker)| broker).collect();
        let leader = brokers.last().cloned();
        Cluster { brokers, serving: leader.as_ref().map(|leader| leader.id), leader, voters: voters(&members) }
    }
}

pub(crate) fn voters(members: &Members) -> Vec<i32> {
    members.present().filter(|member| member.role != MemberRole::Learner).map(|member| member.id as i32).collect()
}

/// If this node knows no leader, waits briefly for one to be elected.
pub(crate) async fn await_leader(node: &NodeHandle) {
    if node.view().borrow().leader.is_none() {
        let _ = timeout(LEADER_WAIT, node.view().clone().wait_for(|view| view.leader.is_some())).await;
    }
}

/// Once a second, asks all nodes for their addresses and checks whether this node is fit to serve.
/// Once the addresses are known, the polling pauses while the Kafka port has no connections.
pub(crate) async fn keep_current(port: Arc<KafkaPort>) {
    let KafkaPort { node, brokers, .. } = &*port;
    let addresses = async {
        let mut leader = node.leader().clone();
        loop {
            let ids: Vec<u64> = node.members().borrow().present().map(|member| member.id).collect();
            brokers.heard().retain(|id, _| ids.contains(id));
            join_all(ids.into_iter().map(|id| ask(node, brokers, id))).await;
            brokers.asked.send_replace(Some(Instant::now()));
            let _ = timeout(CHECK_EVERY, leader.changed()).await;
            if brokers.is_complete() {
                brokers.in_use().await;
            }
        }
    };

    let fitness = async {
        loop {
            sleep(CHECK_EVERY).await;
            if Arc::strong_count(&brokers.connections) > 1 || brokers.is_unfit() {
                // A leader accepts appends even while its readers wait for the disk.
                let is_unfit = node.check_up_to_date().await.is_err() && !node.confirm_leadership().await;
                brokers.is_unfit.send_if_modified(|was| std::mem::replace(was, is_unfit) != is_unfit);
            }
        }
    };

    tokio::join!(addresses, fitness);
}

/// How long another node may take to report its address, which takes two round trips.
fn ask_timeout(node: &NodeHandle) -> Duration {
    ASK_TIMEOUT + 4 * node.longest_round_trip()
}

async fn ask(node: &NodeHandle, brokers: &Brokers, id: u64) {
    let answer = timeout(ask_timeout(node), node.ask_member(id, Request::NodeValues)).await;
    let Ok(Ok(Response::NodeValues(values))) = answer else {
        return brokers.heard().entry(id).or_default().on_silence(Instant::now());
    };

    let text = |field: &str| match values.status.iter().find(|(name, _)| name == field) {
        Some((_, NodeValue::Text(text))) => Some(text.clone()),
        _ => None,
    };
    let broker = text(KAFKA_ADDRESS).and_then(|address| {
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']).to_owned();
        Some(Broker { id: id as i32, host, port: port.parse().ok()?, rack: text(ZONE) })
    });
    brokers.heard().entry(id).or_default().on_answer(broker, Instant::now());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_in_which_a_node_was_not_asked_does_not_count_as_silence() {
        let mut heard = BrokerProbe::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        heard.on_answer(None, at(0));
        heard.on_silence(at(1));
        heard.on_pause(at(2));
        heard.on_silence(at(60));
        heard.on_silence(at(64));
        assert!(!heard.is_down(at(64)) && heard.is_down(at(65)));
        heard.on_answer(None, at(66));
        assert!(!heard.is_down(at(80)));
    }
}
