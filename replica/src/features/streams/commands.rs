//! Requests to create, change, trim and drop [streams](crate::features::streams::table), and expiry
//! of idle streams.
//!
//! Appends to streams are handled like any other append: see `crate::append::draft`.

use std::collections::HashSet;

use graven_protocol::levels::LOSSES_LEVEL;
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::streams::{
    STREAM_NAME_BYTES_MAX, STREAM_TEXT_BYTES_MAX, StreamHead, StreamSource, is_stream_name,
};
use graven_protocol::topics::{ChangeTopic, PARTITIONS_MAX};
use graven_protocol::{ErrorCode, Failure};
use graven_raft::Index;

use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting, busy};
use crate::context::Context;
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::list::Tables;
use crate::features::retention::pause::Pause;
use crate::features::scheduled::leader::CreateHidden;
use crate::features::staged::keeps_open;
use crate::features::streams::new_streams::NewStreams;
use crate::features::streams::partitions::check_whole;
use crate::features::streams::schedule::{check_close, hidden_name, target_of};
use crate::features::streams::stamps::Nonces;
use crate::features::streams::table::{
    NewStream, SOURCES_MAX, STREAM_BYTES, STREAM_COUNT, STREAMS_MAX, Stream, StreamCommand, Streams, TableLimit, Topic,
    encode_commands,
};
use crate::features::streams::trim::{PlannedTrim, PlannedTrims};
use crate::features::topics::commands::{self as topics, TopicCommand};
use crate::features::topics::compaction;
use crate::features::work::growth::GrowthBudget;
use crate::features::work::slowest::Slowest;
use crate::offsets::StreamOffset;
use crate::shares::{Submitter, Usage};
use crate::space::Demand;
use crate::space::reserve::Purpose;

/// A log entry takes no more client requests once they have added this many commands. The same
/// limit applies separately to the commands for expired streams. With the longest names, this many
/// commands take 400 KiB. A request about a topic has a command for each partition.
const COMMANDS_MAX: usize = 512;
/// The bytes that each partition adds to a command for a topic.
const PARTITION_BYTES: usize = 25;
/// Maximum number of bytes that one command adds to the stream table.
const COMMAND_BYTES_MAX: usize = 2 * STREAM_NAME_BYTES_MAX;

/// Stream commands that are not in the log yet.
#[derive(Debug, Default)]
pub struct StreamQueue {
    waiting: Waiting<(Submitter, StreamCommand)>,
    planned: Waiting<PlannedTrims>,
    topics: Waiting<(Submitter, TopicCommand)>,
    pub(crate) nonces: Nonces,
    pub(crate) new_streams: NewStreams,

    /// The create requests in the log entry being built, each with its stream's name.
    creating: Vec<(RequestId, String)>,
    /// The highest stream id that was assigned before the log entry now being built. Streams with
    /// higher ids are created by that entry.
    last_id: u64,
    /// The second in which expired streams were last looked for during a [`Pause`].
    searched_second: u64,
}

impl Command for StreamCommand {
    type Queue = StreamQueue;

    fn demand(&self) -> Demand {
        match self {
            // A new stream may use the disk space that is set aside for consumers' output, because
            // a work queue may need a stream for its dead letters.
            StreamCommand::Create(_) => Demand::Output(COMMAND_BYTES_MAX),
            StreamCommand::Drop(_) => Demand::Owed,
            _ => Demand::COMMAND,
        }
    }

    fn frees_space(&self) -> bool {
        matches!(self, StreamCommand::Drop(_) | StreamCommand::Set { .. } | StreamCommand::Trim { .. })
    }

    fn enqueue(mut self, queue: &mut StreamQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        if !is_valid(&self) {
            return Err(malformed());
        }
        if let StreamCommand::Create(new) = &mut self {
            new.owner = by.owner;
        }
        queue.push(request, by, self)
    }
}

impl Command for PlannedTrims {
    type Queue = StreamQueue;

    fn demand(&self) -> Demand {
        Demand::Owed
    }

    fn frees_space(&self) -> bool {
        true
    }

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, _: Submitter) -> Result<(), Rejection> {
        queue.planned.push(request, self, "streams")
    }
}

impl Command for TopicCommand {
    type Queue = StreamQueue;

    fn demand(&self) -> Demand {
        match self {
            TopicCommand::Create(_, partitions, _)
            | TopicCommand::Change(ChangeTopic { partitions: Some(partitions), .. }) => {
                Demand::Output((*partitions).min(PARTITIONS_MAX) as usize * PARTITION_BYTES)
            }
            _ => Demand::COMMAND,
        }
    }

    fn frees_space(&self) -> bool {
        matches!(self, TopicCommand::Change(change) if change.partitions.is_none() && change.changes != StreamChanges::default())
    }

    fn enqueue(mut self, queue: &mut StreamQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        if let TopicCommand::Create(new, ..) = &mut self {
            new.owner = by.owner;
            if !is_valid(&StreamCommand::Create(new.clone())) {
                return Err(malformed());
            }
        }
        queue.topics.push(request, (by, self), "topics")
    }
}

impl StreamQueue {
    /// Queues a command that is known to be valid.
    pub(crate) fn push(&mut self, request: RequestId, by: Submitter, command: StreamCommand) -> Result<(), Rejection> {
        self.waiting.push(request, (by, command), "streams")
    }

    /// Ids of some streams that have expired by `time_ms`.
    fn ended(&mut self, ctx: &Context, tables: &Tables, time_ms: u64) -> Vec<u64> {
        let Some(pause) = Pause::at(ctx, tables, time_ms) else { return tables.streams.ended(time_ms) };

        // The search passes all streams whose expiry is suspended, which is too slow for each
        // entry.
        let second = time_ms / 1000;
        if std::mem::replace(&mut self.searched_second, second) == second {
            return Vec::new();
        }
        tables.streams.ended_despite(&pause, time_ms)
    }

    /// Adds the requests about single streams to `commands`.
    fn draft_streams(
        &mut self,
        ctx: &mut Context,
        tables: &Tables,
        validator: &mut Validator<'_>,
        draft: &mut Draft,
        commands: &mut Vec<StreamCommand>,
    ) {
        let commands_max = commands.len() + COMMANDS_MAX;
        for _ in 0..COMMANDS_MAX {
            if commands.len() >= commands_max {
                break;
            }
            let Some((request, (by, mut command))) = self.waiting.pop() else { break };
            if let StreamCommand::Trim { last_ms, .. } = &mut command
                && ctx.feature_level() < LOSSES_LEVEL
            {
                *last_ms = None;
            }

            let is_new =
                matches!(&command, StreamCommand::Create(new) if matches!(validator.existing(&new.name), Ok(None)));
            let verdict = if is_new && has_machine(ctx, tables) {
                Err(embedded())
            } else if draft.uses_reserve && !command.frees_space() {
                Err(Rejection::DiskFull)
            } else if closes_staged(tables, &command) {
                Err(keeps_open())
            } else {
                validator.validate(&by, &command)
            };
            if let Some(answer) = verdict.transpose() {
                draft.unlogged.push((request, answer));
                continue;
            }

            if draft.uses_reserve
                && let Err(failure) = spend_reserve(ctx, &tables.streams, &by, &command)
            {
                draft.unlogged.push((request, Err(failure.into())));
                continue;
            }

            match &command {
                StreamCommand::Create(new) => {
                    self.creating.push((request, new.name.clone()));
                    draft.deferred.push(request);
                }
                _ => draft.replies.push((request, Answer::StreamChanged)),
            }
            validator.accept(command, commands);
        }
    }

    /// Adds the requests about topics to `commands`. These must be the last commands of the log
    /// entry, because the other commands are validated against the partitions that existed before
    /// the entry.
    fn draft_topics(
        &mut self,
        ctx: &mut Context,
        tables: &Tables,
        validator: &mut Validator<'_>,
        draft: &mut Draft,
        commands: &mut Vec<StreamCommand>,
    ) {
        let mut new_cursors = GrowthBudget::new(&tables.streams, tables.stream_cursors.latest());
        while commands.len() < COMMANDS_MAX
            && let Some((request, (by, command))) = self.topics.pop()
        {
            if draft.uses_reserve {
                let spent = match &command {
                    TopicCommand::Change(ChangeTopic { id, changes, .. }) if command.frees_space() => {
                        let set = StreamCommand::Set { id: *id, changes: *changes };
                        spend_reserve(ctx, validator.streams, &by, &set).map_err(Rejection::from)
                    }
                    _ => Err(Rejection::DiskFull),
                };
                if let Err(rejection) = spent {
                    draft.unlogged.push((request, Err(rejection)));
                    continue;
                }
            }

            let created = if let TopicCommand::Create(new, ..) = &command { Some(new.name.clone()) } else { None };
            if let Some(answer) = created.as_ref().and_then(|name| validator.existing(name).transpose()) {
                draft.unlogged.push((request, answer));
                continue;
            }
            if created.is_some() && has_machine(ctx, tables) {
                draft.unlogged.push((request, Err(embedded())));
                continue;
            }

            match (validator.topic(&by, command, &mut new_cursors, commands), created) {
                (Err(rejection), _) => draft.unlogged.push((request, Err(rejection))),
                (Ok(()), None) => draft.replies.push((request, Answer::StreamChanged)),
                (Ok(()), Some(name)) => {
                    self.creating.push((request, name));
                    draft.deferred.push(request);
                }
            }
        }
    }

    /// Adds the next batch of retention trims to `commands`, skipping outdated ones. These must be
    /// the first commands of the log entry, because an earlier command could change the retention
    /// that a trim is based on.
    fn draft_planned(&mut self, leader: &mut Leader<'_>, draft: &mut Draft, commands: &mut Vec<StreamCommand>) {
        let Some((request, PlannedTrims(mut trims))) = self.planned.pop() else { return };
        let Leader { ctx, tables, time_ms, .. } = leader;
        let slowest = Slowest::new(&tables.streams, tables.stream_cursors.latest());
        // Some streams keep records for a period after they were read, and time in which the
        // cluster was unavailable must not count. Until the leader has extended these periods in
        // all streams, evaluate retention as of the outage's start.
        let replay_ms = tables.outages.latest().unfinished_since().map_or(*time_ms, |since| since.min(*time_ms));
        trims.retain(|&PlannedTrim { id, retention, read, .. }| {
            tables.streams.latest(id).is_some_and(|row| {
                row.retention() == retention
                    && (read == StreamOffset::ZERO || row.reading(slowest.of(id), replay_ms).trim_bound >= read)
            })
        });
        if draft.uses_reserve {
            ctx.reserve.select(&mut trims, &tables.streams, ctx.config.checkpoint_bytes);
        }

        for PlannedTrim { id, mark, last_ms, needs_sample, .. } in trims {
            commands.push(StreamCommand::Advance { id, mark });
            if last_ms.is_some() && ctx.feature_level() >= LOSSES_LEVEL {
                commands.push(StreamCommand::Trim { id, before: mark.offset, last_ms });
            }
            if needs_sample {
                commands.push(StreamCommand::Read { id, offset: slowest.of(id) });
            }
        }

        if commands.is_empty() {
            draft.unlogged.push((request, Ok(Answer::StreamChanged)));
        } else {
            draft.replies.push((request, Answer::StreamChanged));
        }
    }
}

impl Queue for StreamQueue {
    fn len(&self) -> usize {
        self.waiting.len() + self.planned.len() + self.topics.len() + self.new_streams.undos.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.nonces = Nonces::default();
        [self.waiting.drain(), self.planned.drain(), self.topics.drain(), self.new_streams.undos.drain()].concat()
    }

    fn deposed(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.new_streams).undos.drain()
    }

    fn drain_without_room(&mut self) -> Vec<RequestId> {
        // No creation frees space.
        self.nonces = Nonces::default();
        let streams = self.waiting.drain_except(|(_, command)| command.frees_space());
        [streams, self.topics.drain_except(|(_, command)| command.frees_space())].concat()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let Leader { tables, time_ms, counts_idle_time, .. } = *leader;
        let ctx = &mut *leader.ctx;
        let streams = &tables.streams;
        let may_end = ctx.no_room().is_none() && ctx.knows_its_term() && counts_idle_time;
        let ended = if may_end { self.ended(ctx, tables, time_ms) } else { Vec::new() };

        let mut draft = Draft { uses_reserve: ctx.no_room().is_some(), ..Draft::default() };
        if !draft.uses_reserve {
            ctx.reserve.refill();
        }
        if ended.is_empty() && self.len() == 0 {
            return draft;
        }

        let mut commands = Vec::new();
        self.draft_planned(leader, &mut draft, &mut commands);

        let ctx = &mut *leader.ctx;
        let mut validator = Validator { time_ms, ..Validator::new(streams) };
        let undone = self.new_streams.draft(tables, &mut draft);
        for id in &undone {
            validator.accept(StreamCommand::Drop(*id), &mut commands);
        }

        let commands_max = commands.len() + COMMANDS_MAX;
        for id in ended.into_iter().filter(|id| !undone.contains(id)) {
            if commands.len() >= commands_max {
                break;
            }
            validator.accept(topics::expire(tables, id, time_ms), &mut commands);
        }
        self.last_id = streams.last_id();

        self.draft_streams(ctx, tables, &mut validator, &mut draft, &mut commands);
        self.draft_topics(ctx, tables, &mut validator, &mut draft, &mut commands);

        commands = self.nonces.stamp(commands, &self.creating);
        self.nonces.forget_drafted(&draft);
        for (_, answer) in &draft.unlogged {
            if let Ok(Answer::StreamOpened { id, .. }) = answer {
                self.new_streams.on_opened(*id);
            }
        }

        draft.body = (!commands.is_empty()).then(|| encode_commands(&commands));
        draft
    }

    fn finish(&mut self, leader: &mut Leader<'_>, index: Option<Index>) {
        let creating = std::mem::take(&mut self.creating);
        let Some(index) = index else { return };

        let mut told = HashSet::new();
        let mut refused = Vec::new();
        for (request, name) in creating {
            match leader.tables.streams.latest_named(&name) {
                Some(found) if found.info.is_dropped => refused.push((request, Err(kept()))),
                Some(found) => {
                    let id = found.info.id;
                    // If several requests create the same stream, only the first one gets `is_new`.
                    let is_new = id > self.last_id && told.insert(id);
                    if is_new {
                        self.new_streams.on_created(found);
                    } else {
                        self.new_streams.on_opened(id);
                    }
                    leader.ctx.replies.on_commit(index, request, Answer::StreamOpened { id, is_new });
                }
                // The new stream was to be a fork, but the same entry dropped or trimmed its
                // source.
                None => refused.push((request, Err(Rejection::StreamGone))),
            }
        }
        leader.ctx.defer_answers(leader.now, index, refused);
    }
}

/// Checks that `count` new streams fit into the stream table, and into the quota of the client
/// `by`.
pub(crate) fn check_room(streams: &Streams, by: &Submitter, count: usize) -> Result<(), Rejection> {
    Validator::new(streams).grow(by, count, count * COMMAND_BYTES_MAX)
}

/// Charges a command to the budget for commands that are logged while the disks are full.
fn spend_reserve(ctx: &mut Context, streams: &Streams, by: &Submitter, command: &StreamCommand) -> Result<(), Failure> {
    let purpose = match command {
        _ if by.owner.is_some() => Purpose::Others,
        StreamCommand::Drop(_) => Purpose::AdminDrops,
        _ => Purpose::AdminChanges,
    };
    let partitions = match command {
        StreamCommand::Drop(id) | StreamCommand::Set { id, .. } => {
            streams.latest(*id).map_or(1, |row| row.partitions())
        }
        _ => 1,
    };
    ctx.reserve.spend(by, purpose, partitions as usize * PARTITION_BYTES, ctx.config.checkpoint_bytes)
}

/// Whether `command` would close a stream or a partition in which an open transaction has staged
/// records.
fn closes_staged(tables: &Tables, command: &StreamCommand) -> bool {
    let ids = tables.transactional_ids.latest();
    let has_batches =
        |command: &StreamCommand| matches!(command, StreamCommand::Close { id, .. } if ids.has_batches_for(*id));
    matches!(command, StreamCommand::Close { .. })
        && (has_batches(command) || topics::for_partitions(&tables.streams, command).iter().any(has_batches))
}

/// Validates the stream commands of one log entry against the stream table as it was before that
/// entry.
struct Validator<'a> {
    streams: &'a Streams,
    time_ms: u64,
    gone: HashSet<u64>,
    closed: HashSet<u64>,
    /// The names of the streams that this log entry creates or changes.
    changed: HashSet<String>,
    /// Upper bound of the number of streams that this log entry creates.
    count: usize,
    growth: usize,
    count_by_owner: Usage,
    growth_by_owner: Usage,
}

impl Validator<'_> {
    fn new(streams: &Streams) -> Validator<'_> {
        Validator {
            streams,
            time_ms: 0,
            gone: HashSet::new(),
            closed: HashSet::new(),
            changed: HashSet::new(),
            count: 0,
            growth: 0,
            count_by_owner: Usage::default(),
            growth_by_owner: Usage::default(),
        }
    }

    /// Adds a valid command to the entry. A command for a topic is repeated for each of its
    /// partitions.
    fn accept(&mut self, command: StreamCommand, commands: &mut Vec<StreamCommand>) {
        let implied = topics::for_partitions(self.streams, &command);
        for command in std::iter::once(command).chain(implied) {
            match &command {
                StreamCommand::Create(new) => {
                    let source = new.source.and_then(|source| self.streams.latest(source.id));
                    self.changed.extend(source.map(|source| &source.info.name).into_iter().chain([&new.name]).cloned());
                }
                StreamCommand::Drop(id) => drop(self.gone.insert(*id)),
                StreamCommand::Close { id, .. } | StreamCommand::Set { id, .. } => {
                    self.changed.extend(self.streams.latest(*id).map(|stream| stream.info.name.clone()));
                }
                _ => {}
            }
            commands.push(command);
        }
    }

    /// The answer to a request to create `name`, if such a stream exists.
    fn existing(&self, name: &str) -> Result<Option<Answer>, Rejection> {
        match self.streams.latest_named(name) {
            Some(found) if found.info.is_dropped => Err(kept()),
            Some(found) if !self.gone.contains(&found.info.id) => {
                Ok(Some(Answer::StreamOpened { id: found.info.id, is_new: false }))
            }
            _ => Ok(None),
        }
    }

    /// Validates a request about a topic, and adds its commands to the entry.
    fn topic(
        &mut self,
        by: &Submitter,
        command: TopicCommand,
        new_cursors: &mut GrowthBudget<'_>,
        entry: &mut Vec<StreamCommand>,
    ) -> Result<(), Rejection> {
        let asked = if let TopicCommand::Compact(_, is_on) = command { Some(is_on) } else { None };
        let growth = match &command {
            TopicCommand::Change(ChangeTopic { id, partitions: Some(partitions), .. }) => Some((*id, *partitions)),
            _ => None,
        };
        let mut commands = match command {
            TopicCommand::Create(new, ..) if self.streams.latest_named(&new.name).is_some() => {
                return Err(busy("topics"));
            }
            TopicCommand::Create(new, partitions, settings) => {
                topics::create(self.streams, new, Topic { partitions, settings })?
            }
            TopicCommand::Change(change) => topics::change(self.streams, self.find(change.id)?, change)?,
            TopicCommand::Compact(id, is_on) => {
                topics::change(self.streams, self.find(id)?, compaction::change_of(self.find(id)?, is_on))?
            }
        };
        commands.extend(compaction::commands_after(&commands, self.streams, new_cursors.cursors, asked)?);

        let mut names = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        for command in &commands {
            match command {
                StreamCommand::Create(new) => {
                    names.push(new.name.clone());
                    count += 1;
                    bytes += COMMAND_BYTES_MAX;
                }
                StreamCommand::Topic(name, topic) => {
                    names.push(name.clone());
                    let before = self.streams.latest_named(name).map_or(0, |first| first.topic_cost());
                    bytes += topic.cost().saturating_sub(before);
                }
                StreamCommand::Compact(name, _) => names.push(name.clone()),
                _ => {}
            }
        }

        // Refuse the request if an earlier command in the same log entry changes one of these
        // streams, because validation does not see that change. The client retries.
        if names.iter().any(|name| self.changed.contains(name)) {
            return Err(busy("topics"));
        }
        if let Some((id, partitions)) = growth {
            new_cursors.reserve(self.find(id)?, partitions)?;
        }
        if bytes > 0 {
            self.grow(by, count, bytes)?;
        }

        self.changed.extend(names);
        entry.extend(commands);
        Ok(())
    }

    fn find(&self, id: u64) -> Result<&Stream, Rejection> {
        let found = self.streams.latest(id).filter(|found| !found.info.is_dropped && !self.gone.contains(&id));
        found.filter(|found| !found.is_hidden()).map(|found| &**found).ok_or(Rejection::StreamGone)
    }

    /// Reserves room in the stream table for `count` more streams and `bytes` more bytes. Fails if
    /// the table is full or the client is over its quota.
    fn grow(&mut self, by: &Submitter, count: usize, bytes: usize) -> Result<(), Rejection> {
        let summary = &self.streams.summary;
        let all = self.streams.latest_len() + self.count + count;
        if all > STREAMS_MAX {
            return Err(TableLimit::Streams.into());
        }
        if !self.streams.has_room(self.growth + bytes) {
            return Err(TableLimit::Bytes.into());
        }

        if count > 0 {
            STREAM_COUNT.admit(
                by,
                all,
                summary.count_by_owner.of(by.owner) + self.count_by_owner.of(by.owner) + count,
            )?;
        }
        let own = summary.bytes_by_owner.of(by.owner) + self.growth_by_owner.of(by.owner) + bytes;
        STREAM_BYTES.admit(by, summary.bytes + self.growth + bytes, own)?;

        self.count += count;
        self.growth += bytes;
        self.count_by_owner.add(by.owner, count);
        self.growth_by_owner.add(by.owner, bytes);
        Ok(())
    }

    /// Validates a stream command. Returns `None` if the command must be logged. If the command
    /// would change nothing, returns the answer for the client.
    fn validate(&mut self, by: &Submitter, command: &StreamCommand) -> Result<Option<Answer>, Rejection> {
        match command {
            StreamCommand::Create(NewStream { name, source, .. }) => {
                if let Some(answer) = self.existing(name)? {
                    return Ok(Some(answer));
                }
                if let Some(target) = target_of(name) {
                    self.find(target)?;
                }
                if let Some(source) = source {
                    self.validate_fork(source)?;
                }
                self.grow(by, 1, COMMAND_BYTES_MAX)?;
            }
            StreamCommand::Close { id, producer } => {
                let found = self.find(*id)?;
                check_whole(self.streams, found)?;
                check_close(self.streams, *id)?;
                if found.info.is_closed && producer.is_none() {
                    return Ok(Some(Answer::StreamChanged));
                }

                let head = StreamHead { producer: producer.clone(), closes: true, ..StreamHead::default() };
                found.validate(&head).map_err(Rejection::Stream)?;
                // Refuse a second close of this stream in the same log entry, because validation
                // does not see the first close. The client retries.
                if !self.closed.insert(*id) {
                    return Err(busy("streams"));
                }
                if producer.is_some() {
                    self.grow(by, 0, COMMAND_BYTES_MAX)?;
                }
            }
            StreamCommand::Drop(id)
            | StreamCommand::Set { id, changes: StreamChanges { ttl_seconds: Some(_), .. } } => {
                check_whole(self.streams, self.find(*id)?)?;
            }
            StreamCommand::Set { id, .. } => drop(self.find(*id)?),
            StreamCommand::Touch(id) => {
                if self.time_ms < self.find(*id)?.next_touch_ms() {
                    return Ok(Some(Answer::StreamChanged));
                }
            }
            StreamCommand::Trim { id, before, .. } => {
                let found = self.find(*id)?;
                if *before > found.next_offset() {
                    return Err(Rejection::Beyond { next_offset: found.info.next_offset });
                }
                if *before <= found.first_offset() {
                    return Ok(Some(Answer::StreamChanged));
                }
            }
            // These commands are internal to the leader; a client must not send them.
            StreamCommand::Exclude(_)
            | StreamCommand::Advance { .. }
            | StreamCommand::Read { .. }
            | StreamCommand::Schedule { .. }
            | StreamCommand::Compact(..)
            | StreamCommand::Removed(..)
            | StreamCommand::Stamp(_)
            | StreamCommand::Topic(..) => {
                return Err(malformed());
            }
        }
        Ok(None)
    }

    fn validate_fork(&self, source: &StreamSource) -> Result<(), Rejection> {
        let parent = self.find(source.id)?;
        if StreamOffset(source.offset) < parent.first_offset() {
            return Err(trimmed(parent));
        }
        if parent.may_have_gaps() {
            return Err(Rejection::refused(ErrorCode::Conflict, "a compacted stream cannot be forked"));
        }
        if !parent.has(source) {
            return Err(Rejection::Beyond { next_offset: parent.info.next_offset });
        }
        if parent.sources().len() >= SOURCES_MAX {
            return Err(TableLimit::Forks.into());
        }
        Ok(())
    }
}

/// Validates the names and lengths in a command, without looking at the stream table.
fn is_valid(command: &StreamCommand) -> bool {
    match command {
        StreamCommand::Create(NewStream { name, attributes, .. }) => {
            is_stream_name(name) && attributes.content_type.len() <= STREAM_TEXT_BYTES_MAX
        }
        StreamCommand::Close { producer, .. } => {
            producer.as_ref().is_none_or(|producer| producer.id.len() <= STREAM_TEXT_BYTES_MAX)
        }
        StreamCommand::Drop(_) | StreamCommand::Touch(_) | StreamCommand::Set { .. } | StreamCommand::Trim { .. } => {
            true
        }
        StreamCommand::Exclude(_)
        | StreamCommand::Advance { .. }
        | StreamCommand::Read { .. }
        | StreamCommand::Schedule { .. }
        | StreamCommand::Compact(..)
        | StreamCommand::Removed(..)
        | StreamCommand::Stamp(_)
        | StreamCommand::Topic(..) => false,
    }
}

fn malformed() -> Rejection {
    let message = format!(
        "the name of a stream has 1 to {STREAM_NAME_BYTES_MAX} bytes without control characters, and no empty part, \
         `.` or `..` between slashes; its type has at most {STREAM_TEXT_BYTES_MAX} bytes"
    );
    Rejection::refused(ErrorCode::Usage, message)
}

fn trimmed(source: &Stream) -> Rejection {
    let first = source.first_offset();
    let message = format!("the fork would begin in the trimmed part of its source, whose first record is at {first}");
    Failure::refused(ErrorCode::Trimmed, message).with("first_offset", first.0).into()
}

fn kept() -> Rejection {
    let message = "a stream of that name was dropped, but forks of it still exist; the name becomes free when they are dropped too";
    Rejection::refused(ErrorCode::Conflict, message)
}

/// Whether the cluster has an embedded state machine, even if this leader is a plain daemon. New
/// streams are then refused, because their records would stop the trims after each snapshot.
fn has_machine(ctx: &Context, tables: &Tables) -> bool {
    ctx.config.state_machine || tables.machine.latest().is_present()
}

fn embedded() -> Rejection {
    let message = "a cluster with an embedded state machine has no streams but those from before it, because its \
        log is trimmed by the machine's snapshots";
    Rejection::refused(ErrorCode::Usage, message)
}

impl Command for CreateHidden {
    type Queue = StreamQueue;

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        let retention = StreamRetention { keep: Keep::Forever, keep_bytes: None };
        let new = NewStream { name: hidden_name(self.target), retention, owner: by.owner, ..NewStream::default() };
        queue.push(request, by, StreamCommand::Create(new))
    }
}

#[cfg(test)]
mod tests;
