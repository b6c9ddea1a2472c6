//! Ordered queues: a stream never has two valid holds, and its records are finished in order.

use graven_replica::features::work::queue::{State, WorkQueue};

use super::Work;
use crate::check::{Checked, violated};

/// Whether the workers of this stream take its records in order.
#[must_use]
pub fn is_ordered(stream: u64) -> bool {
    stream.is_multiple_of(2)
}

impl Work {
    /// The offsets that an acknowledgement under hold `number` can no longer finish: there is a
    /// later hold, and nobody has acknowledged them before.
    pub(super) fn voided(&self, stream: u64, number: u64, offsets: &[u64]) -> Vec<u64> {
        let is_void = is_ordered(stream) && self.of(stream).any(|(later, _)| later > number);
        offsets.iter().copied().filter(|offset| is_void && !self.is_acknowledged(stream, *offset)).collect()
    }

    /// Checks that each hold began after its predecessor was finished, given up, or expired.
    pub(super) fn check_one_hold(&self, stream: u64) -> Checked {
        for ((earlier, before), (number, hold)) in self.of(stream).zip(self.of(stream).skip(1)) {
            let is_valid = |(offset, until_ms): (&u64, &u64)| {
                *until_ms > hold.taken_ms && !self.acknowledged.contains(&(stream, *offset, earlier))
            };
            if !before.is_given_up && before.until_ms.iter().any(is_valid) {
                return violated("order", format!("stream {stream} has the two valid holds {earlier} and {number}"));
            }
        }
        Ok(())
    }
}

/// Checks that no record is finished or held while an earlier one waits.
pub(super) fn check_state(node: u64, stream: u64, queue: &WorkQueue) -> Checked {
    let problem = |what| violated("order", format!("the queue of stream {stream} on node {node} {what}: {queue:?}"));
    if queue.has_workers && !queue.is_ordered() {
        return problem("has lost its order");
    }
    let open = || queue.unfinished.iter().skip_while(|(_, it)| matches!(it.state, State::Failed { .. }));
    let records = |state| if let State::Failed { records, .. } = state { records } else { 1 };
    let unfinished: u64 = open().map(|(_, it)| records(it.state)).sum();
    if open().next().is_some_and(|(first, _)| *first + unfinished != queue.next) {
        return problem("has finished a record before an earlier one");
    }
    if open().skip_while(|(_, it)| it.state != State::Waiting).any(|(_, it)| it.state == State::Held) {
        return problem("has given out a record while an earlier one waits");
    }
    Ok(())
}
