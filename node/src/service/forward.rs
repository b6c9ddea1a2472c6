//! Forwards appends to the leader, for callers that cannot follow a redirect.
//!
//! Each caller has one network stream to the leader, on which its appends are pipelined. The stream
//! ends when it is idle, when the leader changes, or when the connection breaks. Appends that were
//! sent but not answered then have an unknown outcome.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::server::{Ack, Caller, ErrorCode, Failure, ForwardedAppends, GroupSender, Rejection};
use graven_net::task;
use graven_protocol::record_meta::check_large_meta;
use graven_raft::NodeId;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::context::NodeContext;

/// The lowest cluster feature level at which every node accepts appends forwarded by another node.
const FORWARD_LEVEL: u32 = 5;
/// Maximum number of one caller's appends that wait to be forwarded to the leader. Their bytes are
/// bounded by the memory limit for HTTP request bodies.
const QUEUE_MAX: usize = 1024;
const BATCH_MAX: usize = 64;
/// A network stream that forwards appends to the leader is closed after this long without appends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The network streams on which this node forwards appends to the leader, one per caller name.
#[derive(Debug, Default)]
pub(crate) struct ForwardedCallers(Mutex<HashMap<Arc<str>, Stream>>);

#[derive(Debug)]
struct Stream {
    leader: NodeId,
    caller: Caller,
    appends: mpsc::Sender<Forwarded>,
}

#[derive(Debug)]
struct Forwarded {
    group: Group,
    reply: Waiter,
}

impl ForwardedCallers {
    /// Forwards an append to `leader` on behalf of `caller`, and waits for the answer.
    pub(super) fn append<'a>(
        &'a self,
        node: &'a Arc<NodeContext>,
        leader: NodeId,
        caller: &'a Caller,
        group: &'a Group,
    ) -> BoxFuture<'a, Result<Ack, Failure>> {
        Box::pin(async move {
            if node.members.borrow().feature_level < FORWARD_LEVEL {
                let message =
                    "the cluster is being upgraded, and followers cannot forward appends yet; send it to the leader";
                return Err(Failure::refused(ErrorCode::Unavailable, message));
            }
            if group.has_large_meta() {
                // An older leader would end the stream without an answer.
                check_large_meta(node.members.borrow().feature_level)?;
            }
            let (reply, answered) = oneshot::channel();
            let stream = self.stream(node, leader, caller);
            let lost = || Failure::refused(ErrorCode::Unavailable, "the connection to the leader is lost");
            stream.send(Forwarded { group: group.clone(), reply }).await.map_err(|_| lost())?;
            // A dropped sender means that the append was never sent, so it is reported as refused.
            // An append that was sent always gets an answer, at the latest from `Sent::drop`.
            answered.await.unwrap_or_else(|_| Err(lost()))
        })
    }

    fn stream(&self, node: &Arc<NodeContext>, leader: NodeId, caller: &Caller) -> mpsc::Sender<Forwarded> {
        let mut streams = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        streams.retain(|_, stream| !stream.appends.is_closed());
        match streams.get(&caller.name) {
            Some(stream) if stream.leader == leader && stream.caller == *caller => stream.appends.clone(),
            _ => {
                let (appends, queue) = mpsc::channel(QUEUE_MAX);
                task::spawn(serve(Arc::clone(node), leader, caller.clone(), queue));
                let stream = Stream { leader, caller: caller.clone(), appends: appends.clone() };
                streams.insert(Arc::clone(&caller.name), stream);
                appends
            }
        }
    }
}

async fn serve(node: Arc<NodeContext>, leader: NodeId, caller: Caller, mut queue: mpsc::Receiver<Forwarded>) {
    let Some(streams) = node.peer_streams.get() else { return };
    let ForwardedAppends { mut groups, mut answers } = match ForwardedAppends::open(streams, leader, &caller).await {
        Ok(opened) => opened,
        Err(cause) => {
            return tracing::debug!(leader = leader.0, "cannot open a stream for appends to the leader: {cause}");
        }
    };
    let sent = Sent::default();
    let mut leadership = node.leader.clone();
    let read = async {
        loop {
            let answered = answers.next().await;
            if answered.is_empty() || !answered.into_iter().all(|(number, result)| sent.answer(number, result)) {
                return;
            }
        }
    };
    tokio::select! {
        () = read => {}
        () = write(&mut groups, &mut queue, &sent) => {}
        // Stops forwarding when the leader changes. Unanswered appends then have an unknown
        // outcome.
        _ = leadership.wait_for(|_| node.view.borrow().leader.is_some_and(|other| other != leader)) => {}
    }
}

async fn write(groups: &mut GroupSender, queue: &mut mpsc::Receiver<Forwarded>, sent: &Sent) {
    let mut next = Vec::new();
    loop {
        match tokio::time::timeout(IDLE_TIMEOUT, queue.recv_many(&mut next, BATCH_MAX)).await {
            Ok(0) => return sent.answered().await,
            Ok(_) => {}
            Err(_) if sent.is_empty() => {
                // The stream is idle, so it accepts no more appends. Any that were queued just
                // before the close are still sent.
                queue.close();
                continue;
            }
            Err(_) => continue,
        }
        let batch: Vec<Group> = next.drain(..).map(|forwarded| sent.add(forwarded)).collect();
        if groups.send(&batch).await.is_err() {
            return;
        }
    }
}

type Waiter = oneshot::Sender<Result<Ack, Failure>>;

/// The appends that were forwarded to the leader and are not answered yet.
#[derive(Default)]
struct Sent {
    in_flight: Mutex<InFlight>,
    /// Notified when the last append in flight is answered.
    all_answered: Notify,
}

#[derive(Default)]
struct InFlight {
    /// Sequence number of the most recently forwarded append; the leader's answers refer to these
    /// numbers.
    last: u64,
    /// Callers that wait for an answer, by the numbers of their appends.
    waiters: HashMap<u64, Waiter>,
}

impl InFlight {
    fn fail_all(&mut self, failure: &Failure) {
        for (_, reply) in self.waiters.drain() {
            let _ = reply.send(Err(failure.clone()));
        }
    }
}

impl Sent {
    fn in_flight(&self) -> MutexGuard<'_, InFlight> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, Forwarded { group, reply }: Forwarded) -> Group {
        let mut in_flight = self.in_flight();
        in_flight.last += 1;
        let number = in_flight.last;
        in_flight.waiters.insert(number, reply);
        group
    }

    fn is_empty(&self) -> bool {
        self.in_flight().waiters.is_empty()
    }

    async fn answered(&self) {
        while !self.is_empty() {
            self.all_answered.notified().await;
        }
    }

    /// Delivers the leader's answer for append `number` to the waiting caller. Returns `false` if
    /// the stream to the leader must be abandoned.
    fn answer(&self, number: u64, result: Result<Ack, Rejection>) -> bool {
        let mut in_flight = self.in_flight();
        let result = result.map_err(failure);
        let Some(reply) = in_flight.waiters.remove(&number) else {
            // An answer that matches no pending append means that the leader rejects the whole
            // stream.
            in_flight.fail_all(&result.err().unwrap_or_else(lost));
            return false;
        };
        // Fails only if the caller has disconnected.
        let _ = reply.send(result);
        if in_flight.waiters.is_empty() {
            self.all_answered.notify_one();
        }
        true
    }
}

impl Drop for Sent {
    /// Reports an unknown outcome for all appends in flight.
    fn drop(&mut self) {
        self.in_flight().fail_all(&lost());
    }
}

fn lost() -> Failure {
    let message = "the connection to the leader was lost before it answered; the records may or may not be in the log";
    Failure::unknown(ErrorCode::Unavailable, message)
}

pub(super) fn failure(rejection: Rejection) -> Failure {
    match rejection {
        Rejection::Failed(failure) => failure,
        Rejection::Unsure => lost(),
        Rejection::NotLeader(_) | Rejection::Again => Failure::leader_changed(),
        other => Failure::unexpected(&other),
    }
}
