//! `Fetch`. A connection keeps a feed for each partition, so that a consumer who continues where
//! the last answer ended costs no search in the log. There are no fetch sessions: every answer has
//! every partition of its request.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use futures_util::future::select_all;
use graven_frame::Frame;
use graven_net::server::{Feed as _, FeedItem, Start, SubscribeRequest};
use graven_net::tls::Access;
use graven_node::handle::{Charge, Partition, StreamFeed};
use graven_protocol::streams::StreamStart;
use tokio::time::{Instant, timeout_at};

use super::batch::{BatchBuilder, Clock, HEADER_BYTES};
use super::errors::{Code, Error};
use super::produce::DELETED_MAX;
use super::session::{Lookup, Session};
use super::settings::clock;
use super::wire::{Decoded, Reader, Writer};

/// Maximum size of the records of one answer, unless its first record is larger.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Upper bound of the bytes that Kafka's format adds to a record's payload and metadata.
const RECORD_OVERHEAD_BYTES: usize = 48;
/// After a smaller answer, the consumer is probably near the end, where reads are cheap.
const READ_AHEAD_BYTES_MIN: usize = 128 << 10;
const WAIT_MS_MAX: i32 = 60_000;
/// A feed that no fetch has used for this long is closed by the next one.
const UNUSED_MAX: Duration = Duration::from_secs(30);

/// The partitions that a connection fetches from, by topic and number.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    open: HashMap<(String, i32), PartitionReader>,
    /// Number of fetches so far. Each begins with another partition, so that none starves.
    fetches: usize,
    /// The consumer's offsets in partitions of deleted topics, which may be created again.
    deleted: HashMap<(String, i32), u64>,
}

#[derive(Debug)]
struct PartitionReader {
    feed: StreamFeed,
    clock: Clock,
    /// The offset of the next record to return.
    next: u64,
    /// What the feed has delivered beyond the last answer.
    frames: VecDeque<Frame>,
    /// The partition's first offset when the feed was opened, which includes trims of the whole
    /// log.
    first_offset: u64,
    used: Instant,
    /// `None` if the port has no room to keep this reader for the next fetch.
    kept: Option<Charge>,
}

/// One partition of a fetch.
#[derive(Debug)]
struct Wanted<'a> {
    topic: &'a str,
    number: i32,
    offset: u64,
    max_bytes: usize,
    reader: Result<PartitionReader, Code>,
    batch: BatchBuilder,
}

impl Readers {
    pub(crate) async fn fetch(&mut self, session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
        let size = |bytes: i32| usize::try_from(bytes).unwrap_or(0).min(ANSWER_BYTES_MAX);
        let (_replica, wait_ms, min_bytes, max_bytes) =
            (from.i32()?, from.i32()?, size(from.i32()?), size(from.i32()?));
        let is_read_committed = from.bool()?;
        let (session_id, _epoch) = from.since(7, |from| Ok((from.i32()?, from.i32()?)))?.unwrap_or_default();
        let topics = from.topics(|from| {
            let (_leader_epoch, offset, _start) =
                (from.since(9, Reader::i32)?, from.i64()?, from.since(5, Reader::i64)?);
            Ok((offset.cast_unsigned(), size(from.i32()?)))
        })?;
        if session_id != 0 {
            to.i32(0).i16(Code::FetchSessionIdNotFound as i16).i32(0).i32(0);
            return Ok(());
        }
        let deadline = Instant::now() + Duration::from_millis(wait_ms.clamp(0, WAIT_MS_MAX) as u64);
        let (mut wanted, mut lookup) = (Vec::new(), session.lookup());
        for (topic, partitions) in &topics {
            for &(number, (offset, max_bytes)) in partitions {
                let reader = self.reader(session, &mut lookup, (topic, number), offset).await;
                let batch = BatchBuilder::new(reader.as_ref().map(|reader| reader.clock).unwrap_or_default());
                wanted.push(Wanted { topic, number, offset, max_bytes, reader, batch });
            }
        }
        self.fetches += 1;
        gather(&mut wanted, self.fetches, (min_bytes, max_bytes), deadline).await;
        self.open.retain(|_, reader| reader.used.elapsed() < UNUSED_MAX);
        self.maybe_read_ahead(&mut wanted);
        let mut wanted = wanted.into_iter();
        to.throttle_since(1).since(7, |to| to.i16(0).i32(0)).topics(topics, |to, _| {
            let Some(Wanted { topic, number, offset, mut reader, batch, .. }) = wanted.next() else { return to };
            let (first, end) = reader.as_mut().ok().and_then(PartitionReader::bounds).unwrap_or((-1, -1));
            // Without transactions, the last stable offset is the end, and nothing is aborted.
            to.code(&reader).i64(end).i64(end).since(5, |to| to.i64(first)).i32(if is_read_committed { 0 } else { -1 });
            to.since(11, |to| to.i32(-1)).bytes(&if reader.is_ok() { batch.finish(offset) } else { Vec::new() });
            if matches!(reader, Err(Code::UnknownTopicOrPartition)) {
                self.note_deleted((topic.to_owned(), number), offset);
            }
            if let Some(reader) = reader.ok().filter(|reader| reader.kept.is_some()) {
                self.open.insert((topic.to_owned(), number), PartitionReader { used: Instant::now(), ..reader });
            }
            to
        });
        Ok(())
    }

    /// The open reader of a partition if it continues at `offset`, or else a new one. An offset
    /// that the consumer has reached in an earlier topic of this name is out of range, once.
    async fn reader(
        &mut self,
        session: &Session,
        lookup: &mut Lookup<'_>,
        (topic, number): (&str, i32),
        offset: u64,
    ) -> Result<PartitionReader, Code> {
        let key = (topic.to_owned(), number);
        if let Some(mut reader) = self.open.remove(&key) {
            if reader.feed.stream().is_none() {
                self.note_deleted(key.clone(), reader.next);
            } else if reader.next == offset {
                return Ok(reader);
            }
        }
        let reader = PartitionReader::open(session, lookup, (topic, number), offset).await?;
        if self.deleted.remove(&key) == Some(offset) && offset > reader.first_offset {
            return Err(Code::OffsetOutOfRange);
        }
        Ok(reader)
    }

    fn note_deleted(&mut self, key: (String, i32), offset: u64) {
        if self.deleted.len() >= DELETED_MAX && !self.deleted.contains_key(&key) {
            self.deleted.clear();
        }
        self.deleted.insert(key, offset);
    }

    /// Reads ahead for a consumer that is catching up, while it processes this answer. To bound the
    /// memory, a connection has one such read, and none while it holds a full answer's records.
    fn maybe_read_ahead(&self, wanted: &mut [Wanted<'_>]) {
        let readers = || self.open.values().chain(wanted.iter().filter_map(|it| it.reader.as_ref().ok()));
        let held_bytes: usize = readers().map(PartitionReader::held_bytes).sum();
        if held_bytes >= ANSWER_BYTES_MAX || readers().any(|reader| reader.feed.is_reading()) {
            return;
        }
        let Some(largest) = wanted.iter_mut().max_by_key(|it| it.batch.len()) else { return };
        if let Ok(reader) = &mut largest.reader
            && reader.kept.is_some()
            && largest.batch.len() >= READ_AHEAD_BYTES_MIN
        {
            reader.feed.read_ahead(largest.batch.len());
        }
    }
}

/// Reads records until there are `min_bytes` of them, no more fit, a partition fails, or the time
/// is over. The partition at `turn` is served first.
async fn gather(wanted: &mut [Wanted<'_>], turn: usize, (min_bytes, max_bytes): (usize, usize), deadline: Instant) {
    let mut total = 0;
    loop {
        let (late, early) = wanted.split_at_mut(turn.checked_rem(wanted.len()).unwrap_or(0));
        let mut is_over = false;
        for Wanted { reader, batch, max_bytes: own, .. } in early.iter_mut().chain(late) {
            let before = batch.len();
            let limit = (*own).min(before + max_bytes.saturating_sub(total));
            let read = match reader {
                Ok(reader) => reader.read(batch, limit, total == 0).await,
                Err(code) => Err(*code),
            };
            total += batch.len() - before;
            match read {
                Ok(is_at_end) => is_over |= !is_at_end,
                Err(code) => (*reader, is_over) = (Err(code), true),
            }
        }
        if is_over || total >= min_bytes || wanted.is_empty() {
            return;
        }
        let changes = wanted.iter_mut().filter_map(|it| it.reader.as_mut().ok()).map(|it| Box::pin(it.feed.changed()));
        if timeout_at(deadline, select_all(changes)).await.is_err() {
            return;
        }
    }
}

/// Opens a feed of a partition. Returns it with the offset of its first record.
pub(crate) async fn open_feed(
    session: &Session,
    partition: &Partition,
    start: StreamStart,
) -> Result<(u64, StreamFeed), Error> {
    let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: false, resume: false };
    let opened =
        session.service.read_stream((partition.stream.info.id, start), &request).await.map_err(Error::of_read)?;
    Ok((opened.from, opened.feed))
}

/// The next records of a feed that is not at its stream's end; none if the disk is slow.
pub(crate) async fn next_frames(feed: &mut StreamFeed, max_bytes: usize) -> Result<Vec<Frame>, Code> {
    match feed.next(max_bytes).await {
        FeedItem::Frames(frames) => Ok(frames),
        FeedItem::Trimmed { .. } => Err(Code::OffsetOutOfRange),
        FeedItem::End(failure) => Err(Error::of_read(failure).code),
        FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } | FeedItem::Done => Ok(Vec::new()),
    }
}

impl PartitionReader {
    async fn open(
        session: &Session,
        lookup: &mut Lookup<'_>,
        (topic, number): (&str, i32),
        offset: u64,
    ) -> Result<Self, Error> {
        let Session { port, service, .. } = session;
        let mut partition = lookup.find(topic, number, Access::Read).await?;
        if !(partition.stream.first_offset()..=partition.stream.info.next_offset).contains(&offset) {
            // The consumer will reset its offset, so this must not be an earlier topic of that
            // name.
            partition = lookup.find_current(topic, number, Access::Read).await?;
        }
        let (next, feed) = open_feed(session, &partition, StreamStart::Offset(offset)).await?;
        let first_offset = service.first_offset(&partition).await.map_err(Error::of_read)?;
        let kept = port.open_partitions.try_one(&service.caller.name);
        let clock = clock(partition.topic.settings());
        Ok(PartitionReader { feed, clock, next, frames: VecDeque::new(), first_offset, used: Instant::now(), kept })
    }

    fn held_bytes(&self) -> usize {
        self.frames.iter().map(Frame::encoded_len).sum()
    }

    /// The partition's first offset and its end.
    fn bounds(&mut self) -> Option<(i64, i64)> {
        let stream = self.feed.stream()?;
        Some((stream.first_offset().max(self.first_offset) as i64, stream.info.next_offset as i64))
    }

    /// Adds the available records to `batch` while it stays within `limit`. With `is_first`, it
    /// takes one record of any size, or the consumer could not go on. Returns whether all were
    /// added.
    async fn read(&mut self, batch: &mut BatchBuilder, limit: usize, is_first: bool) -> Result<bool, Code> {
        loop {
            let stream = self.feed.stream().ok_or(Code::UnknownTopicOrPartition)?;
            if self.next < stream.first_offset() {
                return Err(Code::OffsetOutOfRange);
            }
            if self.next >= stream.info.next_offset {
                return Ok(true);
            }
            let needs_one = is_first && batch.len() == 0;
            if self.frames.is_empty() && (needs_one || batch.len() + HEADER_BYTES < limit) {
                self.frames = next_frames(&mut self.feed, limit.saturating_sub(batch.len()).max(1)).await?.into();
                batch.reserve(limit.min(batch.len() + self.held_bytes()));
            }
            let Some(frame) = self.frames.front() else { return Ok(false) };
            let (mut offset, appended_ms) = (frame.header().base_offset, frame.header().timestamp_ms);
            for group in frame.groups() {
                let group = group.map_err(|_| Code::KafkaStorageError)?;
                let skipped = usize::try_from(self.next.saturating_sub(offset)).unwrap_or(usize::MAX);
                for record in group.records().skip(skipped) {
                    let meta = record.meta();
                    let own = meta.len() + record.payload_len() + RECORD_OVERHEAD_BYTES;
                    let size = batch.len() + batch.header_bytes(appended_ms) + own;
                    if size > limit && !(is_first && batch.len() == 0) {
                        return Ok(false);
                    }
                    batch.push(&meta, &record.payload(), appended_ms);
                    self.next += 1;
                }
                offset += u64::from(group.header().count);
            }
            self.frames.pop_front();
        }
    }
}
