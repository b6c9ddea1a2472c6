//! State of a single stream, and validation of its appends.
//!
//! A *place* is the log offset of an append group's first record plus one; 0 means none.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_net::protocol::streams::{Producer, StreamAttributes, StreamHead, StreamInfo, StreamSource, is_stream_name};

use crate::codec::{Fields, put_varint};

/// Maximum number of producers of a stream. New ones are then refused; none is evicted.
pub const PRODUCERS_MAX: usize = 1024;
/// Maximum depth of forks.
pub const SOURCES_MAX: usize = 64;

/// Size of a stream in a checkpoint without strings and lists, and size of the elements of each
/// list.
const ROW_BYTES: usize = 88;
const LIMIT_BYTES: usize = 12;
const PRODUCER_BYTES: usize = 12;

/// The part of a source stream that belongs to its fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Id of the source stream.
    pub id: u64,
    /// End of that part: all records before this offset, and this many bytes of the record at it.
    pub end: (u64, u32),
}

type Producers = BTreeMap<String, (u64, u64)>;

/// A stream. Its memory use is kept small, because there may be very many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    /// The stream's name, shared with the table's indexes.
    pub(super) name: Arc<str>,
    /// The information that clients can query.
    pub info: StreamInfo,
    groups: u64,
    /// Number (from 1) and place of the groups that later ones may link to: the newest group, and
    /// those whose numbers result from clearing its lowest bits. The newest one is last.
    places: Vec<(u64, u64)>,
    producers: Option<Arc<Producers>>,
    /// Size of the producers in a checkpoint.
    producer_bytes: usize,
    /// The producer whose append closed the stream.
    pub closed_by: Option<Producer>,
    /// The last order string of an append.
    pub order: String,
    /// The source of a fork, followed by that stream's own sources.
    pub sources: Vec<Limit>,
    /// Number of existing forks of this stream.
    pub(super) forks: u32,
}

impl Stream {
    pub(super) fn new(id: u64, name: &str, attributes: &StreamAttributes, is_closed: bool, now_ms: u64) -> Stream {
        let info = StreamInfo {
            name: name.to_owned(),
            id,
            attributes: attributes.clone(),
            next_offset: 0,
            bytes: 0,
            is_closed,
            used_ms: now_ms,
            source: None,
            is_dropped: false,
        };
        Stream {
            name: name.into(),
            info,
            groups: 0,
            places: Vec::new(),
            producers: None,
            producer_bytes: 0,
            closed_by: None,
            order: String::new(),
            sources: Vec::new(),
            forks: 0,
        }
    }

    /// Makes this new stream a fork of `parent`, starting with its records.
    pub(super) fn fork(&mut self, source: StreamSource, parent: &Stream) {
        let end = (source.offset, source.bytes);
        let earlier = parent.sources.iter().map(|limit| Limit { end: limit.end.min(end), ..*limit });
        self.sources = std::iter::once(Limit { id: source.id, end }).chain(earlier).collect();
        self.info.next_offset = source.next_offset();
        self.info.source = Some(source);
        // A virtual group 0, so that the first groups link to the source.
        self.places.extend((source.place > 0).then_some((0, source.place)));
    }

    /// Whether `source` is a valid fork position in this stream.
    pub(crate) fn has(&self, source: &StreamSource) -> bool {
        source.next_offset() <= self.info.next_offset && source.place <= self.newest()
    }

    /// The place of the newest group; 0 if there is none.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.places.last().map_or(0, |(_, place)| *place)
    }

    /// The expiry time in milliseconds since the epoch; `None` if the stream does not expire.
    #[must_use]
    pub fn end_ms(&self) -> Option<u64> {
        if self.info.is_dropped {
            return None;
        }
        let StreamAttributes { ttl_seconds, expires_ms, .. } = &self.info.attributes;
        let by_use = ttl_seconds.map(|ttl| self.info.used_ms + u64::from(ttl) * 1000);
        by_use.into_iter().chain(*expires_ms).min()
    }

    /// Adds a group whose first record has the log offset `at`.
    pub(super) fn append(&mut self, head: &StreamHead, (count, bytes): (u32, usize), at: u64, now_ms: u64) {
        self.groups += 1;
        let further = self.groups & (self.groups - 1);
        while self.places.last().is_some_and(|(number, _)| *number > further) {
            self.places.pop();
        }
        // Avoids spare capacity, because most streams have few appends.
        self.places.reserve_exact(1);
        self.places.push((self.groups, at + 1));
        self.info.next_offset += u64::from(count);
        self.info.bytes += bytes as u64;
        self.info.used_ms = now_ms;
        self.take(head.producer.as_ref(), head.closes);
        if !head.order.is_empty() {
            self.order.clone_from(&head.order);
        }
    }

    /// The last epoch and sequence number of a producer.
    #[must_use]
    pub fn producer(&self, id: &str) -> Option<(u64, u64)> {
        self.producers.as_ref()?.get(id).copied()
    }

    /// Records the producer's position, and closes the stream if `closes`.
    pub(super) fn take(&mut self, producer: Option<&Producer>, closes: bool) {
        if let Some(producer) = producer {
            let producers = Arc::make_mut(self.producers.get_or_insert_default());
            if producers.insert(producer.id.clone(), (producer.epoch, producer.sequence)).is_none() {
                self.producer_bytes += producer.id.len() + PRODUCER_BYTES;
            }
        }
        if closes && !self.info.is_closed {
            self.info.is_closed = true;
            self.closed_by = producer.cloned();
        }
    }

    /// The places that the next group links to: the newest group, and an earlier one.
    pub(super) fn next_places(&self) -> (u64, u64) {
        let next = self.groups + 1;
        let further = next & (next - 1);
        let jump = self.places.iter().find(|(number, _)| *number == further).map_or(0, |(_, place)| *place);
        (self.newest(), jump)
    }

    /// Approximate size in a checkpoint.
    pub(super) fn cost(&self) -> usize {
        let Stream { info, order, sources, producer_bytes, closed_by, .. } = self;
        let texts = info.name.len() + info.attributes.content_type.len() + order.len();
        let closer = closed_by.as_ref().map_or(0, |by| by.id.len() + PRODUCER_BYTES);
        ROW_BYTES + texts + producer_bytes + closer + LIMIT_BYTES * sources.len()
    }

    /// Growth of [`Stream::cost`] by an append.
    pub(super) fn growth(&self, head: &StreamHead) -> usize {
        let producer = |producer: &Producer| {
            let is_new = self.producer(&producer.id).is_none();
            (producer.id.len() + PRODUCER_BYTES) * (usize::from(is_new) + usize::from(head.closes))
        };
        head.order.len().saturating_sub(self.order.len()) + head.producer.as_ref().map_or(0, producer)
    }

    /// Encodes the stream for a checkpoint; see `snapshot/FORMAT.md`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Stream { info, groups, places, producers, closed_by, order, sources, forks, .. } = self;
        put_text(&info.name, out);
        put_text(&info.attributes.content_type, out);
        put_text(order, out);
        let flags = [info.is_closed, info.is_dropped, closed_by.is_some(), info.source.is_some()];
        out.push(flags.iter().rev().fold(0, |flags, flag| flags << 1 | u8::from(*flag)));
        let (ttl, expires) = (info.attributes.ttl_seconds.unwrap_or(0), info.attributes.expires_ms.unwrap_or(0));
        for number in
            [info.id, info.next_offset, info.bytes, info.used_ms, ttl.into(), expires, (*forks).into(), *groups]
        {
            put_varint(out, number);
        }
        let mut later = 0;
        for (_, place) in places.iter().rev().filter(|(number, _)| *number > 0) {
            put_varint(out, place.abs_diff(later));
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
                [*id, *offset, (*bytes).into()].into_iter().for_each(|number| put_varint(out, number));
            }
            put_varint(out, source.place);
        }
    }

    /// Decodes the output of [`Stream::encode`].
    pub(super) fn decode(from: &mut Fields<'_>) -> Option<Stream> {
        let name = read_text(from).filter(|name| is_stream_name(name))?;
        let (content_type, order) = (read_text(from)?, read_text(from)?);
        let [flags @ 0..16] = *from.bytes(1)?.first_chunk::<1>()? else { return None };
        let [is_closed, is_dropped, has_closer, is_fork] = [1, 2, 4, 8].map(|flag| flags & flag > 0);
        let (id, next_offset, bytes) = (from.varint_u64()?, from.varint_u64()?, from.varint_u64()?);
        let (used_ms, ttl, expires) = (from.varint_u64()?, from.varint_u64()?, from.varint_u64()?);
        let (forks, groups) = (u32::try_from(from.varint_u64()?).ok()?, from.varint_u64()?);
        let mut places = Vec::new();
        let (mut number, mut later) = (groups, 0u64);
        // The newest group comes first. Clearing the lowest set bit gives the number of the next
        // one.
        while number > 0 {
            let behind = from.varint_u64()?;
            later = if places.is_empty() { behind } else { later.checked_sub(behind)? };
            places.push((number, later));
            number &= number - 1;
        }
        let count = from.varint_u64().filter(|count| *count <= PRODUCERS_MAX as u64)?;
        let mut producer = || Some((read_text(from)?, (from.varint_u64()?, from.varint_u64()?)));
        let producers = (0..count).map(|_| producer()).collect::<Option<BTreeMap<_, _>>>()?;
        let closer = if has_closer { Some(producer()?) } else { None };
        let (mut sources, mut source) = (Vec::new(), None);
        if is_fork {
            for _ in 0..from.varint_u64().filter(|count| (1..=SOURCES_MAX as u64).contains(count))? {
                let (id, offset) = (from.varint_u64()?, from.varint_u64()?);
                sources.push(Limit { id, end: (offset, from.varint_u64()?.try_into().ok()?) });
            }
            let Limit { id, end: (offset, bytes) } = *sources.first()?;
            let place = from.varint_u64()?;
            places.extend((place > 0).then_some((0, place)));
            source = Some(StreamSource { id, offset, bytes, place });
        }
        places.reverse();
        let ttl_seconds = Some(u32::try_from(ttl).ok()?).filter(|ttl| *ttl > 0);
        let attributes = StreamAttributes { content_type, ttl_seconds, expires_ms: Some(expires).filter(|at| *at > 0) };
        let info = StreamInfo { name, id, attributes, next_offset, bytes, is_closed, used_ms, source, is_dropped };
        let producer_bytes = producers.keys().map(|id| id.len() + PRODUCER_BYTES).sum();
        let closed_by = closer.map(|(id, (epoch, sequence))| Producer { id, epoch, sequence });
        let producers = (!producers.is_empty()).then(|| Arc::new(producers));
        let name = info.name.as_str().into();
        Some(Stream { name, info, groups, places, producers, producer_bytes, closed_by, order, sources, forks })
    }

    /// Checks whether the stream accepts an append.
    ///
    /// # Errors
    /// The stream is closed, or the append has the wrong producer sequence or order.
    pub fn judge(&self, head: &StreamHead) -> Result<(), StreamRefusal> {
        if self.info.is_closed {
            let last = |producer: &Producer| self.producer(&producer.id).filter(|(epoch, _)| *epoch == producer.epoch);
            let repeated = head.producer.as_ref().and_then(|it| last(it).filter(|(_, last)| it.sequence <= *last));
            return Err(repeated.map_or(StreamRefusal::Closed, |(_, sequence)| StreamRefusal::Repeated { sequence }));
        }
        if let Some(producer) = &head.producer {
            let known = self.producer(&producer.id);
            match known {
                Some((epoch, _)) if producer.epoch < epoch => return Err(StreamRefusal::OldEpoch { epoch }),
                Some((epoch, last)) if producer.epoch == epoch && producer.sequence <= last => {
                    return Err(StreamRefusal::Repeated { sequence: last });
                }
                Some((epoch, last)) if producer.epoch == epoch && producer.sequence > last + 1 => {
                    return Err(StreamRefusal::Gap { expected: last + 1 });
                }
                Some((epoch, _)) if producer.epoch > epoch && producer.sequence > 0 => {
                    return Err(StreamRefusal::EpochBegins);
                }
                None if producer.sequence > 0 => return Err(StreamRefusal::Gap { expected: 0 }),
                None if self.producers.as_ref().is_some_and(|known| known.len() >= PRODUCERS_MAX) => {
                    return Err(StreamRefusal::TooManyProducers);
                }
                _ => {}
            }
        }
        if !head.order.is_empty() && !self.order.is_empty() && head.order.as_bytes() <= self.order.as_bytes() {
            return Err(StreamRefusal::Order);
        }
        Ok(())
    }
}

/// Why a stream rejects an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRefusal {
    /// The stream is closed.
    Closed,
    /// The producer has already started a later epoch.
    OldEpoch {
        /// The producer's current epoch.
        epoch: u64,
    },
    /// The producer's append is already in the stream.
    Repeated {
        /// The last sequence number of the epoch.
        sequence: u64,
    },
    /// An earlier append of the producer is missing.
    Gap {
        /// The sequence number that the producer must send next.
        expected: u64,
    },
    /// A new epoch must start with sequence number 0.
    EpochBegins,
    /// The limit of producers per stream is reached.
    TooManyProducers,
    /// The order string is not greater than that of the last append.
    Order,
}

pub(super) fn read_flag(from: &mut Fields<'_>) -> Option<bool> {
    match *from.bytes(1)?.first_chunk::<1>()? {
        [0] => Some(false),
        [1] => Some(true),
        _ => None,
    }
}

pub(super) fn put_source(source: Option<&StreamSource>, out: &mut Vec<u8>) {
    out.push(u8::from(source.is_some()));
    if let Some(StreamSource { id, offset, bytes, place }) = source {
        [id, offset, place].into_iter().for_each(|number| out.extend(number.to_le_bytes()));
        out.extend(bytes.to_le_bytes());
    }
}

pub(super) fn read_source(from: &mut Fields<'_>) -> Option<Option<StreamSource>> {
    if !read_flag(from)? {
        return Some(None);
    }
    let (id, offset, place) = (from.u64()?, from.u64()?, from.u64()?);
    Some(Some(StreamSource { id, offset, bytes: from.u32()?, place }))
}

pub(super) fn put_producer(producer: Option<&Producer>, out: &mut Vec<u8>) {
    out.push(u8::from(producer.is_some()));
    if let Some(Producer { id, epoch, sequence }) = producer {
        out.extend(epoch.to_le_bytes());
        out.extend(sequence.to_le_bytes());
        put_text(id, out);
    }
}

pub(super) fn read_producer(from: &mut Fields<'_>) -> Option<Option<Producer>> {
    if !read_flag(from)? {
        return Some(None);
    }
    let (epoch, sequence) = (from.u64()?, from.u64()?);
    Some(Some(Producer { id: read_text(from)?, epoch, sequence }))
}

pub(super) fn put_text(text: &str, out: &mut Vec<u8>) {
    out.extend((text.len() as u16).to_le_bytes());
    out.extend(text.as_bytes());
}

pub(super) fn read_text(from: &mut Fields<'_>) -> Option<String> {
    let len = u16::from_le_bytes(*from.bytes(2)?.first_chunk::<2>()?);
    std::str::from_utf8(from.bytes(len.into())?).ok().map(str::to_owned)
}

pub(super) fn put_attributes(attributes: &StreamAttributes, out: &mut Vec<u8>) {
    out.extend(attributes.ttl_seconds.unwrap_or(0).to_le_bytes());
    out.extend(attributes.expires_ms.unwrap_or(0).to_le_bytes());
    put_text(&attributes.content_type, out);
}

pub(super) fn read_attributes(from: &mut Fields<'_>) -> Option<StreamAttributes> {
    let ttl_seconds = Some(from.u32()?).filter(|ttl| *ttl > 0);
    let expires_ms = Some(from.u64()?).filter(|at| *at > 0);
    Some(StreamAttributes { content_type: read_text(from)?, ttl_seconds, expires_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_of_producers_are_taken_once_and_in_order() {
        let mut row = Stream::new(1, "a", &StreamAttributes::default(), false, 0);
        let head = |epoch, sequence| {
            let producer = Some(Producer { id: "p".to_owned(), epoch, sequence });
            StreamHead { producer, ..StreamHead::default() }
        };
        let take = |row: &mut Stream, head: StreamHead| row.judge(&head).map(|()| row.append(&head, (1, 1), 0, 0));
        assert_eq!(take(&mut row, head(3, 1)), Err(StreamRefusal::Gap { expected: 0 }));
        assert_eq!(take(&mut row, head(3, 0)), Ok(()));
        assert_eq!(take(&mut row, head(3, 0)), Err(StreamRefusal::Repeated { sequence: 0 }));
        assert_eq!(take(&mut row, head(3, 2)), Err(StreamRefusal::Gap { expected: 1 }));
        assert_eq!(take(&mut row, head(2, 1)), Err(StreamRefusal::OldEpoch { epoch: 3 }));
        assert_eq!(take(&mut row, head(4, 1)), Err(StreamRefusal::EpochBegins));
        assert_eq!(take(&mut row, StreamHead { closes: true, ..head(4, 0) }), Ok(()));
        assert_eq!(take(&mut row, head(4, 0)), Err(StreamRefusal::Repeated { sequence: 0 }));
        assert_eq!(take(&mut row, head(4, 1)), Err(StreamRefusal::Closed));
        assert_eq!(take(&mut row, StreamHead::default()), Err(StreamRefusal::Closed));
    }
}
