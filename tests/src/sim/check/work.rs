//! Work queues, as their workers see them: no record is lost, none is given out during its lease,
//! and a worker cannot touch a record that a later take has.

pub mod order;

use std::collections::{BTreeMap, BTreeSet};

use graven_protocol::work::{Finished, Report};
use graven_replica::StreamOffset;
use graven_replica::features::work::queue::{State, WorkQueue};
use graven_replica::features::work::table::Applied;

use self::order::is_ordered;
use super::{Checked, violated};

/// The answered takes and the requested reports of all queues. Each stream has one queue.
#[derive(Debug, Default)]
pub struct Work {
    /// By stream id and hold.
    holds: BTreeMap<(u64, u64), Hold>,
    /// Stream id, offset and hold of each acknowledgement that was sent.
    acknowledged: BTreeSet<(u64, u64, u64)>,
}

#[derive(Debug)]
struct Hold {
    taken_ms: u64,
    /// The end of the lease for each offset, with all confirmed extensions.
    until_ms: BTreeMap<u64, u64>,
    /// Whether the worker has sent a failure or a release, which ends the lease.
    is_given_up: bool,
}

impl Work {
    fn of(&self, stream: u64) -> impl DoubleEndedIterator<Item = (u64, &Hold)> {
        self.holds.range((stream, 0)..=(stream, u64::MAX)).map(|((_, number), hold)| (*number, hold))
    }

    fn is_acknowledged(&self, stream: u64, offset: u64) -> bool {
        self.acknowledged.range((stream, offset, 0)..=(stream, offset, u64::MAX)).next().is_some()
    }

    /// One of the last holds of a queue, chosen by `dice`, with its offsets.
    #[must_use]
    pub fn some_hold(&self, stream: u64, dice: u64) -> Option<(u64, Vec<u64>)> {
        let (number, hold) = self.of(stream).rev().take(1 + dice as usize % 6).last()?;
        Some((number, hold.until_ms.keys().copied().collect()))
    }

    /// Notes that a report is sent. Returns the offsets that this hold has lost for certain.
    pub fn reporting(&mut self, stream: u64, number: u64, offsets: &[u64], report: &Report) -> Vec<u64> {
        let voided = if *report == Report::Ack { self.voided(stream, number, offsets) } else { Vec::new() };
        match (report, self.holds.get_mut(&(stream, number))) {
            (Report::Ack, _) => self.acknowledged.extend(offsets.iter().map(|offset| (stream, *offset, number))),
            (Report::Fail(_) | Report::Release(_), Some(hold)) => hold.is_given_up = true,
            _ => {}
        }
        let is_later =
            |offset: &u64| self.of(stream).any(|(later, hold)| later > number && hold.until_ms.contains_key(offset));
        offsets.iter().copied().filter(|offset| is_later(offset) || voided.contains(offset)).collect()
    }

    /// Checks the answer to a take whose lease ends at `until_ms`.
    ///
    /// # Errors
    /// Another worker's lease of one of the records has not ended.
    pub fn taken(&mut self, stream: u64, applied: &Applied, until_ms: u64) -> Checked {
        if !applied.taken.is_empty() {
            let until_ms = applied.taken.iter().map(|(offset, _)| (offset.0, until_ms)).collect();
            let hold = Hold { taken_ms: applied.time_ms, until_ms, is_given_up: false };
            if self.holds.insert((stream, applied.hold), hold).is_some() {
                return violated("work", format!("two takes of stream {stream} have the hold {}", applied.hold));
            }
        }
        self.check_leases(stream)
    }

    /// Checks the answer to a report. `superseded` is the result of [`Work::reporting`], and
    /// `extended_ms` the new end of the lease.
    ///
    /// # Errors
    /// The report was applied to a record of a later hold.
    pub fn reported(
        &mut self,
        (stream, number): (u64, u64),
        superseded: &[u64],
        finished: &Finished,
        extended_ms: Option<u64>,
    ) -> Checked {
        for offset in superseded.iter().filter(|offset| !finished.foreign.contains(offset)) {
            // A record that the later hold has acknowledged belongs to nobody.
            if self.acknowledged.range((stream, *offset, number + 1)..=(stream, *offset, u64::MAX)).next().is_none() {
                return violated(
                    "work",
                    format!("hold {number} changed record {offset} of stream {stream}, which a later one has"),
                );
            }
        }
        if let (Some(extended_ms), Some(hold)) = (extended_ms, self.holds.get_mut(&(stream, number))) {
            let held = hold.until_ms.iter_mut().filter(|(offset, _)| finished.held.contains(offset));
            held.for_each(|(_, until_ms)| *until_ms = extended_ms.max(*until_ms));
        }
        self.check_leases(stream)
    }

    fn check_leases(&self, stream: u64) -> Checked {
        let mut last = BTreeMap::<u64, &Hold>::new();
        for (number, hold) in self.of(stream) {
            for offset in hold.until_ms.keys() {
                let before = last.insert(*offset, hold).filter(|before| !before.is_given_up);
                if before.is_some_and(|before| before.until_ms[offset] > hold.taken_ms) {
                    return violated(
                        "work",
                        format!("hold {number} got record {offset} of stream {stream} during a lease"),
                    );
                }
            }
        }
        if is_ordered(stream) { self.check_one_hold(stream) } else { Ok(()) }
    }

    /// Checks a queue in the state of `node`.
    ///
    /// # Errors
    /// It has passed a record that nobody has acknowledged, or has broken its order.
    pub fn shows(&self, node: u64, stream: u64, queue: &WorkQueue) -> Checked {
        let is_unfinished = |offset: StreamOffset| {
            queue.unfinished.iter().take_while(|(at, _)| **at <= offset).last().is_some_and(|(first, it)| {
                match it.state {
                    State::Failed { records, .. } => offset < *first + records,
                    _ => offset == *first,
                }
            })
        };
        let is_lost = |offset: &u64| !is_unfinished(StreamOffset(*offset)) && !self.is_acknowledged(stream, *offset);
        match (0..queue.next.0).find(is_lost) {
            Some(lost) => {
                violated("work", format!("the queue of stream {stream} on node {node} has lost record {lost}"))
            }
            None if is_ordered(stream) => order::check_state(node, stream, queue),
            None => Ok(()),
        }
    }
}
