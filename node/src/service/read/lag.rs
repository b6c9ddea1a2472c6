//! Ends live reads on a node that lacks records which other nodes have, so that their clients
//! switch to another node.
//!
//! While there are live readers, a task requests a read index once a second. If this node gets no
//! read index or cannot catch up with it, the task asks the other members for their status:
//!
//! | other members | live reads |
//! |---|---|
//! | one has more records | end |
//! | too few for a majority answer | end, because only the client can reach other nodes |
//! | a majority answers, and has no more | continue, because no node has newer records |
//!
//! That takes seconds. A second task therefore watches this node's own disk: see [`hangs_alone`].
//!
//! A client that reconnects during an outage may have found no better node, so it may stay for
//! [`RECONNECT_GRACE`]. This keeps clients from switching between nodes in a busy loop. The stay is
//! always limited, because the client may not have tried the other nodes, or may reach them again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _, future};
use graven_net::server::{ErrorCode, Failure, Request, Response};
use graven_net::task;
use graven_protocol::NodeStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::context::ReplicatedLog;
use crate::context::readers::{Lag, LagCheck};
use crate::requests::ask::check_up_to_date;
use crate::service::stalled_ms;
use crate::service::status::cluster::ask_other_member;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const CHECK_DISK_EVERY: Duration = Duration::from_millis(200);
/// A disk counts as stalled once a write has waited this long.
const STALLED_MS: u64 = 500;
/// How long a node keeps serving a subscriber that reconnected while the node was lagging or
/// isolated.
const RECONNECT_GRACE: Duration = Duration::from_secs(15);

/// Starts the tasks that check for lag. They end with the node.
pub(crate) fn start(log: &Arc<ReplicatedLog>) {
    task::spawn(check_read_index(Arc::downgrade(log)));
    task::spawn(check_disk(Arc::downgrade(log)));
}

async fn check_read_index(log: Weak<ReplicatedLog>) {
    loop {
        sleep(CHECK_EVERY).await;
        let Some(log) = log.upgrade() else { return };
        // An outage must also be seen to end after it has sent all readers away.
        if log.readers.lag.receiver_count() > 0 || log.readers.lag.borrow().lag != Lag::None {
            let Some(lag) = lag(&log).await else { continue };
            log.readers.lag.send_if_modified(|last| last.update(lag));
        }
    }
}

async fn check_disk(log: Weak<ReplicatedLog>) {
    loop {
        sleep(CHECK_DISK_EVERY).await;
        let Some(log) = log.upgrade() else { return };
        if log.readers.lag.receiver_count() > 0 && hangs_alone(&log).await {
            log.readers.lag.send_if_modified(|last| last.update(Lag::Behind));
        }
    }
}

/// `None` if a stalled disk keeps this node from catching up, although it lacks no record. It may
/// lack keys, so the result of [`hangs_alone`] stands.
async fn lag(log: &ReplicatedLog) -> Option<Lag> {
    if check_up_to_date(log).await.is_ok() {
        return Some(Lag::None);
    }

    let mut reached = vec![log.local.identity.node];
    let mut others = ask_others(log);
    while let Some(other) = others.next().await {
        if other.next_offset > Some(log.view.borrow().next_offset) {
            return Some(Lag::Behind);
        }
        reached.extend(other.id);
    }

    let voters = voters(log);
    reached.retain(|id| voters.contains(id));
    if 2 * reached.len() > voters.len() { (!is_stalled(log)).then_some(Lag::None) } else { Some(Lag::Isolated) }
}

fn voters(log: &ReplicatedLog) -> Vec<u64> {
    log.members.borrow().present().filter(|member| member.votes()).map(|member| member.id).collect()
}

fn is_stalled(log: &ReplicatedLog) -> bool {
    stalled_ms(&log.view.borrow(), log.local.started.elapsed()) >= STALLED_MS
}

/// Whether this node's disk is stalled, while a majority is ahead of it and stays so. Members with
/// stalled disks do not count, so that readers do not bounce between slow disks.
async fn hangs_alone(log: &ReplicatedLog) -> bool {
    let view = *log.view.borrow();
    let majority = voters(log).len() / 2 + 1;
    let is_ahead = |other: &NodeStatus| {
        let has_more = other.commit_index.min(other.durable_index) > Some(view.readable_index);
        future::ready(has_more && other.disk_stalled_ms < Some(STALLED_MS))
    };
    let is_outrun = || async { ask_others(log).filter(is_ahead).take(majority).count().await == majority };

    if !is_stalled(log) || !is_outrun().await {
        return false;
    }
    sleep(Duration::from_millis(STALLED_MS)).await;
    is_outrun().await && log.view.borrow().readable_index == view.readable_index
}

/// The status of each other member that answers in time.
fn ask_others(log: &ReplicatedLog) -> impl Stream<Item = NodeStatus> + Unpin {
    let members = log.members.borrow();
    let others = members.present().filter(|member| member.id != log.local.identity.node);
    let asked: FuturesUnordered<_> =
        others.map(|member| ask_other_member(log, member.id, Request::NodeStatus)).collect();
    asked.filter_map(|answer| match answer {
        Ok(Response::NodeStatus(report)) => future::ready(Some(report.status)),
        _ => future::ready(None),
    })
}

/// Tells one reader when it must move to another node.
#[derive(Debug)]
pub(crate) struct LagWatch {
    results: watch::Receiver<LagCheck>,
    client: Client,
}

impl LagWatch {
    /// `resumes` is true if the client is reconnecting.
    pub(crate) fn new(log: &ReplicatedLog, resumes: bool) -> LagWatch {
        let results = log.readers.lag.subscribe();
        let LagCheck { lag, outage, .. } = *results.borrow();
        let came_back_in = (resumes && lag != Lag::None).then_some(outage);
        LagWatch { results, client: Client { began: Instant::now(), came_back_in } }
    }

    /// Fails if the reader must move now.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.must_move(&self.results.borrow()) { Err(lagging()) } else { Ok(()) }
    }

    /// Resolves at the first check after which the reader must move.
    pub(crate) async fn failure(&self) -> Failure {
        // The channel closes only with the node.
        let _ = self.results.clone().wait_for(|checked| self.must_move(checked)).await;
        lagging()
    }

    fn must_move(&self, checked: &LagCheck) -> bool {
        self.client.ends(checked).is_some_and(|at| at <= Instant::now())
    }
}

fn lagging() -> Failure {
    let message =
        "this node lacks records that other nodes may have: it cannot reach them, or its disk is full or slow";
    Failure::refused(ErrorCode::Unavailable, message)
}

/// What is known about a subscriber, to decide when a lagging node disconnects it.
#[derive(Debug, Clone, Copy)]
struct Client {
    began: Instant,
    /// Set if the client reconnected while this node was lagging or isolated. The node numbers such
    /// periods, and this is that period's number (`LagCheck::outage`).
    came_back_in: Option<u64>,
}

impl Client {
    /// When to disconnect this client, given the latest lag check; `None` if it may stay.
    fn ends(&self, checked: &LagCheck) -> Option<Instant> {
        if checked.at < self.began {
            return None;
        }
        let came_back = self.came_back_in == Some(checked.outage);
        match checked.lag {
            Lag::Behind | Lag::Isolated if came_back => Some(self.began + RECONNECT_GRACE),
            Lag::Behind | Lag::Isolated => Some(self.began),
            Lag::None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_sent_away_from_a_node_that_lags_and_do_not_go_round_in_circles() {
        let began = Instant::now();
        let mut checked = LagCheck { lag: Lag::None, at: began, outage: 0 };
        let (new, back) = (Client { began, came_back_in: None }, Client { began, came_back_in: Some(1) });
        assert!(!checked.update(Lag::None), "nobody is woken while all is well");
        assert_eq!(new.ends(&checked), None);
        let stays = Some(began + RECONNECT_GRACE);
        for lag in [Lag::Behind, Lag::Isolated] {
            assert!(checked.update(lag));
            assert_eq!((new.ends(&checked), back.ends(&checked)), (Some(began), stays), "{lag:?}");
        }
        assert_eq!(checked.outage, 1);
        assert!(checked.update(Lag::None) && checked.update(Lag::Isolated), "it is well, and then cut off again");
        assert_eq!((checked.outage, back.ends(&checked)), (2, Some(began)));
        let later = Client { began: Instant::now() + CHECK_EVERY, came_back_in: None };
        assert_eq!(later.ends(&checked), None, "the result is older than the subscription");
    }
}
