//! Forwards appends to the leader, for callers that cannot follow a redirect.
//!
//! Each caller has one network stream to the leader, on which its appends are pipelined. The stream
//! ends when it is idle, when the leader changes, or when the connection breaks. Appends that were
//! sent but not answered then have an unknown outcome. When a certificate renewal replaces the
//! connection, the stream moves to the new connection after its appends are answered.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::lock::lock;
use graven_net::server::{Ack, Caller, ForwardedAppends, GroupSender, Rejection};
use graven_net::task;
use graven_protocol::reason::Numbering;
use graven_raft::NodeId;
use tokio::sync::{Notify, mpsc};

use crate::context::NodeContext;
use crate::requests::append_unit::UnitReply;
use crate::requests::write_error::WriteError;

/// Maximum number of batches of appends per caller that wait to be forwarded to the leader. The
/// memory limit of the HTTP or Kafka port bounds their total size.
const QUEUE_MAX: usize = 1024;
const BATCH_MAX: usize = 64;
/// A network stream that forwards appends to the leader is closed after this long without appends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The network streams on which this node forwards appends to the leader, one per caller name.
#[derive(Debug, Default)]
pub(crate) struct AppendForwarder(Mutex<HashMap<Arc<str>, Stream>>);

#[derive(Debug)]
struct Stream {
    leader: NodeId,
    caller: Caller,
    queue: Arc<Queue>,
}

#[derive(Debug)]
struct Queue {
    units: mpsc::Sender<Forwarded>,
    /// This lock is held while a batch of appends waits for room in the channel, so that later
    /// appends cannot overtake the waiting ones.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Forwarded {
    groups: Vec<Group>,
    numbering: Numbering,
    reply: UnitReply,
}

impl AppendForwarder {
    /// Forwards an append to `leader` on behalf of `caller`, and waits for the answer.
    pub(crate) fn append<'a>(
        &'a self,
        node: &'a Arc<NodeContext>,
        leader: NodeId,
        caller: &'a Caller,
        group: &'a Group,
        numbering: Numbering,
    ) -> BoxFuture<'a, Result<Ack, WriteError>> {
        Box::pin(async move {
            let (reply, appending) = UnitReply::new(1, None);
            self.queue(node, leader, caller, vec![group.clone()], numbering, reply).await;
            appending.await.pop().unwrap_or_else(|| Err(WriteError::lost()))
        })
    }

    /// Queues a batch of appends for forwarding to `leader`. Concurrent calls are queued in the
    /// order in which their futures are first polled.
    pub(crate) fn queue(
        &self,
        node: &Arc<NodeContext>,
        leader: NodeId,
        caller: &Caller,
        groups: Vec<Group>,
        numbering: Numbering,
        reply: UnitReply,
    ) -> BoxFuture<'static, ()> {
        let queue = self.stream(node, leader, caller);
        Box::pin(async move {
            let _turn = queue.turn.lock().await;
            // If the appends are never sent to the leader, dropping `reply` reports them as
            // refused. Appends that were sent always get an answer, at the latest from
            // `Sent::drop`.
            let _ = queue.units.send(Forwarded { groups, numbering, reply }).await;
        })
    }

    fn stream(&self, node: &Arc<NodeContext>, leader: NodeId, caller: &Caller) -> Arc<Queue> {
        let mut streams = lock(&self.0);
        streams.retain(|_, stream| !stream.queue.units.is_closed());
        match streams.get(&caller.name) {
            Some(stream) if stream.leader == leader && stream.caller == *caller => Arc::clone(&stream.queue),
            _ => {
                let (units, queued) = mpsc::channel(QUEUE_MAX);
                task::spawn(serve(Arc::clone(node), leader, caller.clone(), queued));
                let queue = Arc::new(Queue { units, turn: tokio::sync::Mutex::default() });
                let stream = Stream { leader, caller: caller.clone(), queue: Arc::clone(&queue) };
                streams.insert(Arc::clone(&caller.name), stream);
                queue
            }
        }
    }
}

async fn serve(node: Arc<NodeContext>, leader: NodeId, caller: Caller, mut queue: mpsc::Receiver<Forwarded>) {
    while serve_stream(&node, leader, &caller, &mut queue).await.is_continue() {}
}

/// Forwards appends on one network stream. Returns whether to continue on a new network stream.
async fn serve_stream(
    node: &NodeContext,
    leader: NodeId,
    caller: &Caller,
    queue: &mut mpsc::Receiver<Forwarded>,
) -> ControlFlow<()> {
    let Some(streams) = node.log.peer_streams.get() else { return ControlFlow::Break(()) };
    let renewed = streams.renewed(leader);
    let ForwardedAppends { mut groups, mut answers } = match ForwardedAppends::open(streams, leader, caller).await {
        Ok(opened) => opened,
        Err(cause) => {
            tracing::debug!(leader = leader.0, "cannot open a stream for appends to the leader: {cause}");
            return ControlFlow::Break(());
        }
    };

    let sent = Sent::default();
    let mut leadership = node.log.leader.clone();
    let read = async {
        loop {
            let answered = answers.next().await;
            if answered.is_empty() {
                return;
            }
            for (number, result) in answered {
                if !sent.answer(number, result) {
                    return;
                }
            }
        }
    };

    tokio::select! {
        () = read => {}
        next = write(&mut groups, queue, &sent, renewed) => return next,
        // Stops forwarding when the leader changes. Unanswered appends then have an unknown
        // outcome.
        _ = leadership.wait_for(|_| node.log.view.borrow().leader.is_some_and(|other| other != leader)) => {}
    }
    ControlFlow::Break(())
}

async fn write(
    groups: &mut GroupSender,
    queue: &mut mpsc::Receiver<Forwarded>,
    sent: &Sent,
    renewed: impl Future<Output = ()>,
) -> ControlFlow<()> {
    let mut next = Vec::new();
    tokio::pin!(renewed);
    loop {
        let received = tokio::select! {
            biased;
            () = &mut renewed => {
                sent.answered().await;
                return ControlFlow::Continue(());
            }
            received = tokio::time::timeout(IDLE_TIMEOUT, queue.recv_many(&mut next, BATCH_MAX)) => received,
        };
        match received {
            Ok(0) => {
                sent.answered().await;
                return ControlFlow::Break(());
            }
            Ok(_) => {}
            Err(_) if sent.is_empty() => {
                // The network stream to the leader is idle, so close its queue. Appends that were
                // queued just before the close are still sent.
                queue.close();
                continue;
            }
            Err(_) => continue,
        }

        let batch: Vec<Group> = next.drain(..).flat_map(|forwarded| sent.add(forwarded)).collect();
        if groups.send(&batch).await.is_err() {
            return ControlFlow::Break(());
        }
    }
}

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
    /// The batches of forwarded appends that wait for an answer, by the sequence number of each
    /// batch's first append.
    waiters: BTreeMap<u64, Waiter>,
}

struct Waiter {
    results: Vec<Option<Result<Ack, WriteError>>>,
    unanswered: usize,
    numbering: Numbering,
    reply: UnitReply,
}

impl Waiter {
    /// Sends the append results to the waiting caller. Appends that the leader has not answered
    /// fail with the error from `otherwise`.
    fn finish(self, otherwise: &dyn Fn() -> WriteError) {
        self.reply.send(self.results.into_iter().map(|result| result.unwrap_or_else(|| Err(otherwise()))).collect());
    }
}

impl InFlight {
    fn fail_all(&mut self, error: &WriteError) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            waiter.finish(&|| error.clone());
        }
    }

    /// Finds the batch of forwarded appends that contains the unanswered append `number`. Returns
    /// the sequence number of the batch's first append, and the batch's waiter.
    fn unit_of(&mut self, number: u64) -> Option<(u64, &mut Waiter)> {
        let (first, waiter) = self.waiters.range_mut(..=number).next_back()?;
        waiter.results.get(usize::try_from(number - first).ok()?)?.is_none().then_some((*first, waiter))
    }
}

impl Sent {
    fn in_flight(&self) -> MutexGuard<'_, InFlight> {
        lock(&self.in_flight)
    }

    fn add(&self, Forwarded { groups, numbering, reply }: Forwarded) -> Vec<Group> {
        if groups.is_empty() {
            return groups;
        }
        let mut in_flight = self.in_flight();
        let first = in_flight.last + 1;
        in_flight.last += groups.len() as u64;
        let waiter = Waiter { results: vec![None; groups.len()], unanswered: groups.len(), numbering, reply };
        in_flight.waiters.insert(first, waiter);
        groups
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
    /// the network stream to the leader must be abandoned.
    fn answer(&self, number: u64, result: Result<Ack, Rejection>) -> bool {
        let mut in_flight = self.in_flight();
        let Some((first, waiter)) = in_flight.unit_of(number) else {
            // An answer that matches no pending append means that the leader rejects the whole
            // network stream.
            in_flight.fail_all(
                &result
                    .err()
                    .map_or_else(WriteError::lost, |rejection| WriteError::of_answer(rejection, Numbering::None)),
            );
            return false;
        };

        let result = result.map_err(|rejection| WriteError::of_answer(rejection, waiter.numbering));
        waiter.results[(number - first) as usize] = Some(result);
        waiter.unanswered -= 1;
        if waiter.unanswered == 0
            && let Some(waiter) = in_flight.waiters.remove(&first)
        {
            waiter.finish(&WriteError::lost);
        }
        if in_flight.waiters.is_empty() {
            self.all_answered.notify_one();
        }
        true
    }
}

impl Drop for Sent {
    /// Reports an unknown outcome for all appends in flight.
    fn drop(&mut self) {
        self.in_flight().fail_all(&WriteError::lost());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use graven_frame::{GroupBuilder, GroupHeaderSpec};
    use graven_net::server::Outcome;

    use super::*;

    #[test]
    fn each_append_of_a_unit_keeps_its_answer_when_the_stream_is_lost() {
        let (sent, mut builder) = (Sent::default(), GroupBuilder::new());
        builder.push(b"", b"").expect("small");
        let group = builder.finish(GroupHeaderSpec::default());
        let [mut whole, cut] = [2, 3].map(|count| {
            let (reply, appending) = UnitReply::new(count, None);
            sent.add(Forwarded { groups: vec![group.clone(); count], numbering: Numbering::None, reply });
            appending
        });
        let ack = |first| Ack { first, last: first, records: 1, term: 1, timestamp: 1 };
        let outcome = |result: Result<Ack, WriteError>| match result {
            Ok(ack) => Ok(ack.first),
            Err(error) => Err(error.failure.outcome),
        };
        let outcomes = |results: Vec<_>| Vec::from_iter(results.into_iter().map(outcome));

        assert!(sent.answer(5, Err(Rejection::Again)) && sent.answer(2, Ok(ack(20))));
        assert!((&mut whole).now_or_never().is_none());
        assert!(sent.answer(1, Ok(ack(10))) && sent.answer(3, Ok(ack(30))));
        assert_eq!(whole.now_or_never().map(outcomes), Some(vec![Ok(10), Ok(20)]));
        drop(sent);
        assert_eq!(cut.now_or_never().map(outcomes), Some(vec![Ok(30), Err(Outcome::Unknown), Err(Outcome::Refused)]));
    }
}
