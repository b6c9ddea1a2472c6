//! Streams: offsets are dense, only valid appends are accepted, and the last append links to all
//! earlier ones. The streams of every node match its log, and readers receive their records.
//! Retention trims exactly the records that exceed it. A search by time finds the right record.

mod compaction;
mod trim_times;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use graven_frame::{Frame, Group, Kind};
use graven_protocol::record_meta::RecordMeta;
use graven_protocol::record_time::Clock;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead, is_of_stream};
use graven_replica::StreamOffset;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::streams::trim::{DueStreams, PlannedTrims};
use graven_replica::workers::streams::reader::StreamStep;
use graven_replica::workers::streams::time_search::{TimeQuery, TimedOffset};

use super::{Checked, violated};

/// The streams according to the committed log.
#[derive(Debug, Default)]
pub struct Streams {
    streams: BTreeMap<u64, Known>,
    /// Number of streams ever created, which is the last id.
    made: u64,
    /// Keys of refused appends.
    refused: BTreeSet<u64>,
    /// The archive's front.
    pub(super) front: u64,
}

#[derive(Debug, Clone, Default)]
struct Known {
    name: String,
    records: Vec<Record>,
    /// Places of the stream's appends, the newest last.
    places: Vec<u64>,
    producers: BTreeMap<String, (u64, u64)>,
    /// The stream offsets of the batches of Kafka's producers, by producer, epoch and sequence
    /// number.
    batches: BTreeMap<(String, u64, u64), u64>,
    /// Indexes of the entries that closed and dropped the stream.
    closed: Option<u64>,
    dropped: Option<u64>,
    /// The stream's source, and the number of its existing forks.
    source: Option<u64>,
    forks: u64,
    /// Number of records that a fork has from its source.
    inherited: usize,
    /// The first offsets after trims, with the indexes of their entries.
    trims: Vec<(u64, u64)>,
    /// The times that trims have stored, with the indexes of their entries.
    trim_times: Vec<(u64, u64)>,
    /// The highest timestamp in the head of the newest append, or in that of a fork's source.
    highest_ms: Option<i64>,
    has_asked_to_compact: bool,
}

impl Known {
    /// The first offset after the entry `index`.
    fn first(&self, index: u64) -> u64 {
        self.trims.iter().filter(|(at, _)| *at <= index).map(|(_, first)| *first).max().unwrap_or(0)
    }

    /// The time of the last trimmed record after the entry `index`, if a trim has stored one.
    fn trimmed_ms(&self, index: u64) -> Option<u64> {
        self.trim_times.iter().filter(|(at, _)| *at <= index).map(|(_, ms)| *ms).max()
    }
}

#[derive(Debug, Clone)]
struct Record {
    /// Index of the entry, and the offset in the log.
    index: u64,
    offset: u64,
    /// Without the stream's head.
    meta: Bytes,
    payload: Bytes,
    timestamp_ms: u64,
}

impl Record {
    fn timestamp(&self, clock: Clock) -> i64 {
        let own = RecordMeta::decode(&self.meta).filter(|_| clock == Clock::Producer);
        own.map_or(self.timestamp_ms.cast_signed(), |meta| meta.timestamp_ms)
    }
}

/// Decodes the commands of an entry.
struct Bytewise<'a>(&'a [u8]);

impl<'a> Bytewise<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn number(&mut self, len: usize) -> Option<u64> {
        Some(self.take(len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn skip_varints(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.take(1 + self.0.iter().position(|byte| *byte < 128)?).map(|_| ()))
    }

    fn text(&mut self) -> Option<String> {
        let len = self.number(2)?;
        String::from_utf8(self.take(len as usize)?.to_vec()).ok()
    }
}

fn place_of(frame: &Frame, key: u64) -> Option<(u64, Group)> {
    let mut offset = frame.header().base_offset;
    for group in frame.groups().flatten() {
        if group.header().session == Some(key) {
            return Some((offset, group));
        }
        offset += u64::from(group.header().count);
    }
    None
}

impl Streams {
    /// Applies `frame`, the next committed entry.
    ///
    /// # Errors
    /// An append should have been refused, or has wrong fields.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let (header, body) = (frame.header(), frame.body().concat());
        if matches!(header.kind, Kind::Cursor | Kind::Trim)
            && !header.has_commands()
            && body.starts_with(&4u32.to_le_bytes())
        {
            let mut commands = Bytewise(&body[8..]);
            while !commands.0.is_empty() {
                if self.command(header.index, &mut commands).is_none() {
                    return violated("P2", format!("the entry at {} about streams cannot be read", header.index));
                }
            }
        }
        let mut offset = header.base_offset;
        for group in frame.groups().flatten() {
            if let Some(id) = group.header().fence.filter(|fence| is_of_stream(*fence)) {
                self.append((header.index, header.timestamp_ms), offset, id & !STREAM_BIT, &group)?;
            }
            offset += u64::from(group.header().count);
        }
        frame.commands().unwrap_or_default().iter().try_for_each(|command| self.committed(command))
    }

    fn command(&mut self, index: u64, from: &mut Bytewise<'_>) -> Option<()> {
        let what = from.number(1)?;
        if what == 11 {
            let (_name, _partitions) = (from.text()?, from.number(4)?);
            return (0..2 * from.number(4)?).try_for_each(|_| from.text().map(|_| ()));
        }
        if what == 13 {
            let (name, is_on) = (from.text()?, from.number(1)? == 1);
            let named = self.streams.values_mut().find(|it| it.name == name && it.dropped.is_none());
            if let Some(it) = named.filter(|it| it.forks == 0 && it.source.is_none()) {
                it.has_asked_to_compact |= is_on;
            }
            return Some(());
        }
        if what != 1 && what != 6 {
            let id = from.number(8)?;
            if what == 2 && from.number(1)? == 1 {
                let last = (from.number(8)?, from.number(8)?);
                let producer = from.text()?;
                self.streams.get_mut(&id).map(|it| it.producers.insert(producer, last));
            }
            match what {
                2 => drop(self.streams.get_mut(&id).map(|it| it.closed.get_or_insert(index))),
                3 => self.drop(index, id),
                7 => drop(from.take(22)?),
                10 => drop(from.take(8)?),
                12 => from.skip_varints(6)?,
                14 => from.skip_varints(5)?,
                17 => {
                    let known = self.streams.get_mut(&id)?;
                    known.trims.push((index, from.number(8)?));
                    known.trim_times.push((index, from.number(8)?));
                }
                8 | 9 | 15 => {
                    let first = from.number(8)?;
                    from.take(match what {
                        9 => 32,
                        15 => 40,
                        _ => 0,
                    })?;
                    self.streams.get_mut(&id)?.trims.push((index, first));
                }
                _ => {}
            }
            return Some(());
        }
        let is_closed = from.number(1)? == 1;
        let source = match from.number(1)? {
            1 => Some((from.number(8)?, from.number(8)?, from.number(8)?, from.number(4)?)),
            _ => None,
        };
        let (_ttl, _expires, _type, name) = (from.number(4)?, from.number(8)?, from.text()?, from.text()?);
        from.take(if what == 6 { 21 } else { 0 })?;
        let is_taken = |it: &Known| it.name == name && (it.dropped.is_none() || it.forks > 0);
        if self.streams.values().any(is_taken) {
            return Some(());
        }
        let mut new = Known { name, closed: is_closed.then_some(index), ..Known::default() };
        if let Some((of, offset, place, bytes)) = source {
            let parent = self.streams.get_mut(&of).filter(|it| it.dropped.is_none() && it.first(index) <= offset);
            let parent = parent.filter(|it| !it.has_asked_to_compact);
            let Some(parent) = parent.filter(|it| offset + u64::from(bytes > 0) <= it.records.len() as u64) else {
                return Some(());
            };
            parent.forks += 1;
            new.highest_ms = parent.highest_ms;
            new.trim_times.extend(parent.trimmed_ms(index).map(|ms| (0, ms)));
            new.records = parent.records[..offset as usize].to_vec();
            new.records.extend((bytes > 0).then(|| {
                let cut = &parent.records[offset as usize];
                Record { payload: cut.payload.slice(..(bytes as usize).min(cut.payload.len())), ..cut.clone() }
            }));
            (new.inherited, new.trims) = (new.records.len(), vec![(0, parent.first(index))]);
            (new.source, new.places) = (Some(of), Vec::from_iter((place > 0).then_some(place)));
        }
        self.made += 1;
        self.streams.insert(self.made, new);
        Some(())
    }

    fn drop(&mut self, index: u64, id: u64) {
        let hidden = format!("/scheduled/{id}");
        if let Some(hidden) = self.streams.values_mut().find(|it| it.name == hidden) {
            hidden.dropped.get_or_insert(index);
        }
        let Some(it) = self.streams.get_mut(&id) else { return };
        it.dropped.get_or_insert(index);
        if it.forks == 0
            && let Some(source) = it.source.take()
            && let Some(parent) = self.streams.get_mut(&source)
        {
            parent.forks -= 1;
            if parent.forks == 0 && parent.dropped.is_some() {
                self.drop(index, source);
            }
        }
    }

    fn append(&mut self, (index, timestamp_ms): (u64, u64), offset: u64, id: u64, group: &Group) -> Checked {
        let wrong = |what: String| violated("streams", format!("at offset {offset}, stream {id}: {what}"));
        let meta = group.records().next().map(|first| first.meta()).unwrap_or_default();
        let Some((head, head_bytes)) = StreamHead::decode(&meta) else {
            return wrong("an append without a head".to_owned());
        };
        if group.header().session.is_some_and(|key| self.refused.contains(&key)) {
            return violated(
                "P10",
                format!("an append to stream {id} was refused, but is committed at offset {offset}"),
            );
        }
        let Some(it) = self.streams.get_mut(&id) else { return wrong("there is no such stream".to_owned()) };
        if it.closed.is_some() || it.dropped.is_some() {
            return wrong("an append to a stream that is closed or dropped".to_owned());
        }
        let next = it.records.len() as u64;
        if head.number != next || group.header().expected_offset.is_some_and(|expected| expected != next) {
            return wrong(format!("{head:?} comes after {next} records, in {:?}", group.header()));
        }
        let newest = it.places.last().copied().unwrap_or(0);
        if head.previous != newest || head.jump > 0 && !it.places.contains(&head.jump) {
            return wrong(format!("{head:?} does not lead to the appends at {:?}", it.places));
        }
        if let Some(producer) = &head.producer {
            // Kafka's producers number their records, the others their appends.
            let numbers = if producer.kafka_id().is_some() { u64::from(group.header().count) } else { 1 };
            let before = it.producers.insert(producer.id.clone(), (producer.epoch, producer.sequence + numbers - 1));
            it.batches.insert((producer.id.clone(), producer.epoch, producer.sequence), next);
            let follows = match before {
                Some((epoch, last)) if epoch == producer.epoch => producer.sequence == last + 1,
                before => producer.sequence == 0 && before.is_none_or(|(epoch, _)| epoch < producer.epoch),
            };
            if !follows {
                return violated("P7", format!("stream {id}: {producer:?} is committed after {before:?}"));
            }
        }
        it.places.push(offset + 1);
        it.closed = it.closed.or(head.closes.then_some(index));
        it.records.extend((offset..).zip(group.records()).map(|(at, record)| Record {
            index,
            offset: at,
            meta: record.meta().slice(if at == offset { head_bytes } else { 0 }..),
            payload: record.payload(),
            timestamp_ms,
        }));
        let floor = it.highest_ms.filter(|_| it.first(index) < next).unwrap_or(-1);
        let highest = it.records[next as usize..].iter().map(|it| it.timestamp(Clock::Producer)).fold(floor, i64::max);
        it.highest_ms = StreamHead::highest_timestamp(&meta);
        if it.highest_ms != Some(highest) {
            return wrong(format!("the highest timestamp is {highest}, and the head has {:?}", it.highest_ms));
        }
        Ok(())
    }

    /// Checks the acknowledgement of the append with this key at `first` in its stream, in the
    /// entry `frame`. Returns the committed append, and its offset in the log.
    ///
    /// # Errors
    /// It is not committed there.
    pub fn answered(&self, frame: Option<&Frame>, key: u64, first: u64) -> Result<(u64, Group), super::Violation> {
        let landed = frame.and_then(|frame| place_of(frame, key));
        let is_there = landed.as_ref().is_some_and(|(offset, group)| {
            let id = group.header().fence.unwrap_or(0) & !STREAM_BIT;
            let record = self.streams.get(&id).and_then(|it| it.records.get(first as usize));
            record.is_some_and(|record| record.offset == *offset)
        });
        landed.filter(|_| is_there).ok_or_else(|| super::Violation {
            property: "P1",
            detail: format!("append {key:x} was acknowledged at {first} of its stream, but is not there"),
        })
    }

    /// The epoch and the last sequence number that `producer` has committed in stream `id`.
    #[must_use]
    pub fn last_of(&self, id: u64, producer: &Producer) -> Option<(u64, u64)> {
        self.streams.get(&id)?.producers.get(&producer.id).copied()
    }

    /// Checks the answer that this batch of `producer` is stored in stream `id`, at the offset
    /// `first` if the answer names one.
    ///
    /// # Errors
    /// It is not committed there.
    pub fn stored(&self, id: u64, producer: &Producer, first: Option<u64>) -> Checked {
        let key = (producer.id.clone(), producer.epoch, producer.sequence);
        match self.streams.get(&id).and_then(|it| it.batches.get(&key)) {
            Some(at) if first.is_none_or(|first| first == *at) => Ok(()),
            at => violated("P1", format!("stream {id}: {producer:?} is called stored at {first:?}, but is at {at:?}")),
        }
    }

    /// Notes that the append with this key was refused because of the state of the log.
    ///
    /// # Errors
    /// It is committed.
    pub fn refused(&mut self, log: &[Frame], key: u64) -> Checked {
        self.refused.insert(key);
        match log.iter().any(|frame| place_of(frame, key).is_some()) {
            true => violated("P10", format!("append {key:x} to a stream was refused, but is committed")),
            false => Ok(()),
        }
    }

    /// Whether the record at the log offset `offset` belongs to a stream, and no stream has it any
    /// more.
    #[must_use]
    pub fn is_dead(&self, offset: u64) -> bool {
        let is_live = |it: &Known| {
            let at = it.records.binary_search_by_key(&offset, |record| record.offset).ok()?;
            Some(it.dropped.is_none() && at as u64 >= it.first(u64::MAX) && !it.may_lack(at as u64, self.front))
        };
        self.streams.values().filter_map(is_live).max() == Some(false)
    }

    /// Whether stream `id` is closed or does not exist.
    #[must_use]
    pub fn has_ended(&self, id: u64) -> bool {
        self.streams.get(&id).is_none_or(|it| it.closed.is_some() || it.dropped.is_some())
    }

    /// Checks the next offset and the closed state of stream `id` on `node`, whose readable index
    /// is `readable`.
    ///
    /// # Errors
    /// They do not match the log.
    pub fn shows(&self, node: u64, readable: u64, (id, next_offset, is_closed): (u64, u64, bool)) -> Checked {
        let Some(it) = self.streams.get(&id) else {
            return violated("P2", format!("node {node} has stream {id}, which no entry created"));
        };
        // A fork contains records of earlier entries.
        let known = it.records.partition_point(|record| record.index <= readable) as u64;
        if (next_offset, is_closed) == (known, it.closed.is_some_and(|at| at <= readable)) {
            return Ok(());
        }
        violated("P2", format!("node {node} at entry {readable} has {next_offset} records of stream {id}, not {known}"))
    }

    /// Checks the first offset of stream `id` on `node`, whose readable index is `readable`.
    ///
    /// # Errors
    /// It does not match the log.
    pub fn begins(&self, node: u64, readable: u64, id: u64, first_offset: u64) -> Checked {
        let known = self.streams.get(&id).map_or(0, |it| it.first(readable));
        if first_offset == known {
            return Ok(());
        }
        violated("P2", format!("node {node} at entry {readable} begins stream {id} at {first_offset}, not {known}"))
    }

    /// Checks that a plan trims the records that exceed the retention of their stream, and no
    /// others.
    ///
    /// # Errors
    /// It trims more or less.
    pub fn planned(&self, due: &DueStreams, trims: &PlannedTrims) -> Checked {
        for stream in &due.streams {
            let id = stream.info.id;
            let (Some(it), Some(planned)) = (self.streams.get(&id), trims.first_offset(id)) else { continue };
            let Some(records) = it.records.get(..stream.info.next_offset as usize) else { continue };
            let StreamRetention { keep, keep_bytes } = stream.retention();
            if keep == Keep::UntilRead {
                // This checker knows no cursors. The model test checks these trims.
                continue;
            }
            let goes = |(at, record): &(usize, &Record)| {
                let later: usize =
                    records.iter().skip(it.inherited.max(at + 1)).map(|it| it.meta.len() + it.payload.len()).sum();
                let age = Duration::from_millis(due.time_ms.unwrap_or(0).saturating_sub(record.timestamp_ms));
                let is_gone = (*at as u64) < stream.first_offset().0 || record.offset < due.log_first.0;
                is_gone
                    || matches!(keep, Keep::For(most) if age > most)
                    || keep_bytes.is_some_and(|keep| later as u64 >= keep)
            };
            let expected = StreamOffset(records.iter().enumerate().take_while(goes).count() as u64);
            // Compacted records do not count for the size, and their gaps are not trimmed.
            if planned > expected || (planned < expected && !it.has_asked_to_compact) {
                return violated("retention", format!("stream {id} is to begin at {planned}, not at {expected}"));
            }
        }
        Ok(())
    }

    /// The timestamp of the record at `offset` of stream `id`; the highest possible one at its end.
    #[must_use]
    pub fn timestamp(&self, id: u64, offset: u64, clock: Clock) -> i64 {
        self.streams.get(&id).and_then(|it| it.records.get(offset as usize)).map_or(i64::MAX, |it| it.timestamp(clock))
    }

    /// Checks the result of a search by time on a node whose log begins at `log_first`.
    ///
    /// # Errors
    /// It is not the record that `query` asks for.
    pub fn found(
        &self,
        stream: &Stream,
        log_first: u64,
        (clock, query): (Clock, TimeQuery),
        found: Option<TimedOffset>,
    ) -> Checked {
        let id = stream.info.id;
        let records = self.streams.get(&id).map(|it| &it.records[..]).unwrap_or_default();
        let kept = (0..stream.info.next_offset).zip(records).skip(stream.first_offset().0 as usize);
        let kept = kept.filter(|(_, record)| record.offset >= log_first);
        let is_there = |offset| found.is_some_and(|found| found.offset.0 == offset) || !self.may_lack(id, offset);
        let kept = kept.filter(|(offset, _)| is_there(*offset));
        let mut kept = kept.map(|(offset, record)| TimedOffset {
            offset: StreamOffset(offset),
            timestamp_ms: record.timestamp(clock),
        });
        let since = match query {
            TimeQuery::Since(since) => since,
            TimeQuery::Highest => kept.clone().map(|it| it.timestamp_ms).fold(0, i64::max),
        };
        match kept.find(|it| it.timestamp_ms >= since) {
            expected if expected == found => Ok(()),
            expected => {
                violated("P4", format!("stream {id}: {query:?} by {clock:?} finds {found:?}, not {expected:?}"))
            }
        }
    }

    /// The log offset and the payload of each record of the stream `id`.
    pub fn records(&self, id: u64) -> impl Iterator<Item = (u64, &Bytes)> {
        self.streams.get(&id).into_iter().flat_map(|known| &known.records).map(|it| (it.offset, &it.payload))
    }

    /// Checks a step of a reader of stream `id` that needs the record `next`. On the node, the log
    /// begins at `first_offset` and the stream at `floor`. Returns the reader's next record.
    ///
    /// # Errors
    /// The step is not the next one.
    pub fn given(
        &self,
        id: u64,
        next: u64,
        step: &StreamStep,
        (first_offset, floor): (u64, u64),
    ) -> Result<u64, super::Violation> {
        let wrong =
            |what: String| super::Violation { property: "P4", detail: format!("stream {id} at {next}: {what}") };
        let records = self.streams.get(&id).map(|it| &it.records[..]).unwrap_or_default();
        let at = |number: u64| records.get(number as usize);
        match step {
            StreamStep::Trimmed { from: StreamOffset(from), to: StreamOffset(to) } => {
                let is_true = *from == next
                    && *to >= floor.max(next + 1)
                    && to.checked_sub(1).and_then(at).is_some_and(|last| *to == floor || last.offset < first_offset)
                    && at(*to).is_none_or(|first| first.offset >= first_offset || self.may_lack(id, *to));
                is_true.then_some(*to).ok_or_else(|| wrong(format!("{from} to {to} were not trimmed")))
            }
            _ if next < floor => Err(wrong(format!("records before {floor} are trimmed"))),
            StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => {
                let (mut next, end) =
                    (next, if let StreamStep::Compacted { to, .. } = step { Some(to.0) } else { None });
                let is_gap = |from: u64, to: u64| (from..to).all(|at| end.is_some() && self.may_lack(id, at));
                for (number, record) in frames.iter().flat_map(Frame::records).flatten() {
                    if !is_gap(next, number) || at(number).is_none_or(|known| known.payload != record.payload()) {
                        return Err(wrong(format!("record {number} comes, or is not what was written")));
                    }
                    next = next.max(number + 1);
                }
                let end = end.unwrap_or(next);
                is_gap(next, end).then_some(end).ok_or_else(|| wrong(format!("{next} to {end} were not compacted")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};

    use super::super::testing::frame;
    use super::*;

    fn append(head: &StreamHead, key: u64) -> Frame {
        let mut builder = GroupBuilder::new();
        let mut meta = head.encode();
        StreamHead::set_highest_timestamp(&mut meta, 0);
        builder.push(&meta, b"a").expect("within the size limits");
        let spec = GroupHeaderSpec {
            session: Some(key),
            sequence: Some(1),
            fence: Some(STREAM_BIT | 1),
            ..Default::default()
        };
        frame(None, 1, &[builder.finish(spec)])
    }

    fn streams() -> Streams {
        Streams { streams: BTreeMap::from([(1, Known::default())]), made: 1, ..Streams::default() }
    }

    #[test]
    fn a_gap_and_a_lost_append_are_seen() {
        let mut streams = streams();
        streams.committed(&append(&StreamHead::default(), 1)).expect("first append");
        let second = StreamHead { number: 1, previous: 1, ..StreamHead::default() };
        streams.committed(&append(&StreamHead { number: 2, ..second.clone() }, 2)).expect_err("a gap");
        streams
            .committed(&append(&StreamHead { previous: 0, ..second.clone() }, 2))
            .expect_err("wrong previous append");
        streams.committed(&append(&StreamHead { closes: true, ..second.clone() }, 2)).expect("second append");
        streams.committed(&append(&StreamHead { number: 2, ..second }, 3)).expect_err("stream is closed");
        streams.shows(1, 1, (1, 2, true)).expect("correct state");
        streams.shows(1, 1, (1, 1, true)).expect_err("append is missing");
    }

    #[test]
    fn a_producer_that_lands_twice_and_a_refused_append_are_seen() {
        let mut streams = streams();
        let producer = Some(Producer { id: "p".to_owned(), epoch: 1, sequence: 0 });
        let head = StreamHead { producer, ..StreamHead::default() };
        streams.committed(&append(&head, 1)).expect("first append");
        streams.committed(&append(&StreamHead { number: 1, previous: 1, ..head }, 2)).expect_err("duplicate");
        streams.refused(&[], 3).expect("not committed");
        streams.committed(&append(&StreamHead::default(), 3)).expect_err("committed despite the refusal");
    }
}
