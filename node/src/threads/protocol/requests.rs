//! Submits appends and other requests to the replica, and sends the answers to their callers.

use graven_frame::Group;
use graven_net::server::Ack;
use graven_replica::append::sessions::Placed;
use graven_replica::features::transactions::Transacted;
use graven_replica::{Answer, Now, Rejection, RequestId};
use tokio::sync::oneshot;
use tracing::debug;

use super::Protocol;
use super::publish::leader_view;
use crate::requests::input::{PendingAppend, ReplicaRequest, ReplyTo};
use crate::requests::refused::append_answer;

/// A request that the replica has not answered yet.
pub(super) enum Pending {
    Append(PendingAppend),
    Other(oneshot::Sender<Result<Answer, Rejection>>),
}

impl Protocol {
    pub(super) fn append(&mut self, group: Group, pending: PendingAppend) {
        let client = pending.reply_to.client();
        let request = self.register(Pending::Append(pending));
        self.replica.append_of(client, request, group);
    }

    pub(super) fn append_all(&mut self, appends: Vec<(Group, PendingAppend)>) {
        for (group, pending) in appends {
            self.append(group, pending);
        }
    }

    pub(super) fn start_request(&mut self, now: Now, request: ReplicaRequest) {
        let ReplicaRequest { start, reply } = request;
        let request = self.register(Pending::Other(reply));
        start(&mut self.replica, now, request);
    }

    fn register(&mut self, pending: Pending) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        self.pending.insert(request.0, pending);
        request
    }

    pub(super) fn answer(&mut self, request: RequestId, answer: Result<Answer, Rejection>) {
        match self.pending.remove(&request.0) {
            Some(Pending::Other(reply)) => {
                if let Some(Transacted::Committed(effects)) = answer.as_ref().ok().and_then(Answer::as_typed) {
                    self.metrics.appends_acked.add(effects.appended.len() as u64);
                    let records = effects.appended.iter().map(|(_, offsets)| offsets.end - offsets.start).sum();
                    self.metrics.records_acked.add(records);
                }
                // The send fails if the client has disconnected, and the answer is then discarded.
                drop(reply.send(answer));
            }
            Some(Pending::Append(pending)) => self.answer_append(pending, answer),
            None => debug!(request = request.0, "an answer nobody waits for"),
        }
    }

    fn answer_append(&mut self, pending: PendingAppend, answer: Result<Answer, Rejection>) {
        let PendingAppend { reply_to, charge, arrived } = pending;
        let answer = match answer {
            Ok(Answer::Appended(placed)) => {
                self.answered += u64::from(placed.count);
                if let Some(arrived) = arrived {
                    self.replica.note_arrived(&placed, self.tick_of(arrived));
                    self.metrics.append_duration.record(arrived.elapsed());
                }
                self.metrics.appends_acked.add(1);
                self.metrics.records_acked.add(u64::from(placed.count));
                Ok(placed)
            }
            Ok(other) => {
                debug_assert!(false, "an append was answered {other:?}");
                Err(Rejection::SessionExpired)
            }
            Err(rejection) => Err(rejection),
        };

        match reply_to {
            ReplyTo::Local(reply) => reply(answer),
            ReplyTo::Client(reply) => {
                let answer =
                    answer.map(ack_of).map_err(|rejection| append_answer(rejection, || leader_view(&self.replica)));
                self.answered_streams.extend(reply.done_deferred(answer));
            }
            ReplyTo::Port(slot) => self.answered_units.push(slot.fill(answer.map(ack_of))),
        }
        drop(charge);
    }
}

fn ack_of(placed: Placed) -> Ack {
    Ack {
        first: placed.first,
        last: placed.first + u64::from(placed.count) - 1,
        records: u64::from(placed.count),
        term: placed.term,
        timestamp: placed.timestamp_ms,
    }
}
