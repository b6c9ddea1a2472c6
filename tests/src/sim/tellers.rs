//! Tellers make transfers in the [bank](crate::bank) with Kafka's transactions: they stage the
//! bookings and an offset, and then commit, abort or give up. Each request is repeated until it has
//! a final answer.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_replica::features::groups::table::Committed;
use graven_replica::features::staged::{Action, Claim, ProducerEpoch, Refusal, StagedBatches};
use graven_replica::workers::copier::{Copier, CopyError};
use graven_replica::{Answer, Rejection, RequestId};

use crate::check::bank::{ACCOUNTS, Booking};
use crate::check::staged::TELLERS;
use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::workload::Request;

/// A transaction up to this size is copied in one entry: two bookings, but not four.
const WHOLE_BYTES: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct Teller {
    producer: Option<ProducerEpoch>,
    /// The next sequence number in each account.
    sequences: [u32; ACCOUNTS.len()],
    /// The current transfer, and its remaining steps, the next one last.
    transfer: u64,
    steps: Vec<Step>,
    /// Counts the steps, so that late answers are recognised.
    turn: u64,
}

#[derive(Debug, Clone)]
pub(crate) enum Step {
    Act(Action),
    Commit(ProducerEpoch),
    /// A further part of a decided transaction, which the leader copies by itself.
    Copy,
}

#[derive(Debug, Clone)]
pub(crate) struct TellerRequest {
    teller: usize,
    transfer: u64,
    turn: u64,
    step: Step,
    /// For a part of a copy: whether it is the last one.
    is_last: bool,
}

impl Cluster {
    /// Repeats a teller's request or begins its next transfer, and continues its copy.
    pub(crate) fn use_teller(&mut self, node: u64) -> Checked {
        let (teller, to) = (self.rng.below(TELLERS.len() as u64) as usize, self.leader().unwrap_or(node));
        self.audit_teller(node, teller)?;
        // The first teller is slow, so that its transactions meet trims and checkpoints.
        if teller == 0 && !self.rng.chance(150) {
            return Ok(());
        }
        if self.tellers[teller].steps.is_empty() {
            self.plan_transfer(to, teller);
        }
        self.send_step(to, teller);
        if self.replica(to).is_some_and(|replica| replica.copies().any(|copy| copy.id == TELLERS[teller])) {
            self.send_copy(to, teller);
        }
        Ok(())
    }

    fn plan_transfer(&mut self, node: u64, teller: usize) {
        let Some(ids) = self.accounts(node) else { return };
        let Some(producer) = self.tellers[teller].producer else { return self.plan_init(teller) };
        let (transfer, pairs) = (self.checkers.staged.next_transfer(), *self.rng.pick(&[1, 1, 2, 5]));
        let (mut steps, mut bookings) = (vec![Step::Act(Action::Begin(producer))], Vec::new());
        for _ in 0..pairs {
            let (from, amount) = (self.rng.below(3) as usize, 1 + self.rng.below(100).cast_signed());
            let groups = [(from, -amount), ((from + 1) % 3, amount)].map(|(account, amount)| {
                let (booking, sequence) = (Booking { transfer, amount }, &mut self.tellers[teller].sequences[account]);
                bookings.push(booking);
                *sequence += 1;
                batch_of(
                    (account, ids[account]),
                    Producer::of_kafka(producer.id, producer.epoch, *sequence - 1),
                    booking,
                )
            });
            // Readers may see a large transaction in parts, so each of its entries must add up.
            let together = if pairs == 1 { 1 } else { 2 };
            steps.extend(groups.chunks(together).map(|groups| Step::Act(Action::Stage(groups.to_vec()))));
        }
        let offsets = vec![(ids[0], Committed { offset: transfer.cast_signed(), ..Committed::default() })];
        steps.push(Step::Act(Action::Offsets { producer, group: TELLERS[teller].to_owned(), offsets }));
        let commits = self.rng.chance(750);
        steps.push(if commits { Step::Commit(producer) } else { Step::Act(Action::Abort(producer)) });
        steps.reverse();
        self.checkers.staged.begin(transfer, teller, bookings, commits);
        (self.tellers[teller].transfer, self.tellers[teller].steps) = (transfer, steps);
    }

    /// Makes a teller ask for a new epoch, as the same instance or as a new one.
    fn plan_init(&mut self, teller: usize) {
        let (timeout_ms, fresh_id) = (*self.rng.pick(&[100, 1000, 60_000, 60_000]), 1 + self.rng.below(1 << 40));
        let (is_same, teller) = (self.rng.chance(500), &mut self.tellers[teller]);
        let current = teller.producer.take().filter(|_| is_same);
        (teller.steps, teller.turn) =
            (vec![Step::Act(Action::Init { timeout_ms, current, fresh_id })], teller.turn + 1);
    }

    fn send_step(&mut self, node: u64, teller: usize) {
        let Teller { transfer, turn, ref steps, .. } = self.tellers[teller];
        if let Some(step) = steps.last().cloned() {
            self.ask(node, Request::Teller(TellerRequest { teller, transfer, turn, step, is_last: false }));
        }
    }

    fn send_copy(&mut self, node: u64, teller: usize) {
        let request = TellerRequest { teller, transfer: 0, turn: u64::MAX, step: Step::Copy, is_last: false };
        self.ask(node, Request::Teller(request));
    }

    pub(crate) fn on_teller_request(&mut self, node: u64, id: u64, mut request: TellerRequest) -> Checked {
        let name = TELLERS[request.teller];
        let claim = Claim { id: name.to_owned(), by: "".into(), is_restricted: false };
        // A node drops a late request that could reach the next transaction, by closing its
        // connection. Those of an earlier epoch arrive.
        let teller = &self.tellers[request.teller];
        let is_late = |producer| request.turn != teller.turn && teller.producer == Some(producer);
        let client = match &request.step {
            Step::Act(Action::Init { .. }) if request.turn != teller.turn => return Ok(()),
            Step::Act(Action::Abort(producer) | Action::Offsets { producer, .. }) | Step::Commit(producer)
                if is_late(*producer) =>
            {
                return Ok(());
            }
            Step::Act(action) => {
                let action = action.clone();
                return self.input(node, |replica, now| replica.stage(now, RequestId(id), claim, action));
            }
            Step::Commit(producer) => Some((claim, *producer)),
            Step::Copy => None,
        };
        let Some(process) = &self.node(node).process else { return Ok(()) };
        let from = process.replica.progress_of(name);
        let from = if client.is_some() { from.for_client() } else { from };
        if process.replica.view().readable_index < from.last.0 {
            return Ok(());
        }
        let Ok(part) = Copier::with_limits(WHOLE_BYTES, WHOLE_BYTES, 2).read(&process.reader, &from) else {
            return Ok(());
        };
        request.is_last = part.is_last();
        self.requests[id as usize] = Request::Teller(request);
        self.input(node, |replica, now| replica.copy(now, RequestId(id), client, part))
    }

    pub(crate) fn teller_answered(
        &mut self,
        node: u64,
        TellerRequest { teller, transfer, turn, step, is_last }: TellerRequest,
        answer: Result<Answer, Rejection>,
    ) -> Checked {
        let answer = answer.and_then(|answer| match answer.typed::<StagedBatches>() {
            Ok(staged) => staged.offsets.into_iter().try_for_each(|offset| offset.map(drop)).map(|()| answer),
            Err(_) => Ok(answer),
        });
        if answer.is_ok() && !is_last && matches!(step, Step::Commit(_) | Step::Copy) {
            self.send_copy(node, teller);
            return Ok(());
        }
        if turn != self.tellers[teller].turn || self.rng.chance(50) {
            return Ok(());
        }
        match (&step, &answer) {
            (Step::Act(Action::Init { .. }), Ok(answer)) => {
                self.checkers.staged.ended(transfer)?;
                (self.tellers[teller].producer, self.tellers[teller].sequences) = (answer.typed().ok(), [0; 3]);
            }
            (Step::Commit(_), Ok(_)) => {
                self.checkers.staged.acknowledged(transfer)?;
                self.stats.staged_transfers += 1;
            }
            (_, Ok(_)) => {}
            (_, Err(Rejection::Transaction(Refusal::Fenced))) => {
                self.plan_init(teller);
                return Ok(());
            }
            (
                _,
                Err(
                    Rejection::Failed(_)
                    | Rejection::Batch(_)
                    | Rejection::Transaction(Refusal::WrongState | Refusal::UnknownProducer),
                ),
            ) => {
                return violated("answers", format!("{step:?} of transfer {transfer} is answered with {answer:?}"));
            }
            _ => return Ok(()),
        }
        self.tellers[teller].steps.pop();
        self.tellers[teller].turn += 1;
        if self.rng.chance(20) {
            // The teller is replaced, and its next request comes from a zombie.
            self.send_step(node, teller);
            self.plan_init(teller);
        }
        if teller > 0 || self.tellers[teller].steps.len() > 1 {
            self.send_step(node, teller);
        }
        Ok(())
    }

    /// Checks the teller's offset on `node`, and that the leader has the teller's staged entries.
    fn audit_teller(&self, node: u64, teller: usize) -> Checked {
        if let Some(replica) = self.replica(node).filter(|replica| !replica.view().diverged) {
            let group = replica.stream_cursors().groups().get(TELLERS[teller]);
            let offset = group.and_then(|group| group.offsets.values().next()).map(|it| it.offset.cast_unsigned());
            self.checkers.staged.shows(node, replica.view().readable_index, teller, offset)?;
        }
        let leader = self.leader().and_then(|leader| self.node(leader).process.as_ref());
        let Some(process) = leader else { return Ok(()) };
        match Copier::default().read(&process.reader, &process.replica.progress_of(TELLERS[teller])) {
            Err(cause @ CopyError::Lost(_)) => violated("P1", format!("at the leader, {cause}")),
            _ => Ok(()),
        }
    }
}

fn batch_of((account, id): (usize, u64), producer: Producer, booking: Booking) -> Group {
    let head = StreamHead { name: ACCOUNTS[account].to_owned(), producer: Some(producer), ..StreamHead::default() };
    let mut builder = GroupBuilder::new();
    // So few bytes are within every bound.
    let _ = builder.push(&head.encode(), booking.encode().as_bytes());
    builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..GroupHeaderSpec::default() })
}
