//! Transactions, as transfers between accounts: each is committed whole, at most once, and only if
//! its conditions hold. Every reader finds that the accounts add up to zero.

use std::collections::{BTreeMap, BTreeSet};

use graven_frame::Frame;
use graven_protocol::streams::{STREAM_BIT, StreamHead};
use graven_replica::StreamOffset;
use graven_replica::append::idempotency_keys::KEY_MS;
use graven_replica::features::transactions::entry::{Stamp, effects_of};
use graven_replica::features::transactions::{Step, Transacted};

use super::streams::Streams;
use super::{Checked, Violation, violated};

/// The names of the streams and of the keys.
pub const ACCOUNTS: [&str; 3] = ["bank/0", "bank/1", "bank/2"];

/// A record of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Booking {
    pub transfer: u64,
    pub amount: i64,
}

impl Booking {
    /// The record's payload.
    #[must_use]
    pub fn encode(self) -> String {
        format!("transfer {} {}", self.transfer, self.amount)
    }

    /// `None` for the payload of any other record.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Booking> {
        let (transfer, amount) = std::str::from_utf8(payload.strip_prefix(b"transfer ")?).ok()?.split_once(' ')?;
        Some(Booking { transfer: transfer.parse().ok()?, amount: amount.trim_end().parse().ok()? })
    }
}

/// The balance in the value of a key.
#[must_use]
pub fn number_in(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// The transfers that clients have sent, and what the committed log has of them.
#[derive(Debug, Default)]
pub struct Bank {
    transfers: BTreeMap<u64, Transfer>,
    /// The offset of the cursor that transfers move.
    cursor: StreamOffset,
    /// Stream id and offset of the records that transfers have acknowledged.
    acknowledged: BTreeSet<(u64, StreamOffset)>,
}

#[derive(Debug, Default)]
struct Transfer {
    steps: Vec<Step>,
    is_repeated: bool,
    /// Whether its only attempt was refused.
    is_refused: bool,
    /// Index and timestamp of its entry.
    committed: Option<(u64, u64)>,
}

impl Bank {
    /// Notes a new transfer.
    pub fn begin(&mut self, id: u64, steps: Vec<Step>) {
        self.transfers.insert(id, Transfer { steps, ..Transfer::default() });
    }

    /// One of the last transfers, chosen by `dice`, to send again.
    pub fn repeat(&mut self, dice: u64) -> Option<u64> {
        let open = self.transfers.iter_mut().rev().filter(|(_, transfer)| !transfer.is_refused);
        let (id, transfer) = open.take(1 + dice as usize % 8).last()?;
        transfer.is_repeated = true;
        Some(*id)
    }

    /// The steps of a transfer.
    #[must_use]
    pub fn steps(&self, id: u64) -> &[Step] {
        self.transfers.get(&id).map_or(&[], |transfer| &transfer.steps)
    }

    /// Checks `frame`, the next committed entry.
    ///
    /// # Errors
    /// It has a part of a transfer, or one that should have been refused.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let header = frame.header();
        let records = frame.records().take_while(|_| header.has_commands()).flatten();
        let bookings: Vec<Booking> = records.filter_map(|(_, record)| Booking::decode(&record.payload())).collect();
        let Some(id) = bookings.first().map(|booking| booking.transfer) else { return Ok(()) };
        let Some(transfer) = self.transfers.get_mut(&id) else { return Ok(()) };
        let wrong =
            |property, what: &str| violated(property, format!("transfer {id} in entry {} {what}", header.index));
        let before = transfer.committed.replace((header.index, header.timestamp_ms));
        if before.is_some_and(|(_, at_ms)| header.timestamp_ms < at_ms + KEY_MS) {
            return wrong("P7", "is committed twice");
        }
        if transfer.is_refused {
            return wrong("P10", "was refused");
        }
        let appends = transfer.steps.iter().filter(|step| matches!(step, Step::Append(_))).count();
        if header.count as usize != appends || bookings.iter().map(|booking| booking.amount).sum::<i64>() != 0 {
            return wrong("bank", "is incomplete");
        }
        for step in &transfer.steps {
            let holds = match step {
                Step::Stream { id, next_offset } => first_in(frame, *id).map(StreamOffset) == *next_offset,
                Step::Advance { offset, expected, .. } => {
                    Some(std::mem::replace(&mut self.cursor, *offset)) == *expected
                }
                Step::Ack { cursor, offsets, .. } => offsets.iter().all(|it| self.acknowledged.insert((cursor.0, *it))),
                _ => true,
            };
            if !holds {
                return wrong("bank", &format!("violates its condition {step:?}"));
            }
        }
        Ok(())
    }

    /// Notes that a condition of the transfer was found not to hold.
    ///
    /// # Errors
    /// It is committed.
    pub fn refused(&mut self, id: u64) -> Checked {
        let Some(transfer) = self.transfers.get_mut(&id).filter(|it| !it.is_repeated) else { return Ok(()) };
        transfer.is_refused = true;
        transfer.committed.map_or(Ok(()), |(index, _)| violated("P10", format!("refused transfer {id} is at {index}")))
    }

    /// Checks the answer to a transfer against the committed `log`. Returns its entry.
    ///
    /// # Errors
    /// It is not committed as the answer says.
    pub fn answered(&self, id: u64, answer: &Transacted, log: &[Frame]) -> Result<Frame, Violation> {
        let committed = self.transfers.get(&id).and_then(|transfer| transfer.committed);
        let frame = committed.and_then(|(index, _)| log.get(index as usize - 1)).filter(|frame| match answer {
            Transacted::Committed(effects) => {
                Stamp::of(frame).and_then(|stamp| effects_of(frame, stamp.attempt)).as_ref() == Some(effects)
            }
            Transacted::Repeated(index) => index.0 == frame.header().index,
            Transacted::Cancelled => false,
        });
        let detail = format!("transfer {id} was answered with {answer:?}, and its entry is {committed:?}");
        frame.cloned().ok_or(Violation { property: "P1", detail })
    }

    /// Checks what a reader on `node` sees: the streams with these ids and ends, and the sum of the
    /// keys.
    ///
    /// # Errors
    /// Money was made or lost.
    pub fn adds_up(&self, node: u64, streams: &Streams, ends: &[(u64, u64)], balances: i64) -> Checked {
        let records = ends.iter().flat_map(|(id, end)| streams.records(*id).take(*end as usize));
        let booked: i64 = records.filter_map(|(_, payload)| Booking::decode(payload)).map(|it| it.amount).sum();
        if (booked, balances) == (0, 0) {
            return Ok(());
        }
        violated("bank", format!("on node {node} the bookings add up to {booked}, and the balances to {balances}"))
    }
}

/// The stream offset of the entry's first record for the stream `id`.
fn first_in(frame: &Frame, id: u64) -> Option<u64> {
    let group = frame.groups().flatten().find(|group| group.header().fence == Some(STREAM_BIT | id))?;
    StreamHead::decode(&group.first_record().meta()).map(|(head, _)| head.number)
}
