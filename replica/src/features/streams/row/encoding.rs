//! The encoding of a stream in a checkpoint: `snapshot/FORMAT.md`, tag 7.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::streams::{Producer, StreamAttributes, StreamInfo, StreamSource};

use super::{Compaction, Limit, PRODUCER_BYTES, PRODUCERS_MAX, Rare, SOURCES_MAX, Stamp, Stream, UNUSED};
use crate::codec::{Fields, put_text, put_varint, read_text};
use crate::features::streams::entry::{Topic, read_name};
use crate::features::streams::front::Front;
use crate::features::streams::removals::Removals;
use crate::features::streams::schedule::Schedule;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::shares::Owner;

/// Checkpoint flag: the stream's encoding includes its highest timestamp.
const HAS_HIGHEST: u8 = 1;
/// Checkpoint flag: compaction has been enabled for the stream at some time.
const HAS_COMPACTION: u8 = 4;
/// Checkpoint flag: compaction has removed records from the stream.
const HAS_REMOVALS: u8 = 8;
/// Checkpoint flag: the number of records of the newest append is known.
const HAS_NEWEST_COUNT: u8 = 16;
/// Checkpoint flag: the encoding includes the log offset at which the stream's trimmed records end.
const HAS_TRIMMED_END: u8 = 32;
/// Checkpoint flag: the encoding includes the time and the nonce of the stream's creation.
const HAS_STAMP: u8 = 64;
/// Checkpoint flag: the encoding includes the timestamp of the last trimmed record.
const HAS_TRIMMED_TIME: u8 = 128;
const KNOWN_EXTENSIONS: u8 =
    HAS_HIGHEST | HAS_COMPACTION | HAS_REMOVALS | HAS_NEWEST_COUNT | HAS_TRIMMED_END | HAS_STAMP | HAS_TRIMMED_TIME;

impl Stream {
    /// Encodes the stream for a checkpoint.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let Stream { info, groups, places, highest_ms, owner, forks, front, .. } = self;
        let Rare { producers, closed_by, order, sources, topic, compaction, .. } = self.rare();
        let newest_count = Some(self.newest_count).filter(|count| *count > 0);
        let trimmed_end = Some(self.mark().trimmed_end.0).filter(|end| *end > 0);
        let stamp = Some(self.stamp).filter(|stamp| *stamp != Stamp::default());
        let extensions = highest_ms.map_or(0, |_| HAS_HIGHEST)
            | compaction.map_or(0, |_| HAS_COMPACTION)
            | self.removals().map_or(0, |_| HAS_REMOVALS)
            | newest_count.map_or(0, |_| HAS_NEWEST_COUNT)
            | trimmed_end.map_or(0, |_| HAS_TRIMMED_END)
            | stamp.map_or(0, |_| HAS_STAMP)
            | self.trimmed_ms().map_or(0, |_| HAS_TRIMMED_TIME);

        put_text(&info.name, out);
        put_text(&info.attributes.content_type, out);
        put_text(order, out);
        let flags = [
            info.is_closed,
            info.is_dropped,
            closed_by.is_some(),
            info.source.is_some(),
            owner.is_some(),
            front.is_some(),
            topic.is_some(),
            extensions > 0,
        ];
        out.push(flags.iter().rev().fold(0, |flags, flag| flags << 1 | u8::from(*flag)));

        let ttl = info.attributes.ttl_seconds.unwrap_or(0);
        let expires = info.attributes.expires_ms.unwrap_or(0);
        for number in
            [info.id, info.next_offset, info.bytes, info.used_ms, ttl.into(), expires, (*forks).into(), *groups]
        {
            put_varint(out, number);
        }

        let mut later = LogPosition::NONE;
        for (_, place) in places.iter().rev().filter(|(number, _)| *number > 0) {
            put_varint(out, place.0.abs_diff(later.0));
            later = *place;
        }

        put_varint(out, producers.as_ref().map_or(0, |producers| producers.len() as u64));
        let last = producers
            .iter()
            .flat_map(|producers| producers.iter())
            .map(|(id, (epoch, sequence))| (id, *epoch, *sequence));
        for (id, epoch, sequence) in last.chain(closed_by.iter().map(|by| (&by.id, by.epoch, by.sequence))) {
            put_text(id, out);
            put_varint(out, epoch);
            put_varint(out, sequence);
        }

        if let Some(source) = info.source {
            put_varint(out, sources.len() as u64);
            for Limit { id, end: (offset, bytes) } in sources {
                for number in [*id, offset.0, (*bytes).into()] {
                    put_varint(out, number);
                }
            }
            put_varint(out, source.place);
        }

        if owner.is_some() {
            owner.encode(out);
        }
        if let Some(front) = front {
            front.encode(out);
        }
        if let Some(topic) = topic {
            topic.encode(out);
        }
        if self.is_hidden() {
            self.schedule().encode(out);
        }

        if extensions > 0 {
            out.push(extensions);
        }
        out.extend(highest_ms.iter().flat_map(|highest_ms| highest_ms.to_le_bytes()));
        if let Some(Compaction { is_on, since, removals }) = compaction {
            put_varint(out, u128::from(since.0) << 1 | u128::from(*is_on));
            if let Some(removals) = removals {
                removals.encode(out);
            }
        }
        for number in newest_count.map(u64::from).into_iter().chain(trimmed_end) {
            put_varint(out, number);
        }
        if let Some(Stamp { created_ms, nonce }) = stamp {
            put_varint(out, created_ms);
            put_varint(out, nonce);
        }
        if let Some(trimmed_ms) = self.trimmed_ms() {
            put_varint(out, trimmed_ms);
        }
    }

    pub(crate) fn decode(from: &mut Fields<'_>) -> Option<Stream> {
        let name = read_name(from)?;
        let content_type = read_text(from)?;
        let order = read_text(from)?;
        let flags = *from.bytes(1)?.first()?;
        let [is_closed, is_dropped, has_closer, is_fork, has_owner, has_front, has_topic, is_extended] =
            [1, 2, 4, 8, 16, 32, 64, 128].map(|flag| flags & flag > 0);

        let id = from.varint_u64()?;
        let next_offset = from.varint_u64()?;
        let bytes = from.varint_u64()?;
        let used_ms = from.varint_u64()?;
        let ttl = from.varint_u64()?;
        let expires = from.varint_u64()?;
        let forks = u32::try_from(from.varint_u64()?).ok()?;
        let groups = from.varint_u64()?;
        let mut places = read_places(from, groups)?;

        let count = from.varint_u64().filter(|count| *count <= PRODUCERS_MAX as u64)?;
        let mut producer = || Some((read_text(from)?, (from.varint_u64()?, from.varint_u64()?)));
        let producers = (0..count).map(|_| producer()).collect::<Option<BTreeMap<_, _>>>()?;
        let closer = if has_closer { Some(producer()?) } else { None };

        let mut sources = Vec::new();
        let mut source = None;
        if is_fork {
            for _ in 0..from.varint_u64().filter(|count| (1..=SOURCES_MAX as u64).contains(count))? {
                let id = from.varint_u64()?;
                let offset = StreamOffset(from.varint_u64()?);
                sources.push(Limit { id, end: (offset, from.varint_u64()?.try_into().ok()?) });
            }
            let Limit { id, end: (offset, bytes) } = *sources.first()?;
            let place = LogPosition(from.varint_u64()?);
            if place.is_some() {
                places.push((0, place));
            }
            source = Some(StreamSource { id, offset: offset.0, bytes, place: place.0 });
        }
        places.reverse();

        let ttl_seconds = Some(u32::try_from(ttl).ok()?).filter(|ttl| *ttl > 0);
        let attributes = StreamAttributes { content_type, ttl_seconds, expires_ms: Some(expires).filter(|at| *at > 0) };
        let info = StreamInfo { name, id, attributes, next_offset, bytes, is_closed, used_ms, source, is_dropped };
        let producer_bytes = producers.keys().map(|id| id.len() + PRODUCER_BYTES).sum();
        let closed_by = closer.map(|(id, (epoch, sequence))| Producer { id, epoch, sequence });
        let producers = (!producers.is_empty()).then(|| Arc::new(producers));
        let name = info.name.as_str().into();

        let owner = if has_owner { Owner::decode(from)? } else { Owner::default() };
        let mut front = if has_front { Some(Box::new(Front::decode(from, StreamOffset(next_offset))?)) } else { None };
        let topic = if has_topic { Some(Arc::new(Topic::decode(from)?)) } else { None };
        let schedule = if info.name.starts_with('/') { Some(Schedule::decode(from)?) } else { None };
        let schedule = schedule.filter(|schedule| schedule.records > 0).map(Arc::new);

        let is_known = |flags: &u8| *flags > 0 && flags & !KNOWN_EXTENSIONS == 0;
        let extensions = if is_extended { from.bytes(1)?.first().copied().filter(is_known)? } else { 0 };
        let highest_ms = if extensions & HAS_HIGHEST > 0 { Some(from.u64()?.cast_signed()) } else { None };
        let compaction = if extensions & HAS_COMPACTION > 0 { Some(from.varint_u64()?) } else { None };
        let removals = if extensions & HAS_REMOVALS > 0 { Some(compaction.and(Removals::decode(from))?) } else { None };
        let compaction =
            compaction.map(|both| Compaction { is_on: both & 1 > 0, since: LogPosition(both >> 1), removals });

        let newest_count = if extensions & HAS_NEWEST_COUNT > 0 { read_positive(from)?.try_into().ok()? } else { 0 };
        if extensions & HAS_TRIMMED_END > 0 {
            front.as_mut()?.mark.trimmed_end = LogOffset(read_positive(from)?);
        }
        let stamp = if extensions & HAS_STAMP > 0 { read_stamp(from)? } else { Stamp::default() };
        if extensions & HAS_TRIMMED_TIME > 0 {
            front.as_mut()?.trimmed_ms = read_positive(from)?;
        }

        let rare = Some(Rare { producers, producer_bytes, closed_by, order, sources, topic, schedule, compaction })
            .filter(|rare| *rare != UNUSED);
        let rare = rare.map(Box::new);
        Some(Stream { name, info, groups, places, newest_count, highest_ms, owner, forks, stamp, rare, front })
    }
}

fn read_stamp(from: &mut Fields<'_>) -> Option<Stamp> {
    Some(Stamp { created_ms: from.varint_u64()?, nonce: from.varint_u64()? }).filter(|stamp| *stamp != Stamp::default())
}

fn read_positive(from: &mut Fields<'_>) -> Option<u64> {
    from.varint_u64().filter(|number| *number > 0)
}

/// Decodes a stream's skip list: the serial numbers and log positions of some of its appends,
/// newest first. `groups` is the stream's total number of appends.
///
/// Only the log positions are stored. The first serial number is `groups`, and clearing the lowest
/// set bit of one number gives the next: for example 13, 12, 8.
fn read_places(from: &mut Fields<'_>, groups: u64) -> Option<Vec<(u64, LogPosition)>> {
    let mut places = Vec::new();
    let mut number = groups;
    let mut place = 0u64;
    while number > 0 {
        let delta = from.varint_u64()?;
        place = if places.is_empty() { delta } else { place.checked_sub(delta)? };
        places.push((number, LogPosition(place)));
        number &= number - 1;
    }
    Some(places)
}
