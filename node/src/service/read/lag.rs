//! Ends subscriptions on a node that lacks records which other nodes have, so that their clients
//! switch to another node.
//!
//! One task serves all subscriptions. While there are subscriptions, the task requests a read index
//! once a second. If this node gets no read index or cannot catch up with it, the task asks the
//! other members for the ends of their logs:
//!
//! | other members | subscriptions |
//! |---|---|
//! | one has more records | end |
//! | none answers | end, because only the client can reach other nodes |
//! | answer, and have no more | continue, because no node has newer records |
//!
//! A client that reconnects during the same outage has found no better node. If another member has
//! more records, such a client may stay for [`RECONNECT_GRACE`]. If no member answers, it may stay
//! until the outage ends. This keeps clients from switching between nodes endlessly.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure, Feed, FeedItem, Request, Response, ask_node};
use graven_net::task;
use graven_net::tls::Role;
use graven_raft::NodeId;
use graven_replica::LogOffset;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::context::ReplicatedLog;
use crate::requests::ask::check_up_to_date;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for another member to report the end of its log.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a lagging node keeps serving a subscriber that reconnected after the node had
/// disconnected it. Such a client has found no better node.
const RECONNECT_GRACE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lag {
    /// This node is up to date, or no reachable member has more records.
    None,
    /// Another member has more records.
    Behind,
    /// No other member answers.
    Isolated,
}

#[derive(Debug, Clone, Copy)]
struct Checked {
    lag: Lag,
    at: Instant,
    /// The number of the current outage. It increases whenever this node begins to lag or loses
    /// contact with the other members.
    outage: u64,
}

/// Handle to the background task that detects when this node lags behind the cluster. Subscriptions
/// end when the task detects lag, so that their clients switch to another node.
#[derive(Debug)]
pub(crate) struct LagWatch(watch::Receiver<Checked>);

impl LagWatch {
    /// Starts the task that checks for lag. The task ends when this `LagWatch` and all guarded
    /// subscription feeds are dropped.
    pub(crate) fn start(log: &Arc<ReplicatedLog>) -> LagWatch {
        let (checked, results) = watch::channel(Checked { lag: Lag::None, at: Instant::now(), outage: 0 });
        task::spawn(run(Arc::clone(log), checked));
        LagWatch(results)
    }

    /// Wraps a subscription's `feed` so that the subscription ends when this node lags. `resumes`
    /// is true if the client is reconnecting.
    pub(crate) fn guard<F>(&self, feed: F, resumes: bool) -> GuardedFeed<F> {
        let results = self.0.clone();
        let Checked { lag, outage, .. } = *results.borrow();
        let came_back_in = (resumes && lag != Lag::None).then_some(outage);
        GuardedFeed { feed, results, client: Client { began: Instant::now(), came_back_in } }
    }
}

async fn run(log: Arc<ReplicatedLog>, checked: watch::Sender<Checked>) {
    loop {
        tokio::select! {
            () = checked.closed() => return,
            () = sleep(CHECK_EVERY) => {}
        }
        // Check for lag only while there are subscriptions. Each subscription holds one receiver of
        // this channel, and `LagWatch` holds one more.
        if checked.receiver_count() > 1 {
            let lag = lag(&log).await;
            checked.send_if_modified(|last| last.update(lag));
        }
    }
}

impl Checked {
    /// Stores the result of a lag check. Returns whether subscriptions must be woken, which is
    /// unnecessary while the node stays healthy.
    fn update(&mut self, lag: Lag) -> bool {
        let was_well = self.lag == Lag::None;
        self.outage += u64::from(was_well && lag != Lag::None);
        self.lag = lag;
        self.at = Instant::now();
        !was_well || lag != Lag::None
    }
}

async fn lag(log: &Arc<ReplicatedLog>) -> Lag {
    if check_up_to_date(log).await.is_ok() {
        return Lag::None;
    }

    let members = log.members.borrow().clone();
    let others = members.present().map(|member| member.id).filter(|id| *id != log.local.identity.node);
    let mut asked: JoinSet<Option<LogOffset>> = others.map(|id| next_offset_of(Arc::clone(log), NodeId(id))).collect();

    let is_alone = asked.is_empty();
    let mut has_answer = false;
    while let Some(answer) = asked.join_next().await {
        let Ok(Some(next_offset)) = answer else { continue };
        has_answer = true;
        if next_offset > LogOffset(log.view.borrow().next_offset) {
            return Lag::Behind;
        }
    }
    if has_answer || is_alone { Lag::None } else { Lag::Isolated }
}

/// The offset after another member's last committed record.
async fn next_offset_of(log: Arc<ReplicatedLog>, member: NodeId) -> Option<LogOffset> {
    let caller = Caller::new(log.local.config.name.as_str(), Role::Read);
    let request = Request::Bounds { linearizable: false };
    let limit = MEMBER_TIMEOUT + 4 * log.peer_status.longest_round_trip();
    let answer = timeout(limit, ask_node(log.peer_streams.get()?, member, &caller, &request)).await;
    match answer {
        Ok(Ok(Response::Bounds(bounds))) => Some(LogOffset(bounds.next_offset)),
        _ => None,
    }
}

/// Wraps a subscription's source of records, and ends the subscription if this node falls behind
/// the cluster. The client can then reconnect to a node that is up to date.
#[derive(Debug)]
pub(crate) struct GuardedFeed<F> {
    feed: F,
    results: watch::Receiver<Checked>,
    client: Client,
}

/// What is known about a subscriber, to decide when a lagging node disconnects it.
#[derive(Debug, Clone, Copy)]
struct Client {
    began: Instant,
    /// Set if the client reconnected while this node was lagging or isolated. The node numbers such
    /// periods, and this is that period's number (`Checked::outage`).
    came_back_in: Option<u64>,
}

impl Client {
    /// When to disconnect this client, given the latest lag check; `None` if it may stay.
    fn ends(&self, checked: &Checked) -> Option<Instant> {
        if checked.at < self.began {
            return None;
        }
        let came_back = self.came_back_in == Some(checked.outage);
        match checked.lag {
            Lag::Behind if came_back => Some(self.began + RECONNECT_GRACE),
            Lag::Isolated if came_back => None,
            Lag::Behind | Lag::Isolated => Some(self.began),
            Lag::None => None,
        }
    }
}

/// Resolves when the client must be disconnected because this node lags or is isolated.
async fn ended(client: Client, results: &mut watch::Receiver<Checked>) {
    loop {
        let checked = *results.borrow_and_update();
        let ends = async {
            match client.ends(&checked) {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = ends => return,
            changed = results.changed() => if changed.is_err() {
                // The lag check task has ended because the node is stopping. Wait forever here,
                // because the wrapped feed reports the shutdown to the subscriber.
                std::future::pending::<()>().await;
            },
        }
    }
}

impl<F: Feed> Feed for GuardedFeed<F> {
    fn is_gap(&self, from: u64) -> bool {
        self.feed.is_gap(from)
    }

    fn trimmed_stream(&self) -> Option<&str> {
        self.feed.trimmed_stream()
    }

    async fn next(&mut self, max_bytes: usize) -> FeedItem {
        tokio::select! {
            biased;
            () = ended(self.client, &mut self.results) => {
                let message = "this node lacks records that other nodes may have: it cannot reach them, or its disk \
                is full or slow";
                FeedItem::End(Failure::refused(ErrorCode::Unavailable, message))
            }
            item = self.feed.next(max_bytes) => item,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_sent_away_from_a_node_that_lags_and_do_not_go_round_in_circles() {
        let began = Instant::now();
        let mut checked = Checked { lag: Lag::None, at: began, outage: 0 };
        let (new, back) = (Client { began, came_back_in: None }, Client { began, came_back_in: Some(1) });
        assert!(!checked.update(Lag::None), "nobody is woken while all is well");
        assert_eq!(new.ends(&checked), None);
        for (lag, stays) in [(Lag::Behind, Some(began + RECONNECT_GRACE)), (Lag::Isolated, None)] {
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
