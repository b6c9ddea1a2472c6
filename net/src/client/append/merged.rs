//! One append for several calls that have waited behind a full window.
//!
//! Each append costs the leader a header, a session result and an answer. For small records,
//! that is most of the work. So consecutive unconditional calls to the log, or to one stream, share
//! an append. The node sees an ordinary batch, and the client divides its offsets among the calls.

use graven_frame::{Group, GroupHeaderSpec};
use graven_protocol::Failure;
use graven_protocol::append::Ack;
use tokio::time::Instant;

use super::batch::Batch;
use super::{Append, AppendOptions, Call, Waiter};
use crate::client::streams::StreamMark;

/// Maximum size of a merged append. A larger one would save little more, and delay other clients.
const MERGED_BYTES_MAX: usize = 64 << 10;
/// Maximum number of merged calls in a window. It bounds the calls that a refusal makes the client
/// resend singly, and those whose outcome an outage leaves unknown.
const CALLS_IN_FLIGHT_MAX: usize = 4096;

/// The limits on the next merged append.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    bytes: usize,
    calls: usize,
}

impl Room {
    /// The room in a window that has `free_bytes` left, and holds `merged_calls` already.
    pub(super) fn new(free_bytes: usize, merged_calls: usize) -> Room {
        Room { bytes: free_bytes.min(MERGED_BYTES_MAX), calls: CALLS_IN_FLIGHT_MAX.saturating_sub(merged_calls) }
    }
}

/// The calls whose records are in a merged append, in their order.
#[derive(Debug)]
pub(crate) struct Merged {
    stream: Option<StreamMark>,
    parts: Vec<Part>,
}

#[derive(Debug)]
struct Part {
    records: usize,
    waiter: Option<Waiter>,
    since: Instant,
}

/// The number of calls at the start of `calls` that can share an append within `room`.
pub(super) fn count_mergeable<'a>(calls: impl Iterator<Item = &'a Call>, room: Room) -> usize {
    let mut calls = calls.map(|call| &call.append).peekable();
    let Some(&first) = calls.peek() else { return 0 };

    let mut count = 0;
    let mut bytes = 0;
    for append in calls.take(room.calls) {
        bytes += append.batch.len_bytes();
        let is_plain = append.options == AppendOptions::default();
        if !is_plain || append.stream != first.stream || bytes > room.bytes {
            break;
        }
        count += 1;
    }
    count
}

/// Combines [mergeable](count_mergeable) calls into one; `None` if `calls` is empty.
pub(super) fn merge(calls: Vec<Call>) -> Option<Call> {
    let stream = calls.first()?.append.stream.clone();
    // A merge follows an acknowledgement, which has restarted the timeout of all older calls.
    let since = calls.iter().map(|call| call.since).max()?;

    let mut batch = Batch::with_capacity(calls.iter().map(|call| call.append.batch.len_bytes()).sum());
    let mut parts = Vec::with_capacity(calls.len());
    for Call { mut append, waiter, since } in calls {
        parts.push(Part { records: append.batch.len(), waiter, since });
        batch.copy_from(append.batch.seal(GroupHeaderSpec::default()).records());
    }

    let waiter = Waiter::Merged(Box::new(Merged { stream: stream.clone(), parts }));
    Some(Call { append: Append { batch, options: AppendOptions::default(), stream }, waiter: Some(waiter), since })
}

impl Merged {
    pub(super) fn calls(&self) -> usize {
        self.parts.len()
    }

    /// Gives each call its own offsets, or the failure.
    pub(super) fn answer(self, answer: &Result<Ack, Failure>) {
        let mut before = 0;
        for Part { records, waiter, .. } in self.parts {
            let records = records as u64;
            let own =
                |ack: Ack| Ack { first: ack.first + before, last: ack.first + before + records - 1, records, ..ack };
            if let Some(waiter) = waiter {
                waiter.send(answer.clone().map(own));
            }
            before += records;
        }
    }

    /// Restores the separate calls from `group`, the merged append as it was sent.
    pub(super) fn split(self, group: &Group) -> Vec<Call> {
        let mut encoded = group.records();
        let mut calls = Vec::with_capacity(self.parts.len());

        for Part { records, waiter, since } in self.parts {
            let mut batch = Batch::new();
            batch.copy_from(encoded.by_ref().take(records));

            // Only the first record of the merged append has the stream's header.
            let append = if calls.is_empty() {
                Append::resent(batch, group.header())
            } else {
                Append { batch, options: AppendOptions::default(), stream: self.stream.clone() }
            };
            calls.push(Call { append, waiter, since });
        }
        calls
    }
}
