//! A bank whose transfers are transactions. Each account is a stream of bookings, and a key with
//! its balance. A transfer may also move a cursor, or acknowledge the records of a worker. Clients
//! build transfers from stale reads, and repeat them.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::streams::{STREAM_BIT, StreamHead};
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::keys::commands::KeyRequest;
use graven_replica::features::keys::table::KeyChange;
use graven_replica::features::streams::table::{NewStream, StreamCommand};
use graven_replica::features::transactions::entry::Attempt;
use graven_replica::features::transactions::{Step, Transacted, Transaction};
use graven_replica::{Answer, Rejection, Replica, RequestId, StreamOffset};

use crate::check::bank::{ACCOUNTS, Booking, number_in};
use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::streams::StreamRequest;
use crate::workload::Request;

/// The cursor that transfers move through the first account.
const CURSOR: &str = "auditor";

impl Cluster {
    /// Sends a few transfers, uses a work queue or a teller, or adds up the accounts.
    pub(crate) fn use_bank(&mut self, node: u64) -> Checked {
        match self.rng.below(14) {
            10.. => self.use_teller(node),
            0..2 => self.audit_bank(node),
            2..5 => self.use_some_queue(node),
            _ => {
                (0..=self.rng.below(3)).for_each(|_| self.send_transfer(node));
                Ok(())
            }
        }
    }

    /// Sends a new transfer, based on what `node` or the leader shows, or repeats a recent one.
    fn send_transfer(&mut self, node: u64) {
        let to = if self.rng.chance(900) { self.leader().unwrap_or(node) } else { node };
        let (seen_on, dice) = (if self.rng.chance(700) { to } else { node }, self.rng.below(1 << 20));
        let repeated = if self.rng.chance(300) { self.checkers.bank.repeat(dice) } else { None };
        if let Some(id) = repeated.or_else(|| self.new_transfer(seen_on, dice)) {
            self.ask(to, Request::Bank(id));
        }
    }

    /// The stream ids of the accounts on `node`. Asks for one that is missing.
    pub(crate) fn accounts(&mut self, node: u64) -> Option<[u64; ACCOUNTS.len()]> {
        let streams = self.replica(node)?.streams();
        let ids = ACCOUNTS.map(|name| streams.named(name).map_or(0, |stream| stream.info.id));
        let Some(missing) = ids.iter().position(|id| *id == 0) else { return Some(ids) };
        let create = StreamCommand::Create(NewStream { name: ACCOUNTS[missing].to_owned(), ..NewStream::default() });
        self.ask(self.leader().unwrap_or(node), Request::Stream(StreamRequest::Change(create)));
        None
    }

    fn new_transfer(&mut self, node: u64, dice: u64) -> Option<u64> {
        let (ids, transfer) = (self.accounts(node)?, self.next_request + 1);
        let (from, amount) = (self.rng.below(3) as usize, 1 + self.rng.below(100).cast_signed());
        let legs = [(from, -amount), ((from + 1 + self.rng.below(2) as usize) % 3, amount)];
        let booking = |(account, amount)| Step::Append(group_of(account, ids[account], Booking { transfer, amount }));
        let mut steps = legs.map(booking).to_vec();
        let [expects, has_keys, advances, acks, meets_other] = [300, 500, 200, 400, 150].map(|it| self.rng.chance(it));
        let replica = self.replica(node)?;
        let end_of = |id| replica.streams().get(id).map_or(StreamOffset::ZERO, |stream| stream.next_offset());
        steps.extend(expects.then(|| Step::Stream { id: ids[from], next_offset: Some(end_of(ids[from])) }));
        if has_keys {
            steps.extend(legs.map(|(account, amount)| change_of(replica, ACCOUNTS[account], amount)));
        }
        if advances {
            let cursor = (ids[0], CURSOR.to_owned());
            let expected =
                Some(replica.stream_cursors().get(&cursor).map_or(StreamOffset::ZERO, |queue| queue.offset()));
            steps.push(Step::Advance { cursor, offset: end_of(ids[0]), expected, by_admin: false });
        }
        // The last append goes to a stream that may be closed or dropped by then.
        if let Some(other) = replica.streams().named(crate::streams::NAMES[dice as usize % 4]).filter(|_| meets_other) {
            steps.push(Step::Append(record_for(&other.info.name, other.info.id, b"notice")));
        }
        if acks {
            steps.extend(self.some_ack(node, dice));
        }
        self.checkers.bank.begin(transfer, steps);
        Some(transfer)
    }

    pub(crate) fn on_transfer(&mut self, node: u64, request: u64, transfer: u64) -> Checked {
        let steps = (1..).zip(self.checkers.bank.steps(transfer).iter().cloned()).collect();
        let attempt = Attempt { session: KEY_BIT | 1 << 60 | transfer, sequence: 1 };
        self.input(node, |replica, now| {
            replica.transact(9, RequestId(request), "".into(), Transaction::new(steps, Some(attempt)));
            replica.flush(now);
        })
    }

    pub(crate) fn transfer_answered(&mut self, node: u64, transfer: u64, answer: Result<Answer, Rejection>) -> Checked {
        let transacted = match answer.map(|answer| answer.typed::<Transacted>()) {
            Ok(Ok(transacted)) => transacted,
            Ok(Err(failure)) => return violated("answers", format!("transfer {transfer}: {failure}")),
            Err(Rejection::Line(..)) => return self.checkers.bank.refused(transfer),
            Err(_) => return Ok(()),
        };
        let frame = self.checkers.bank.answered(transfer, &transacted, self.checkers.log())?;
        self.stats.bank_transfers += 1;
        let mut offset = frame.header().base_offset;
        for group in frame.groups().flatten() {
            self.checkers.acknowledged(node, frame.header().index, offset, &group)?;
            offset += u64::from(group.header().count);
        }
        Ok(())
    }

    /// Reads all accounts on `node`. Bookings and balances must each add up to zero.
    fn audit_bank(&mut self, node: u64) -> Checked {
        let Some(replica) = self.replica(node).filter(|replica| !replica.view().diverged) else { return Ok(()) };
        let mut ends = Vec::new();
        for stream in ACCOUNTS.iter().filter_map(|name| replica.streams().named(name)) {
            self.read_stream(node, stream, stream.info.next_offset.saturating_sub(8))?;
            ends.push((stream.info.id, stream.info.next_offset));
        }
        let balances = ACCOUNTS.iter().filter_map(|name| number_in(&replica.keys().get(name)?.value)).sum();
        self.checkers.bank.adds_up(node, &self.checkers.streams, &ends, balances)
    }
}

/// The append of a booking to an account, whose stream has this id.
pub(crate) fn group_of(account: usize, id: u64, booking: Booking) -> Group {
    record_for(ACCOUNTS[account], id, booking.encode().as_bytes())
}

fn record_for(name: &str, id: u64, payload: &[u8]) -> Group {
    let mut builder = GroupBuilder::new();
    // So few bytes are within every bound.
    let _ = builder.push(&StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode(), payload);
    builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..GroupHeaderSpec::default() })
}

/// Adds `amount` to the balance that `replica` shows, if that is still the balance.
fn change_of(replica: &Replica, key: &str, amount: i64) -> Step {
    let found = replica.keys().get(key);
    let balance = found.and_then(|found| number_in(&found.value)).unwrap_or(0) + amount;
    let change = KeyChange::new(key.to_owned(), Some(balance.to_string().into()));
    Step::Key(KeyRequest { change, expected: Some(found.map_or(0, |found| found.revision)) })
}
