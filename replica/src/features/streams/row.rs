//! State of a single stream, and validation of its appends.
//!
//! A *place* is the [`LogPosition`] of an append group.

mod encoding;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use graven_protocol::record_time::NO_TIMESTAMP;
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::streams::{
    Producer, ProducerRef, StreamAttributes, StreamHead, StreamHeadRef, StreamInfo, StreamSource,
};
use graven_protocol::topics::Settings;

use super::entry::Topic;
use super::front::{Front, Mark, Reading};
use super::removals::Removals;
use super::schedule::Schedule;
use crate::effect::values::StreamRefusal;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::shares::{Owner, Submitter};

/// Maximum number of producers of a stream. Further producers are refused; existing producers are
/// never evicted.
pub const PRODUCERS_MAX: usize = 1024;
/// Maximum length of a chain of forks: a fork of a fork of a stream has length 2.
pub const SOURCES_MAX: usize = 64;

/// Approximate size of a stream's fixed fields in a checkpoint.
const ROW_BYTES: usize = 88;
const LIMIT_BYTES: usize = 12;
const PRODUCER_BYTES: usize = 12;

/// The prefix of a source stream that a fork inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Id of the stream from which the records are inherited.
    pub id: u64,
    /// The position in the source stream where the fork branched off. The fork inherits all records
    /// before the offset `end.0`, and the first `end.1` bytes of the record at that offset.
    pub end: (StreamOffset, u32),
}

impl Limit {
    /// The stream offset after the last record that the fork inherits. A fork can branch off in the
    /// middle of a record; that record then counts as inherited.
    pub(crate) fn next_offset(&self) -> StreamOffset {
        self.end.0.saturating_add(u64::from(self.end.1 > 0))
    }
}

/// The compaction state of a stream for which compaction has ever been enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Compaction {
    is_on: bool,
    /// The log position of the stream's newest append when compaction was first enabled.
    since: LogPosition,
    removals: Option<Removals>,
}

/// When, and by which request, a stream was created. All zero in stored streams that lack a stamp.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) created_ms: u64,
    /// The random number that the creator has sent; 0 if it has sent none.
    pub(super) nonce: u64,
}

/// The last epoch and sequence number of each producer, by its id.
type Producers = BTreeMap<String, (u64, u64)>;

/// The size of one append to a stream. Bytes count payloads and metadata, but no headers.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppendSize {
    pub(super) count: u32,
    pub(super) bytes: usize,
    pub(super) first_record_bytes: usize,
}

/// A stream. Its memory use is kept small, because there may be very many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    /// The stream's name, shared with the table's indexes.
    pub(super) name: Arc<str>,
    /// The stream's public metadata, which clients can query.
    pub info: StreamInfo,
    /// Number of appends, including trimmed ones.
    groups: u64,
    /// Skip-list state: the serial number and log position of each append that a future append may
    /// link to, oldest first. After 13 appends (binary 1101), these are the appends 8 (1000), 12
    /// (1100) and 13: clearing the lowest set bit of a number gives the number before it.
    places: Vec<(u64, LogPosition)>,
    /// The number of records of the newest append; 0 if it is unknown.
    pub(crate) newest_count: u32,
    /// The stream's highest record timestamp, if the newest append's header stores one. A new fork
    /// inherits the value from its source.
    pub(crate) highest_ms: Option<i64>,
    /// The client that created the stream. The stream counts against this client's quota.
    pub(crate) owner: Owner,
    /// Number of existing forks of this stream.
    pub(super) forks: u32,
    pub(super) stamp: Stamp,
    rare: Option<Box<Rare>>,
    /// Retention settings and trim position. `None` until the stream is trimmed or given a
    /// retention.
    front: Option<Box<Front>>,
}

/// The fields that most streams do not use, boxed separately to keep `Stream` small.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Rare {
    producers: Option<Arc<Producers>>,
    /// Size of the stream's producer state in a checkpoint.
    producer_bytes: usize,
    /// The producer whose append closed the stream.
    closed_by: Option<Producer>,
    /// The newest ordering key. An append may carry such a key, and is refused unless its key is
    /// greater than this one.
    order: String,
    sources: Vec<Limit>,
    /// The topic's partition count and settings. Set only in partition 0, and only if the topic has
    /// several partitions or any settings.
    topic: Option<Arc<Topic>>,
    /// The count and delivery progress of waiting scheduled records. Set only if this is an
    /// internal stream that holds such records for another stream.
    schedule: Option<Arc<Schedule>>,
    compaction: Option<Compaction>,
}

static UNUSED: Rare = Rare {
    producers: None,
    producer_bytes: 0,
    closed_by: None,
    order: String::new(),
    sources: Vec::new(),
    topic: None,
    schedule: None,
    compaction: None,
};

impl Stream {
    pub(crate) fn new(id: u64, name: &str, attributes: &StreamAttributes, is_closed: bool, now_ms: u64) -> Stream {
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
            newest_count: 0,
            highest_ms: None,
            owner: Owner::default(),
            forks: 0,
            stamp: Stamp::default(),
            rare: None,
            front: None,
        }
    }

    /// The stream's name, as a shared string.
    #[must_use]
    pub fn name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    /// The offset that the stream's next record will have.
    #[must_use]
    pub fn next_offset(&self) -> StreamOffset {
        StreamOffset(self.info.next_offset)
    }

    /// Whether the stream may have untrimmed records in a log that begins at `log_first`.
    pub(super) fn may_have_records(&self, log_first: LogOffset) -> bool {
        let is_in_log = self.log_end().is_none_or(|end| end > log_first);
        is_in_log && (self.first_offset() < self.next_offset() || self.forks > 0)
    }

    /// Whether a request with this nonce has created the stream.
    #[must_use]
    pub fn is_created_by(&self, nonce: NonZeroU64) -> bool {
        self.stamp.nonce == nonce.get()
    }

    /// Whether the record at `offset` can have had this timestamp. Only the records that a fork
    /// inherits are older than their stream.
    #[must_use]
    pub fn may_have_had(&self, offset: StreamOffset, timestamp_ms: u64) -> bool {
        let is_inherited = self.info.source.is_some_and(|source| offset.0 < source.next_offset());
        is_inherited || timestamp_ms >= self.stamp.created_ms
    }

    fn rare(&self) -> &Rare {
        self.rare.as_deref().unwrap_or(&UNUSED)
    }

    /// The streams that this one was forked from: its parent first, then the parent's ancestors.
    pub(crate) fn sources(&self) -> &[Limit] {
        &self.rare().sources
    }

    /// The id of the stream that originally received the record just before `offset`. That is this
    /// stream, unless it inherited the record as a fork. If two streams return the same id, they
    /// have the same records before `offset`.
    #[must_use]
    pub fn origin(&self, offset: StreamOffset) -> u64 {
        self.sources().iter().rfind(|limit| offset <= limit.end.0).map_or(self.info.id, |limit| limit.id)
    }

    /// The topic's partition count, if this stream is partition 0 of a topic; otherwise 1.
    #[must_use]
    pub fn partitions(&self) -> u32 {
        self.rare().topic.as_ref().map_or(1, |topic| topic.partitions)
    }

    /// The settings that a Kafka client gave this stream's topic.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        static NONE: Settings = Settings::new();
        self.rare().topic.as_ref().map_or(&NONE, |topic| &topic.settings)
    }

    /// Size of the topic's settings in a checkpoint.
    pub(crate) fn topic_cost(&self) -> usize {
        self.rare().topic.as_deref().map_or(0, Topic::cost)
    }

    pub(super) fn set_topic(&mut self, topic: &Topic) {
        self.rare.get_or_insert_default().topic = Some(Arc::new(topic.clone()));
    }

    /// Whether this stream holds the [scheduled](crate::features::scheduled) records of another
    /// stream.
    pub(crate) fn is_hidden(&self) -> bool {
        self.name.starts_with('/')
    }

    pub(crate) fn schedule(&self) -> Schedule {
        self.rare().schedule.as_deref().copied().unwrap_or_default()
    }

    pub(super) fn set_schedule(&mut self, schedule: Schedule) {
        self.rare.get_or_insert_default().schedule = (schedule.records > 0).then(|| Arc::new(schedule));
    }

    pub(crate) fn reading(&self, slowest: StreamOffset, time_ms: u64) -> Reading {
        self.front.as_ref().map(|front| front.reading(slowest, time_ms)).unwrap_or_default()
    }

    /// Whether the leader compacts this stream.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.rare().compaction.is_some_and(|compaction| compaction.is_on)
    }

    /// Whether compaction has ever been enabled for the stream, so that its offsets may have gaps.
    #[must_use]
    pub fn may_have_gaps(&self) -> bool {
        self.rare().compaction.is_some()
    }

    /// The log position at which compaction was first enabled. Later appends to this stream are
    /// archived in a separate class of files, which only compacted streams use.
    pub(crate) fn compacted_since(&self) -> LogPosition {
        self.rare().compaction.map_or(LogPosition::NONE, |compaction| compaction.since)
    }

    /// Whether the stream is a fork or has forks. Such a stream cannot be compacted, because a fork
    /// shares records with its source.
    pub(crate) fn is_forked(&self) -> bool {
        self.forks > 0 || self.info.source.is_some()
    }

    /// How far compaction has removed records; `None` if it has removed none.
    #[must_use]
    pub fn removals(&self) -> Option<Removals> {
        self.rare().compaction?.removals
    }

    pub(super) fn note_removals(&mut self, removals: Removals) {
        if let Some(compaction) = self.rare.as_mut().and_then(|rare| rare.compaction.as_mut()) {
            compaction.removals.get_or_insert_default().add(removals);
        }
    }

    pub(super) fn set_compacted(&mut self, is_on: bool) {
        if is_on != self.is_compacted() && !self.is_forked() {
            let since = if self.may_have_gaps() { self.compacted_since() } else { self.newest() };
            let removals = self.removals();
            self.rare.get_or_insert_default().compaction = Some(Compaction { is_on, since, removals });
            // Start tracking the log position of the stream's oldest kept record. The log must not
            // be trimmed beyond it just to free space, even if compaction removes that record: a
            // consumer may still resume at its offset.
            self.front.get_or_insert_default();
        }
    }

    pub(super) fn note_read(&mut self, slowest: StreamOffset, now_ms: u64) {
        if let Some(front) = &mut self.front {
            front.note_read(slowest, now_ms);
        }
    }

    /// Whether the stream's cursors decide how far it is trimmed.
    pub(crate) fn is_kept_until_read(&self) -> bool {
        matches!(self.retention().keep, Keep::UntilRead | Keep::AfterRead(_))
    }

    /// The time at which the next records kept by [`Keep::AfterRead`] may be trimmed.
    pub(crate) fn replay_end_ms(&self) -> Option<u64> {
        self.front.as_ref()?.replay_end_ms()
    }

    /// Extends the time for which already read records are kept by `ms` milliseconds, to make up
    /// for an outage.
    pub(super) fn extend_replays(&mut self, ms: u64, now_ms: u64) {
        if let Some(front) = &mut self.front {
            front.exclude_time(ms, now_ms);
        }
    }

    /// The first offset that no trim of this stream has removed. A trim of the whole log may have
    /// removed more.
    #[must_use]
    pub fn first_offset(&self) -> StreamOffset {
        self.front.as_ref().map_or(StreamOffset::ZERO, |front| front.first_offset)
    }

    /// The stream's own retention limits. The default means that the log's retention applies.
    #[must_use]
    pub fn retention(&self) -> StreamRetention {
        self.front.as_ref().map(|front| front.retention).unwrap_or_default()
    }

    pub(crate) fn mark(&self) -> Mark {
        self.front.as_ref().map(|front| front.mark).unwrap_or_default()
    }

    /// Bytes of the stream's untrimmed records, without those inherited from a fork's source.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.info.bytes.saturating_sub(self.mark().bytes_before)
    }

    /// Like [`Stream::kept_bytes`], but without the records before `first_readable`, which a trim
    /// of the log has taken. Assumes that those records had the average size.
    #[must_use]
    pub fn kept_bytes_from(&self, first_readable: StreamOffset) -> u64 {
        if first_readable <= self.first_offset() {
            return self.kept_bytes();
        }

        let first_own = StreamOffset(self.info.source.map_or(0, |source| source.next_offset()));
        let counted_from = self.mark().offset.max(first_own);
        let counted = self.next_offset().since(counted_from);
        let left = self.next_offset().since(first_readable).min(counted);
        (u128::from(self.kept_bytes()) * u128::from(left) / u128::from(counted.max(1))) as u64
    }

    /// The client that created this stream. The leader uses this identity for commands that it
    /// submits on the client's behalf.
    #[must_use]
    pub fn creator(&self) -> Submitter {
        Submitter::for_owner(format!("the creator of stream {}", self.name).into(), self.owner)
    }

    /// Number of appends to this stream, including trimmed ones.
    pub(crate) fn appends(&self) -> u64 {
        self.groups
    }

    /// When the leader must next check this stream for records to trim; see [`Front::due_ms`].
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.front.as_ref()?.due_ms(&self.info)
    }

    /// The log position from which the log must be kept for this stream; see [`Front::pin`].
    pub(super) fn pin(&self) -> Option<LogPosition> {
        self.front.as_ref()?.pin(&self.info)
    }

    /// Subtracts an outage of `ms` milliseconds from the time since the last use.
    pub(super) fn exclude_idle_time(&mut self, ms: u64, now_ms: u64) {
        self.info.used_ms = self.info.used_ms.saturating_add(ms).min(now_ms.max(self.info.used_ms));
    }

    pub(super) fn set_retention(&mut self, retention: StreamRetention) {
        if retention != self.retention() {
            self.front.get_or_insert_default().set_retention(retention);
        }
    }

    pub(super) fn change(&mut self, changes: &StreamChanges, now_ms: u64) {
        let old = self.retention();
        self.set_retention(StreamRetention {
            keep: changes.keep.unwrap_or(old.keep),
            keep_bytes: changes.keep_bytes.unwrap_or(old.keep_bytes),
        });
        if let Some(ttl_seconds) = changes.ttl_seconds {
            self.info.attributes.ttl_seconds = ttl_seconds;
            self.info.attributes.expires_ms = None;
            self.info.used_ms = now_ms;
        }
    }

    pub(crate) fn trim(&mut self, offset: StreamOffset) {
        if offset > self.first_offset() && offset <= self.next_offset() {
            self.front.get_or_insert_default().trim(offset, &self.info);

            // Stored checkpoints have the end of a stream without a stamp only if it is compacted,
            // and a replay must give the same table.
            let is_too_long_for_link = self.newest_count > u32::from(u16::MAX) && self.stamp != Stamp::default();
            if offset == self.next_offset() && (self.may_have_gaps() || is_too_long_for_link) {
                self.front.get_or_insert_default().mark.trimmed_end = self.log_end().unwrap_or(LogOffset::ZERO);
            }
        }
    }

    /// Stores the timestamp of a record that a trim has deleted.
    pub(super) fn note_trimmed(&mut self, last_ms: Option<u64>) {
        if let Some((front, last_ms)) = self.front.as_mut().zip(last_ms) {
            front.trimmed_ms = front.trimmed_ms.max(last_ms);
        }
    }

    /// The timestamp of the last record that the stream's own trims have deleted. It is that of an
    /// earlier record, or `None`, if a trim could not store its time.
    #[must_use]
    pub fn trimmed_ms(&self) -> Option<u64> {
        self.front.as_ref().map(|front| front.trimmed_ms).filter(|ms| *ms > 0)
    }

    /// The log offset after the last record that the stream has trimmed; `None` if it is unknown.
    pub(crate) fn trimmed_end(&self) -> Option<LogOffset> {
        let mark = self.mark();
        (mark.offset == self.first_offset() && mark.trimmed_end > LogOffset::ZERO).then_some(mark.trimmed_end)
    }

    /// The log offset after the stream's last record, if it is known.
    pub(crate) fn log_end(&self) -> Option<LogOffset> {
        let start = self.newest().offset().filter(|_| self.newest_count > 0)?;
        Some(start + u64::from(self.newest_count))
    }

    /// Trims the stream up to `mark.offset`, and stores `mark` as the description of its new first
    /// record. Ignores an outdated `mark`.
    pub(crate) fn advance(&mut self, mark: Mark) {
        if mark != self.mark() && (self.mark().offset..=self.next_offset()).contains(&mark.offset) {
            self.trim(mark.offset);
            self.front.get_or_insert_default().mark = mark;
        }
    }

    /// Makes this new stream a fork of `parent`, so that it begins with the parent's records.
    pub(crate) fn fork(&mut self, source: StreamSource, parent: &Stream) {
        let end = (StreamOffset(source.offset), source.bytes);
        let earlier = parent.sources().iter().map(|limit| Limit { end: limit.end.min(end), ..*limit });
        self.rare.get_or_insert_default().sources =
            std::iter::once(Limit { id: source.id, end }).chain(earlier).collect();
        self.info.next_offset = source.next_offset();
        self.info.source = Some(source);
        self.highest_ms = parent.highest_ms;

        // Link the fork's appends back into the source. For this, the last append that the fork
        // inherits becomes append number 0 in its skip list.
        let place = LogPosition(source.place);
        if place.is_some() {
            self.places.push((0, place));
        }
        if place == parent.newest() {
            let left_out = parent.info.next_offset.saturating_sub(source.next_offset());
            self.newest_count = parent.newest_count.saturating_sub(left_out.try_into().unwrap_or(u32::MAX));
        }
        self.advance(Mark { offset: parent.first_offset(), ..Mark::default() });
        self.note_trimmed(parent.trimmed_ms());
    }

    /// Whether `source` is a valid fork position in this stream.
    pub(crate) fn has(&self, source: &StreamSource) -> bool {
        let is_kept = StreamOffset(source.offset) >= self.first_offset();
        is_kept
            && source.next_offset() <= self.info.next_offset
            && LogPosition(source.place) <= self.newest()
            && !self.may_have_gaps()
    }

    /// Log position of the stream's newest append; [`LogPosition::NONE`] if there is none.
    #[must_use]
    pub fn newest(&self) -> LogPosition {
        self.places.last().map_or(LogPosition::NONE, |(_, place)| *place)
    }

    /// An upper bound on the stream's timestamps so far. The next append's header must not state a
    /// lower maximum, because searches by time need these maxima to be sorted.
    pub(super) fn timestamp_bound(&self) -> i64 {
        if self.first_offset() == self.next_offset() {
            return NO_TIMESTAMP;
        }
        // An append whose header has no highest timestamp is treated as having the timestamp of its
        // log entry, which is at most `used_ms`.
        self.highest_ms.unwrap_or(self.info.used_ms.cast_signed())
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

    /// Returns the stream's new state after an append that starts at the log offset `at`.
    pub(super) fn appended(&self, head: &StreamHeadRef<'_>, size: AppendSize, at: LogOffset, now_ms: u64) -> Stream {
        let groups = self.groups + 1;
        let linkable = self.places.partition_point(|(number, _)| *number <= groups & (groups - 1));
        let mut row = Stream {
            name: Arc::clone(&self.name),
            info: self.info.clone(),
            groups,
            places: [&self.places[..linkable], &[(groups, LogPosition::of(at))]].concat(),
            rare: self.rare.clone(),
            front: self.front.clone(),
            ..*self
        };

        if let Some(front) = row.front.as_mut().filter(|front| front.mark.offset == self.next_offset()) {
            front.mark = Mark {
                place: LogPosition::of(at),
                timestamp_ms: now_ms,
                record_bytes: size.first_record_bytes as u64,
                ..front.mark
            };
        }
        row.info.next_offset += u64::from(size.count);
        row.info.bytes += size.bytes as u64;
        row.info.used_ms = now_ms;

        row.take(head.named_producer(), head.closes);
        if !head.order.is_empty() {
            head.order.clone_into(&mut row.rare.get_or_insert_default().order);
        }
        row
    }

    /// The last epoch and sequence number of a producer.
    #[must_use]
    pub fn producer(&self, id: &str) -> Option<(u64, u64)> {
        self.rare().producers.as_ref()?.get(id).copied()
    }

    /// The ids of the producers that have appended.
    pub(crate) fn producer_ids(&self) -> impl Iterator<Item = &str> {
        self.rare().producers.iter().flat_map(|producers| producers.keys().map(String::as_str))
    }

    /// Stores the producer's latest epoch and sequence number, and closes the stream if `closes`.
    pub(super) fn take(&mut self, producer: Option<ProducerRef<'_>>, closes: bool) {
        if let Some(producer) = producer {
            let rare = self.rare.get_or_insert_default();
            let producers = Arc::make_mut(rare.producers.get_or_insert_default());
            if producers.insert(producer.id.to_owned(), (producer.epoch, producer.sequence)).is_none() {
                rare.producer_bytes += producer.id.len() + PRODUCER_BYTES;
            }
        }

        if closes && !self.info.is_closed {
            self.info.is_closed = true;
            if let Some(rare) = &mut self.rare {
                rare.closed_by =
                    producer.map(|ProducerRef { id, epoch, sequence }| Producer { id: id.into(), epoch, sequence });
            }
        }
    }

    /// The two skip-list links for the next append: the log positions of the newest append, and of
    /// an earlier append.
    pub(super) fn next_places(&self) -> (LogPosition, LogPosition) {
        let next = self.groups + 1;
        let further = next & (next - 1);
        let found = self.places.iter().find(|(number, _)| *number == further);
        let jump = found.map_or(LogPosition::NONE, |(_, place)| *place);
        (self.newest(), jump)
    }

    /// Approximate size in a checkpoint, charged against the stream table's limit. The size omits
    /// the owner, the stamp, the highest timestamp, compaction and the trim state. So it does not
    /// grow with a trim, or with an append that only adds records, and those cannot fail on a full
    /// table.
    pub(crate) fn cost(&self) -> usize {
        let info = &self.info;
        let Rare { order, sources, producer_bytes, closed_by, .. } = self.rare();
        let texts = info.name.len() + info.attributes.content_type.len() + order.len();
        let closer = closed_by.as_ref().map_or(0, |by| by.id.len() + PRODUCER_BYTES);
        let schedule = if self.is_hidden() { Schedule::BYTES_MAX } else { 0 };
        ROW_BYTES + self.topic_cost() + schedule + texts + producer_bytes + closer + LIMIT_BYTES * sources.len()
    }

    /// Bytes that an append with the header `head` would add to this stream's size in a checkpoint.
    pub(super) fn growth(&self, head: &StreamHeadRef<'_>) -> usize {
        let producer = |producer: ProducerRef<'_>| {
            let is_new = self.producer(producer.id).is_none();
            (producer.id.len() + PRODUCER_BYTES) * (usize::from(is_new) + usize::from(head.closes))
        };
        head.order.len().saturating_sub(self.rare().order.len()) + head.named_producer().map_or(0, producer)
    }

    /// Checks whether the stream accepts an append.
    ///
    /// # Errors
    /// The stream is closed, or the append has the wrong producer sequence or order.
    pub fn validate(&self, head: &StreamHead) -> Result<(), StreamRefusal> {
        self.validate_borrowed(&head.borrowed())
    }

    pub(super) fn validate_borrowed(&self, head: &StreamHeadRef<'_>) -> Result<(), StreamRefusal> {
        if self.info.is_closed {
            if let Some(producer) = head.named_producer()
                && let Some((epoch, sequence)) = self.producer(producer.id)
                && producer.epoch == epoch
                && producer.sequence <= sequence
            {
                return Err(StreamRefusal::Repeated { sequence });
            }
            return Err(StreamRefusal::Closed);
        }

        if let Some(producer) = head.named_producer() {
            let known = self.producer(producer.id);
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
                None if self.rare().producers.as_ref().is_some_and(|known| known.len() >= PRODUCERS_MAX) => {
                    return Err(StreamRefusal::TooManyProducers);
                }
                _ => {}
            }
        }

        if !head.order.is_empty() && head.order <= self.rare().order.as_str() {
            return Err(StreamRefusal::Order);
        }
        Ok(())
    }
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
        let take = |row: &mut Stream, head: StreamHead| {
            let size = AppendSize { count: 1, bytes: 1, first_record_bytes: 1 };
            row.validate(&head).map(|()| *row = row.appended(&head.borrowed(), size, LogOffset::ZERO, 0))
        };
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
