//! Creates a stream for its first append, unless the leader would refuse that append.
//!
//! The append is checked as usual, against the tables at the end of the log. This check changes
//! nothing, and the append is validated again when it arrives.

use graven_frame::HEADER_BYTES;
use graven_protocol::first_append::{FirstAppend, Form, Identity};

use super::commands::check_room;
use crate::append::idempotency_keys::KEY_BIT;
use crate::append::retries::sequence_used;
use crate::clock::timestamp;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::scheduled::leader as scheduled;
use crate::features::streams::table::{NewStream, StreamCommand};
use crate::features::transactions::entry::Attempt;
use crate::replica::Replica;
use crate::shares::Submitter;
use crate::space::Demand;

/// The request of [`Replica::create_for_append`].
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Creation {
    /// The id under which the caller's appends wait in the leader's queue.
    pub client: u64,
    pub by: Submitter,
    pub stream: NewStream,
    pub append: FirstAppend,
}

impl Replica {
    /// Submits the command that creates a stream. If the stream is missing and its first append
    /// would be refused, answers with that refusal instead.
    pub fn create_for_append(&mut self, now: Now, request: RequestId, creation: Creation) {
        let is_missing = self.tables.streams.latest_named(&creation.stream.name).is_none();
        if is_missing
            && self.ctx.refusal().is_none()
            && let Err(rejection) = self.check_first_append(now, &creation)
        {
            self.ctx.defer_answer(now, request, Err(rejection));
            return self.settle(now);
        }
        self.submit(now, request, creation.by, StreamCommand::Create(creation.stream));
    }

    fn check_first_append(&mut self, now: Now, creation: &Creation) -> Result<(), Rejection> {
        let Creation { client, by, stream, append } = creation;
        let now_ms = timestamp(&self.ctx, &self.reports, now);
        self.check_identity(*client, append, now_ms)?;

        let next_offset = stream.source.map_or(0, |source| source.next_offset());
        if append.expected_offset.is_some_and(|expected| expected != next_offset) {
            return Err(Rejection::Conflict { next_offset });
        }
        if append.lock.is_some_and(|token| !self.tables.locks.latest().is_held(token)) {
            return Err(Rejection::LockLost);
        }

        let frame_len = HEADER_BYTES + append.bytes as usize;
        let Form::Scheduled { due, count } = append.form else {
            return self.ctx.admit(Demand::Data(frame_len), frame_len);
        };
        scheduled::check_first(&self.tables.streams, by, scheduled::due_ms(due, now, now_ms), count.into())?;
        // Two streams must fit: the requested one, and an internal one that holds the scheduled
        // records until they are due.
        check_room(&self.tables.streams, by, 2)?;
        self.ctx.admit(Demand::Deferred(frame_len), frame_len)
    }

    fn check_identity(&mut self, client: u64, append: &FirstAppend, now_ms: u64) -> Result<(), Rejection> {
        let attempt = match append.identity {
            Identity::Unchecked => return Ok(()),
            // Use a placeholder for the new idempotency key. Real keys are hashes, which in
            // practice never equal `KEY_BIT` alone.
            Identity::NewKey => Attempt { session: KEY_BIT, sequence: 1 },
            Identity::Session { session, sequence } => Attempt { session, sequence },
        };

        // A write with a used number stores nothing, even if it is a retry. So it needs no stream.
        match self.earlier_result(client, attempt, now_ms)? {
            Some(_) => Err(sequence_used(attempt.sequence).into()),
            None => Ok(()),
        }
    }
}
