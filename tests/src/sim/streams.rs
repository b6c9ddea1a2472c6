//! Clients of a few streams. They create, fork, trim, close and drop streams, append with an
//! expected offset or as a producer that repeats itself, and read from any node. Leaders plan the
//! trims that retention requires, as the daemon does.

use std::sync::Arc;
use std::time::Duration;

use graven_frame::{Frame, Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::archive::CLEANUP_POLICY;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::record_time::Clock;
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead, StreamSource, StreamStart};
use graven_protocol::topics::Settings;
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::producers::BatchRefusal;
use graven_replica::features::streams::table::{NewStream, Stream, StreamCommand, StreamRefusal};
use graven_replica::features::streams::trim::{DueStreams, PlannedTrims};
use graven_replica::features::topics::commands::TopicCommand;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::streams::directory::Entries;
use graven_replica::workers::streams::reader::{StreamCursor, StreamStep};
use graven_replica::workers::streams::time_search::{TimeQuery, TimeSearch};
use graven_replica::workers::streams::trim_time::last_time_before;
use graven_replica::{Answer, LogOffset, Rejection, RequestId, StreamOffset};

use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::workload::Request;

/// Few, so that streams grow long, and requests meet closed or dropped ones.
pub(crate) const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// Number of records in each batch of Kafka's producers.
const BATCH_RECORDS: u64 = 2;

#[derive(Debug, Clone)]
pub(crate) enum StreamRequest {
    Change(StreamCommand),
    Topic(TopicCommand),
    Append { id: u64, group: Group },
    Due,
    Planned(PlannedTrims),
}

impl Cluster {
    /// Sends a random request to a stream, or reads one.
    pub(crate) fn use_some_stream(&mut self, node: u64) -> Checked {
        if self.rng.chance(250) {
            return self.read_some_stream(node);
        }
        let node = if self.rng.chance(900) { self.leader().unwrap_or(node) } else { node };
        let name = *self.rng.pick(&NAMES);
        let known = self.replica(node).and_then(|replica| replica.streams().named(name)).cloned();
        let dice = self.rng.below(1000);
        let Some(stream) = known.filter(|_| dice > 20) else {
            let source = self.some_source(node);
            let retention = if self.rng.chance(400) { self.some_retention() } else { StreamRetention::default() };
            let new = NewStream { name: name.to_owned(), source, retention, ..NewStream::default() };
            let create = if self.profile.archive && name == "d" && self.rng.chance(600) {
                let new = NewStream { source: None, ..new };
                StreamRequest::Topic(TopicCommand::Create(new, 1, self.compaction_settings()))
            } else if source.is_none() && self.rng.chance(150) {
                StreamRequest::Topic(TopicCommand::Create(new, 2, Settings::new()))
            } else {
                StreamRequest::Change(StreamCommand::Create(new))
            };
            self.ask(node, Request::Stream(create));
            return Ok(());
        };
        let id = stream.info.id;
        // Compacted streams live longer, so that they see several passes.
        let dice = if stream.is_compacted() && self.rng.chance(600) { dice.max(200) } else { dice };
        let request = match dice {
            0..35 => StreamRequest::Change(StreamCommand::Close { id, producer: None }),
            35..80 => StreamRequest::Change(StreamCommand::Drop(id)),
            80..110 if self.profile.archive => StreamRequest::Topic(TopicCommand::Compact(id, dice < 104)),
            80..120 => StreamRequest::Change(StreamCommand::Touch(id)),
            120..160 => {
                let before = StreamOffset(self.rng.below(stream.info.next_offset + 2));
                StreamRequest::Change(StreamCommand::Trim {
                    id,
                    before,
                    last_ms: self.trim_time(node, &stream, before),
                })
            }
            160..200 => {
                let StreamRetention { keep, keep_bytes } = self.some_retention();
                let changes = StreamChanges { keep: Some(keep), keep_bytes: Some(keep_bytes), ttl_seconds: None };
                StreamRequest::Change(StreamCommand::Set { id, changes })
            }
            200..320 => StreamRequest::Due,
            _ => StreamRequest::Append { id, group: self.stream_group(&stream, dice) },
        };
        self.ask(node, Request::Stream(request));
        if self.profile.archive && self.rng.chance(120) {
            self.append_together(node);
        }
        Ok(())
    }

    /// Looks up the time of the last record that a trim deletes, as the daemon does.
    fn trim_time(&self, node: u64, stream: &Stream, before: StreamOffset) -> Option<u64> {
        let process = self.node(node).process.as_ref().filter(|process| !process.replica.view().diverged)?;
        let entries = &mut Entries::new(&process.records, LogOffset(process.replica.view().first_offset));
        last_time_before(entries, stream, before).ok()?
    }

    /// Sends several appends at once. They often share an entry, which the archive may then split.
    fn append_together(&mut self, node: u64) {
        let names = [*self.rng.pick(&NAMES), *self.rng.pick(&NAMES)];
        for name in names.into_iter().cycle().take(5) {
            if let Some(stream) = self.replica(node).and_then(|replica| replica.streams().named(name)).cloned() {
                let group = self.stream_group(&stream, 2);
                self.ask(node, Request::Stream(StreamRequest::Append { id: stream.info.id, group }));
            }
        }
    }

    fn compaction_settings(&mut self) -> Settings {
        let (tombstones, lag) = (*self.rng.pick(&["0", "100"]), *self.rng.pick(&["0", "0", "300"]));
        let settings =
            [(CLEANUP_POLICY, "compact"), ("delete.retention.ms", tombstones), ("min.compaction.lag.ms", lag)];
        settings.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn some_retention(&mut self) -> StreamRetention {
        let age = Keep::For(Duration::from_millis(1 + self.rng.below(2000)));
        let keep = *self.rng.pick(&[Keep::AsLog, Keep::Forever, age, age]);
        let most = if self.profile.archive { 20_000 } else { 40 };
        StreamRetention { keep, keep_bytes: self.rng.chance(600).then(|| 1 + self.rng.below(most)) }
    }

    /// Plans the trims of the streams that `node` has found due, checks the plan, and submits it.
    fn plan_trims(&mut self, node: u64, due: &DueStreams) -> Checked {
        let Some(process) = self.node(node).process.as_ref().filter(|it| !it.replica.view().diverged) else {
            return Ok(());
        };
        let (trims, _) = due.plan(&process.records);
        // A later trim of the log may have removed more than the plan knows.
        // So may the archive, after a later trim or drop of a stream.
        let now = |stream: &Arc<Stream>| process.replica.streams().get(stream.info.id).map(Arc::as_ptr);
        let is_current = !self.profile.archive || due.streams.iter().all(|it| now(it) == Some(Arc::as_ptr(it)));
        if process.replica.view().first_offset == due.log_first.0 && is_current {
            self.checkers.streams.planned(due, &trims)?;
        }
        if !trims.is_empty() {
            self.ask(node, Request::Stream(StreamRequest::Planned(trims)));
        }
        Ok(())
    }

    fn stream_group(&mut self, stream: &Stream, dice: u64) -> Group {
        let mut head = StreamHead { name: stream.info.name.clone(), closes: dice % 100 == 7, ..StreamHead::default() };
        if dice.is_multiple_of(3) {
            // Often a sequence number that was sent before.
            let id = (*self.rng.pick(&["p", "q"])).to_owned();
            let last = stream.producer(&id);
            let (epoch, sequence) = match last {
                Some((epoch, _)) if dice.is_multiple_of(11) => (epoch + 1, 0),
                Some((epoch, last)) => (epoch, last + self.rng.below(3)),
                None => (0, 0),
            };
            head.producer = Some(Producer { id, epoch, sequence });
        }
        let mut records = 1 + self.rng.below(3);
        if dice % 3 == 1 && self.rng.chance(700) {
            (head.producer, records) = (Some(self.kafka_producer(stream.info.id)), BATCH_RECORDS);
        }
        let mut builder = GroupBuilder::new();
        for at in 0..records {
            let mut meta = if at == 0 { head.encode() } else { Vec::new() };
            // Some streams have only producers' timestamps, which are up to a second off.
            let number = self.next_request * 3 + at;
            let mut is_null = false;
            if stream.info.id.is_multiple_of(2) || number % 5 < 3 {
                let skew = (number * 7919 % 2000).cast_signed() - 1000;
                let ms = if number.is_multiple_of(17) { -1 } else { stream.info.used_ms.cast_signed() + skew };
                // Some keys are rare, so that their tombstones stay the last records.
                let key = self.profile.archive.then(|| vec![(self.rng.below(40) % 16).saturating_sub(6) as u8].into());
                is_null = key.is_some() && self.rng.chance(300);
                meta.extend(RecordFields { key, is_null, ..RecordFields::default() }.encode(ms));
            }
            let padding = if self.profile.archive { self.rng.below(1500) as usize } else { 0 };
            // So few bytes are within every bound.
            let payload = if is_null { String::new() } else { format!("{}.{at}{:padding$}", self.next_request, "") };
            let _ = builder.push(&meta, payload.as_bytes());
        }
        // The checkers identify an append by its idempotency key.
        let session = Some(KEY_BIT | 1 << 61 | self.next_request);
        let expected_offset = self.rng.chance(200).then_some(stream.info.next_offset);
        let fence = Some(STREAM_BIT | stream.info.id);
        builder.finish(GroupHeaderSpec { session, sequence: Some(1), expected_offset, fence })
    }

    /// One of Kafka's producers with its next batch, an earlier or a later one, or another epoch.
    fn kafka_producer(&mut self, stream: u64) -> Producer {
        let first = Producer::of_kafka(self.rng.below(2), 0, 0);
        let Some((epoch, last)) = self.checkers.streams.last_of(stream, &first) else {
            return Producer { sequence: BATCH_RECORDS * (self.rng.below(4) / 3), ..first };
        };
        let (epoch, sequence) = match self.rng.below(20) {
            0 => (epoch + 1, 0),
            1 => (epoch.saturating_sub(1), 0),
            2..6 => (epoch, BATCH_RECORDS * self.rng.below((last + 1) / BATCH_RECORDS)),
            6..10 => (epoch, last + 1 + BATCH_RECORDS),
            _ => (epoch, last + 1),
        };
        Producer { epoch, sequence, ..first }
    }

    /// A random position at which a stream can be forked.
    fn some_source(&mut self, node: u64) -> Option<StreamSource> {
        let name = *self.rng.pick(&NAMES);
        let (is_wanted, further) =
            (self.rng.chance(if self.profile.archive { 700 } else { 300 }), self.rng.below(1 << 20));
        let process = self.node(node).process.as_ref().filter(|_| is_wanted)?;
        let stream = process.replica.streams().named(name).filter(|stream| stream.info.next_offset > 0)?;
        let (first_offset, offset) = (process.replica.view().first_offset, further % stream.info.next_offset);
        let start = StreamStart::Offset(offset);
        let (cursor, begins) = StreamCursor::open(&process.records, stream, LogOffset(first_offset), start).ok()?;
        let mut place = cursor.next_place().filter(|_| begins.0 == offset)?.0;
        // Creates a fork as older releases did, linked to the source's first append in the entry.
        // Those releases never run in a cluster that archives.
        if !self.profile.archive && further % 3 > 0 {
            let entry = process.records.frame_at(LogOffset(place - 1)).ok()??;
            let mut at = entry.header().base_offset + 1;
            let mut appends = entry.groups().flatten().map(|group| {
                let next = at + u64::from(group.header().count);
                (std::mem::replace(&mut at, next), group.header().fence)
            });
            let own = Some(STREAM_BIT | stream.info.id);
            place = appends.find(|(at, fence)| *fence == own && *at > first_offset).map_or(place, |it| it.0.min(place));
        }
        Some(StreamSource { id: stream.info.id, offset, bytes: 1 + (further % 2) as u32, place })
    }

    /// Reads a stream on `node` from a random position to its end.
    fn read_some_stream(&mut self, node: u64) -> Checked {
        let (name, further) = (*self.rng.pick(&NAMES), self.rng.below(1 << 20));
        let stream = self.replica(node).and_then(|replica| replica.streams().named(name));
        // The archive lacks the records of a dropped stream that its forks do not have.
        let stream = stream.filter(|stream| !(self.profile.archive && stream.info.is_dropped));
        if further % 4 == 0 {
            self.read_set(node, further / 4)?;
        }
        stream.map_or(Ok(()), |stream| self.read_stream(node, stream, further % (stream.info.next_offset + 1)))
    }

    /// Searches a stream on `node` by time, and reads it from the offset `from` to its end.
    pub(crate) fn read_stream(&self, node: u64, stream: &Stream, from: u64) -> Checked {
        let Some(process) = self.node(node).process.as_ref().filter(|it| !it.replica.view().diverged) else {
            return Ok(());
        };
        let view = process.replica.view();
        let (id, end) = (stream.info.id, stream.info.next_offset);
        let checker = &self.checkers.streams;
        checker.shows(node, view.readable_index, (id, end, stream.info.is_closed))?;
        checker.begins(node, view.readable_index, id, stream.first_offset().0)?;
        checker.trimmed_at(node, view.readable_index, stream)?;
        let unread = |error: RecordReadError| match error {
            _ if self.damaged.as_ref().is_some_and(|it| it.is(node)) || self.may_lack_records(node, &error) => Ok(()),
            error => violated("P4", format!("node {node} cannot read stream {id}: {error:?}")),
        };
        let log_first = LogOffset(view.first_offset);
        let clock = if from % 4 == 3 { Clock::Append } else { Clock::Producer };
        for query in [TimeQuery::Since(checker.timestamp(id, from, clock).max(0)), TimeQuery::Highest] {
            let entries = &mut Entries::new(&process.records, log_first);
            let found = TimeSearch::open(entries, stream, clock, query).and_then(|mut search| {
                while !search.step(entries, stream, 2048)? {}
                Ok(search.found())
            });
            match found {
                Ok(found) => checker.found(stream, view.first_offset, (clock, query), found)?,
                Err(error) => unread(error)?,
            }
        }
        match last_time_before(&mut Entries::new(&process.records, log_first), stream, StreamOffset(from)) {
            Ok(found) => checker.found_trim_time(stream, view.first_offset, from, found)?,
            Err(error) => unread(error)?,
        }
        let start = StreamStart::Offset(from);
        let mut cursor = match StreamCursor::open(&process.records, stream, log_first, start) {
            Ok((cursor, _)) => cursor,
            Err(error) => return unread(error),
        };
        let mut next = cursor.next_offset().0;
        let (mut begins, mut returned) = (next, Vec::new());
        while next < end {
            let step = match cursor.read(&process.records, stream, log_first, 2048) {
                Ok(step) => step,
                Err(error) => return unread(error),
            };
            let before = next;
            next = checker.given(id, next, &step, (view.first_offset, stream.first_offset().0))?;
            match &step {
                StreamStep::Trimmed { to, .. } => begins = to.0,
                StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => {
                    returned.extend(frames.iter().flat_map(Frame::records).flatten().map(|(at, _)| at));
                }
            }
            if next == before {
                return violated(
                    "P4",
                    format!("node {node} gives nothing of stream {id} at {next}, which ends at {end}"),
                );
            }
        }
        checker.replayed(id, begins..end, &returned)
    }

    pub(crate) fn on_stream_request(&mut self, node: u64, request: u64, wanted: StreamRequest) -> Checked {
        let id = RequestId(request);
        match wanted {
            StreamRequest::Change(command) => self.input(node, |replica, now| replica.submit(now, id, "", command)),
            StreamRequest::Topic(command) => self.input(node, |replica, now| replica.submit(now, id, "", command)),
            StreamRequest::Due => self.input(node, |replica, now| replica.due_streams(now, id, 3)),
            StreamRequest::Planned(trims) => self.input(node, |replica, now| replica.submit(now, id, "", trims)),
            StreamRequest::Append { group, .. } => {
                self.checkers.called(&group);
                self.input(node, |replica, now| {
                    replica.append(id, group);
                    replica.flush(now);
                })
            }
        }
    }

    pub(crate) fn stream_answered(
        &mut self,
        node: u64,
        request: &StreamRequest,
        answer: Result<Answer, Rejection>,
    ) -> Checked {
        if let Some(due) = answer.as_ref().ok().and_then(|answer| answer.typed::<DueStreams>().ok()) {
            return self.plan_trims(node, &due);
        }
        let StreamRequest::Append { id, group } = request else { return Ok(()) };
        let key = group.header().session.unwrap_or(0);
        let head = group.records().next().and_then(|first| Some(StreamHead::decode(&first.meta())?.0));
        if let Some(producer) = head.and_then(|head| head.producer).filter(|it| it.kafka_id().is_some()) {
            // A repeated batch is answered like the first one, which had another key.
            match &answer {
                Ok(Answer::Appended(placed)) => {
                    return self.checkers.streams.stored(*id, &producer, Some(placed.first));
                }
                Err(Rejection::Batch(BatchRefusal::Stored { .. })) => {
                    return self.checkers.streams.stored(*id, &producer, None);
                }
                _ => {}
            }
        }
        let rejection = match answer {
            Ok(Answer::Appended(placed)) => {
                let frame = self.checkers.log().get(placed.index.0 as usize - 1);
                let (offset, landed) = self.checkers.streams.answered(frame, key, placed.first)?;
                self.stats.stream_appends += 1;
                return self.checkers.acknowledged(node, placed.index.0, offset, &landed);
            }
            Ok(other) => return violated("answers", format!("an append to a stream was answered with {other:?}")),
            Err(rejection) => rejection,
        };
        match rejection {
            Rejection::StreamGone | Rejection::Stream(StreamRefusal::Closed)
                if !self.checkers.streams.has_ended(*id) =>
            {
                violated("P10", format!("an append to stream {id} was refused with {rejection:?}, and it is open"))
            }
            Rejection::StreamGone | Rejection::Stream(_) | Rejection::Conflict { .. } => {
                let log = self.checkers.log().to_vec();
                self.checkers.streams.refused(&log, key)
            }
            _ => Ok(()),
        }
    }
}
