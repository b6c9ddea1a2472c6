//! Requests to create, close and drop [streams](crate::tables::streams), and expiry of idle ones.
//!
//! Appends to streams are handled like any other append: see [`crate::append::proposals`].

use std::collections::HashSet;

use graven_net::protocol::ErrorCode;
use graven_net::protocol::streams::{
    STREAM_NAME_BYTES_MAX, STREAM_TEXT_BYTES_MAX, STREAMS_LEVEL, StreamHead, is_stream_name,
};

use super::queue::{Command, Draft, Leader, Queue, Waiting, busy};
use crate::effect::{Answer, Rejection, RequestId};
use crate::tables::streams::{SOURCES_MAX, STREAMS_MAX, Stream, StreamCommand, Streams, encode_commands, streams_full};

/// Maximum number of commands per entry; 400 KiB with the longest names.
const COMMANDS_MAX: usize = 512;
/// Maximum growth of the stream table by one command.
const COMMAND_BYTES_MAX: usize = 2 * STREAM_NAME_BYTES_MAX;

/// Stream commands that are not in the log yet.
#[derive(Debug, Default)]
pub struct StreamQueue {
    waiting: Waiting<StreamCommand>,
    /// Requests in the last draft that create a stream, with its name.
    creating: Vec<(RequestId, String)>,
    /// The highest stream id before the last draft.
    last_id: u64,
}

impl Command for StreamCommand {
    type Queue = StreamQueue;

    fn level(&self) -> u32 {
        STREAMS_LEVEL
    }

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, _owner: &str) -> Result<(), Rejection> {
        if !is_valid(&self) {
            return Err(malformed());
        }
        queue.waiting.push(request, self, "streams")
    }
}

impl Queue for StreamQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.waiting.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let Leader { ctx, tables, time_ms, counts_idle_time, .. } = leader;
        let streams = &tables.streams;
        let may_end = ctx.no_room().is_none() && ctx.knows_its_term() && *counts_idle_time;
        let ended = if may_end { streams.ended(*time_ms) } else { Vec::new() };
        let mut draft = Draft::default();
        if ended.is_empty() && self.waiting.len() == 0 {
            return draft;
        }
        let mut commands: Vec<_> = ended.iter().copied().map(StreamCommand::Drop).collect();
        let room = STREAMS_MAX.saturating_sub(streams.latest_len());
        let mut judge = Judge { streams, gone: ended.into_iter().collect(), closed: HashSet::new(), room, growth: 0 };
        self.last_id = streams.last_id();
        for (request, command) in std::iter::from_fn(|| self.waiting.pop()).take(COMMANDS_MAX) {
            // An embedded node trims the log after its state machine's snapshots, which would
            // delete the records of streams.
            let judged = if ctx.config.state_machine { Err(embedded()) } else { judge.judge(&command) };
            if let Some(answer) = judged.transpose() {
                draft.judged.push((request, answer));
                continue;
            }
            if let StreamCommand::Create { name, .. } = &command {
                self.creating.push((request, name.clone()));
                draft.deferred.push(request);
            } else {
                draft.replies.push((request, Answer::StreamChanged));
            }
            commands.push(command);
        }
        draft.body = (!commands.is_empty()).then(|| encode_commands(&commands));
        draft
    }

    fn finish(&mut self, leader: &mut Leader<'_>, index: Option<u64>) {
        let creating = std::mem::take(&mut self.creating);
        let Some(index) = index else { return };
        let (mut told, mut refused) = (HashSet::new(), Vec::new());
        for (request, name) in creating {
            match leader.tables.streams.latest_named(&name) {
                Some(found) if found.info.is_dropped => refused.push((request, Err(kept()))),
                Some(found) => {
                    let id = found.info.id;
                    // If several requests create the same stream, only the first one gets `is_new`.
                    let is_new = id > self.last_id && told.insert(id);
                    leader.ctx.replies.on_commit(index, request, Answer::StreamOpened { id, is_new });
                }
                // The fork's source was dropped in the same entry.
                None => refused.push((request, Err(Rejection::StreamGone))),
            }
        }
        leader.ctx.hold(leader.now, index, refused);
    }
}

/// Validates commands that share an entry against the stream table before that entry.
struct Judge<'a> {
    streams: &'a Streams,
    gone: HashSet<u64>,
    closed: HashSet<u64>,
    /// Number of streams that may still be created.
    room: usize,
    /// Upper bound of the entry's growth of the table.
    growth: usize,
}

impl Judge<'_> {
    fn find(&self, id: u64) -> Result<&Stream, Rejection> {
        let found = self.streams.latest(id).filter(|found| !found.info.is_dropped && !self.gone.contains(&id));
        found.map(|found| &**found).ok_or(Rejection::StreamGone)
    }

    /// Reserves table space for a command, assuming the longest names.
    fn grow(&mut self, grows: bool) -> Result<(), Rejection> {
        self.growth += if grows { COMMAND_BYTES_MAX } else { 0 };
        if self.growth == 0 || self.streams.has_room(self.growth) { Ok(()) } else { Err(streams_full()) }
    }

    /// The answer to a command that changes nothing; `None` if the command must be logged.
    fn judge(&mut self, command: &StreamCommand) -> Result<Option<Answer>, Rejection> {
        match command {
            StreamCommand::Create { name, source, .. } => {
                let found = self.streams.latest_named(name);
                match found.filter(|found| found.info.is_dropped || !self.gone.contains(&found.info.id)) {
                    Some(found) if found.info.is_dropped => return Err(kept()),
                    Some(found) => return Ok(Some(Answer::StreamOpened { id: found.info.id, is_new: false })),
                    None => {}
                }
                if let Some(source) = source {
                    let parent = self.find(source.id)?;
                    if !parent.has(source) {
                        return Err(Rejection::Beyond { next_offset: parent.info.next_offset });
                    }
                    if parent.sources.len() >= SOURCES_MAX {
                        return Err(streams_full());
                    }
                }
                self.room = self.room.checked_sub(1).ok_or_else(streams_full)?;
                self.grow(true)?;
            }
            StreamCommand::Close { id, producer } => {
                let found = self.find(*id)?;
                if found.info.is_closed && producer.is_none() {
                    return Ok(Some(Answer::StreamChanged));
                }
                let head = StreamHead { producer: producer.clone(), closes: true, ..StreamHead::default() };
                found.judge(&head).map_err(Rejection::Stream)?;
                // The stream was validated without the other close in this entry; the client
                // retries.
                if !self.closed.insert(*id) {
                    return Err(busy("streams"));
                }
                self.grow(producer.is_some())?;
            }
            StreamCommand::Touch(id) => drop(self.find(*id)?),
            // Only the leader itself writes this command.
            StreamCommand::Exclude(_) => return Err(malformed()),
            StreamCommand::Drop(id) => {
                self.find(*id)?;
                self.gone.insert(*id);
            }
        }
        Ok(None)
    }
}

/// Checks a command independently of the existing streams.
fn is_valid(command: &StreamCommand) -> bool {
    match command {
        StreamCommand::Create { name, attributes, .. } => {
            is_stream_name(name) && attributes.content_type.len() <= STREAM_TEXT_BYTES_MAX
        }
        StreamCommand::Close { producer, .. } => {
            producer.as_ref().is_none_or(|producer| producer.id.len() <= STREAM_TEXT_BYTES_MAX)
        }
        StreamCommand::Drop(_) | StreamCommand::Touch(_) => true,
        StreamCommand::Exclude(_) => false,
    }
}

fn malformed() -> Rejection {
    let message = format!(
        "the name of a stream has 1 to {STREAM_NAME_BYTES_MAX} bytes without control characters, and no empty part, \
         `.` or `..` between slashes; its type has at most {STREAM_TEXT_BYTES_MAX} bytes"
    );
    Rejection::refused(ErrorCode::Usage, message)
}

fn kept() -> Rejection {
    let message = "a stream of that name was dropped, but forks of it still exist; the name becomes free when they are dropped too";
    Rejection::refused(ErrorCode::Conflict, message)
}

fn embedded() -> Rejection {
    let message = "a cluster with an embedded state machine has no streams, because its log is trimmed by the machine's snapshots";
    Rejection::refused(ErrorCode::Usage, message)
}
