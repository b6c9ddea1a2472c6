//! Collects the inputs for one iteration ("turn") of the protocol thread's loop.

use std::time::Instant;

use tokio::sync::mpsc::Receiver;

/// Maximum number of inputs taken from each queue in one iteration of the protocol loop, so that
/// timers are checked between bursts.
pub(super) const TURN_INPUTS: usize = 1024;

/// The events that one iteration of the protocol loop has to handle, besides messages from peers
/// and clients.
pub(super) struct Turn<R> {
    /// The log thread's oldest unread report.
    pub(super) report: Option<R>,
    /// Whether the replica's next timer has expired.
    pub(super) is_due: bool,
}

/// Waits for an input or the deadline, then takes the available messages from every queue. `None`
/// means that a queue is closed because the node is stopping. Does not wait if `events` or `inputs`
/// still hold messages from the previous loop iteration.
///
/// Even a queue that is never empty cannot starve the other queues or delay the deadline. An
/// overloaded leader therefore still sends heartbeats.
pub(super) async fn next<R, P, I>(
    reports: &mut Receiver<R>,
    peers: &mut Receiver<P>,
    events: &mut Vec<P>,
    clients: &mut Receiver<I>,
    inputs: &mut Vec<I>,
    deadline: Instant,
) -> Option<Turn<R>> {
    let mut report = None;
    if events.is_empty() && inputs.is_empty() {
        tokio::select! {
            biased;
            next = reports.recv() => report = Some(next?),
            count = peers.recv_many(events, TURN_INPUTS) => if count == 0 { return None },
            count = clients.recv_many(inputs, TURN_INPUTS) => if count == 0 { return None },
            () = tokio::time::sleep_until(deadline.into()) => {}
        }
    } else {
        // Yield, so that the peer connections can send the previous iteration's messages. Their
        // tasks run on this thread too.
        tokio::task::yield_now().await;
        report = reports.try_recv().ok();
    }
    take_ready(peers, events);
    take_ready(clients, inputs);
    Some(Turn { report, is_due: Instant::now() >= deadline })
}

fn take_ready<T>(queue: &mut Receiver<T>, into: &mut Vec<T>) {
    while into.len() < TURN_INPUTS
        && let Ok(next) = queue.try_recv()
    {
        into.push(next);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn queues_that_are_never_empty_keep_neither_each_other_nor_the_deadline_waiting() {
        let (report, mut reports) = mpsc::channel(4);
        let (event, mut peers) = mpsc::channel(2 * TURN_INPUTS);
        let (input, mut clients) = mpsc::channel(2 * TURN_INPUTS);
        (0..4).for_each(|_| report.try_send(()).expect("room"));
        for _ in 0..2 * TURN_INPUTS {
            event.try_send(()).expect("room");
            input.try_send(()).expect("room");
        }
        let past = Instant::now();
        let (mut events, mut inputs) = (Vec::new(), Vec::new());
        let turn = next(&mut reports, &mut peers, &mut events, &mut clients, &mut inputs, past).await;
        let turn = turn.expect("all are open");
        assert!(turn.is_due, "the deadline has passed");
        assert!(turn.report.is_some());
        assert_eq!((events.len(), inputs.len()), (TURN_INPUTS, TURN_INPUTS));

        let far = Instant::now() + Duration::from_secs(3600);
        let turn = next(&mut reports, &mut peers, &mut events, &mut clients, &mut inputs, far).await;
        assert!(!turn.expect("all are open").is_due);
    }

    #[tokio::test]
    async fn a_closed_queue_ends_the_thread() {
        let (report, mut reports) = mpsc::channel::<()>(1);
        let (_event, mut peers) = mpsc::channel::<()>(1);
        let (_input, mut clients) = mpsc::channel::<()>(1);
        drop(report);
        let far = Instant::now() + Duration::from_secs(3600);
        let turn = next(&mut reports, &mut peers, &mut Vec::new(), &mut clients, &mut Vec::new(), far).await;
        assert!(turn.is_none());
    }
}
