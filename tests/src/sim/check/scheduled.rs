//! Scheduled records: those of an accepted request are appended exactly once, together, and not
//! before a majority of the clocks has reached their time.

use std::collections::BTreeMap;

use graven_frame::Frame;
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::scheduled::leader::Scheduling;
use graven_replica::features::transactions::entry::{Attempt, Stamp};

use super::{Checked, violated};

/// Distinguishes the idempotency keys of these requests from all others.
const KEY: u64 = KEY_BIT | 1 << 59;
/// Clocks are read in whole milliseconds.
const ROUNDING_MS: u64 = 2;

/// The requests that clients have sent, and what the committed log has of them.
#[derive(Debug, Default)]
pub struct Scheduled {
    requests: BTreeMap<u64, Sent>,
    /// The requests that were appended since the last [`Scheduled::were_due`].
    fresh: Vec<u64>,
}

#[derive(Debug)]
struct Sent {
    step: Scheduling,
    /// The time before which the records must not be appended; 0 if it is not known.
    due_ms: u64,
    is_committed: bool,
    is_appended: bool,
}

/// The attempt that identifies the request `id`.
#[must_use]
pub fn attempt_of(id: u64) -> Attempt {
    Attempt { session: KEY | id, sequence: 1 }
}

/// The payload of a record of the request `id`, with some padding.
#[must_use]
pub fn payload_of(id: u64, padding: usize) -> String {
    format!("later {id}{:padding$}", "")
}

fn request_of(payload: &[u8]) -> Option<u64> {
    std::str::from_utf8(payload.strip_prefix(b"later ")?).ok()?.trim_end().parse().ok()
}

impl Scheduled {
    /// Notes a new request.
    pub fn begin(&mut self, id: u64, step: Scheduling, due_ms: u64) {
        self.requests.insert(id, Sent { step, due_ms, is_committed: false, is_appended: false });
    }

    /// The step of a request.
    #[must_use]
    pub fn step(&self, id: u64) -> Option<Scheduling> {
        self.requests.get(&id).map(|sent| sent.step.clone())
    }

    /// Checks `frame`, the next committed entry.
    ///
    /// # Errors
    /// It appends records that were not scheduled, a part of a request's, or any for a second time.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        if self.requests.is_empty() {
            return Ok(());
        }
        let index = frame.header().index;
        if let Some(sent) = Stamp::of(frame).and_then(|it| self.requests.get_mut(&(it.attempt.session ^ KEY))) {
            sent.is_committed = true;
        }
        let mut counts = BTreeMap::<u64, u64>::new();
        for id in frame.records().flatten().filter_map(|(_, record)| request_of(&record.payload())) {
            *counts.entry(id).or_default() += 1;
        }
        for (id, count) in counts {
            let Some(sent) = self.requests.get_mut(&id).filter(|sent| sent.is_committed) else {
                return violated("scheduled", format!("entry {index} has records of {id}, which is not scheduled"));
            };
            if std::mem::replace(&mut sent.is_appended, true) || count > sent.step.count {
                return violated("P7", format!("entry {index} appends the scheduled records of {id} again"));
            }
            if count < sent.step.count {
                return violated("P3", format!("entry {index} has only {count} of the scheduled records of {id}"));
            }
            self.fresh.push(id);
        }
        Ok(())
    }

    /// Checks the records that were appended since the last call against the majority's time.
    ///
    /// # Errors
    /// Some are early.
    pub fn were_due(&mut self, time_ms: u64) -> Checked {
        match self.fresh.drain(..).find(|id| self.requests[id].due_ms > time_ms + ROUNDING_MS) {
            Some(id) => {
                let early_ms = self.requests[&id].due_ms - time_ms;
                violated("scheduled", format!("the records of {id} are appended {early_ms} ms early"))
            }
            None => Ok(()),
        }
    }

    /// Checks an acknowledged request.
    ///
    /// # Errors
    /// It is not committed.
    pub fn acknowledged(&self, id: u64) -> Checked {
        if self.requests.get(&id).is_some_and(|sent| sent.is_committed) {
            return Ok(());
        }
        violated("P1", format!("the scheduled records of {id} are acknowledged, but not committed"))
    }

    /// The number of records that wait for the stream `target`, and are due before `before_ms`.
    #[must_use]
    pub fn waiting(&self, target: u64, before_ms: u64) -> u64 {
        let waiting = self.requests.values().filter(|sent| sent.is_committed && !sent.is_appended);
        waiting.filter(|sent| sent.step.target == target && sent.due_ms < before_ms).map(|sent| sent.step.count).sum()
    }
}
