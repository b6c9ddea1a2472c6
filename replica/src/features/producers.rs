//! The idempotent producers of Kafka's protocol: for each producer and stream, the epoch and the
//! last five batches.
//!
//! A producer numbers its records in each stream from 0, and starts again at 0 with a new epoch. A
//! batch carries the number of its first record. The table has no commands: it is derived from the
//! stream headers of appends. Checkpoint format: `snapshot/FORMAT.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use graven_frame::{Frame, Group, GroupHeader, Kind, RecordRef};
use graven_protocol::levels::stored::HISTORIES_LEVEL;
use graven_protocol::streams::StreamHead;
use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use crate::Replica;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, Values};
use crate::effect::Rejection;
pub use crate::effect::values::BatchRefusal;
use crate::features::streams::entry::{changes_streams, dropped_by};
use crate::features::streams::table::{STREAMS_MAX, StreamAppend, each_append};
use crate::membership::{Members, voids_sessions};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shared_map::SharedMap;
use crate::tables::table::Table;

/// Maximum number of (producer, stream) pairs in the table. Beyond that, the least recently used
/// pair is evicted.
pub const KAFKA_PRODUCERS_MAX: usize = 65_536;
/// Upper bound of the producer table's size in a checkpoint. An encoded integer takes at most 9
/// bytes.
pub(crate) const PRODUCERS_BYTES_MAX: usize =
    KAFKA_PRODUCERS_MAX * (4 * 9 + 1 + RECENT * (2 * 5 + 9)) + STREAMS_MAX * 9 + 3 * 9;
/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 8 * PRODUCERS_BYTES_MAX;
/// Kafka's clients keep at most this many batches of a partition in flight.
const RECENT: usize = 5;
/// Sequence numbers wrap to 0 at this value.
const SEQUENCES: u32 = 1 << 31;
/// A flag bit in a batch's sequence number, which says that the producer has no earlier batch in
/// flight. If the stream has no state for the producer, a batch with this flag is accepted as the
/// producer's first. Only the leader's validation reads this bit.
pub const OLDEST_BIT: u64 = SEQUENCES as u64;

/// Identifies a producer's state in one stream. Checkpoints depend on the order of the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Key {
    stream: u64,
    producer: u64,
}

/// An append of an idempotent producer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProducerBatch {
    key: Key,
    epoch: u64,
    span: Span,
    /// Whether the producer has no earlier batch in flight; see [`OLDEST_BIT`].
    is_oldest: bool,
}

/// The range of a batch's records: the first sequence number, the first stream offset, and the
/// record count.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Span {
    sequence: u32,
    count: u32,
    offset: StreamOffset,
}

/// A producer's epoch and last batches in one stream.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Row {
    epoch: u64,
    /// Log offset of the producer's last batch. It determines the order of eviction.
    used_at: LogOffset,
    recent: Recent,
}

/// A producer's last batches in one stream, oldest first. They are kept in an array, so that adding
/// a batch allocates nothing.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(into = "Vec<Span>", try_from = "Vec<Span>")]
struct Recent {
    len: usize,
    spans: [Span; RECENT],
}

impl Recent {
    fn spans(&self) -> &[Span] {
        &self.spans[..self.len]
    }

    fn push(&mut self, span: Span) {
        if self.len == RECENT {
            self.spans.copy_within(1.., 0);
        } else {
            self.len += 1;
        }
        self.spans[self.len - 1] = span;
    }
}

impl From<Recent> for Vec<Span> {
    fn from(recent: Recent) -> Vec<Span> {
        recent.spans().to_vec()
    }
}

impl TryFrom<Vec<Span>> for Recent {
    type Error = &'static str;

    fn try_from(spans: Vec<Span>) -> Result<Recent, &'static str> {
        if !(1..=RECENT).contains(&spans.len()) {
            return Err("a producer has one to five batches");
        }
        let mut recent = Recent { len: spans.len(), ..Recent::default() };
        recent.spans[..spans.len()].copy_from_slice(&spans);
        Ok(recent)
    }
}

impl ProducerBatch {
    /// `None` unless `append` is from one of Kafka's idempotent producers.
    pub(crate) fn of(append: &StreamAppend<'_>) -> Option<ProducerBatch> {
        let producer = append.head.producer?;
        let sequence = (producer.sequence % u64::from(SEQUENCES)) as u32;
        let span = Span { sequence, count: append.count, offset: StreamOffset(append.head.number) };
        let is_oldest = producer.sequence & OLDEST_BIT != 0;
        let key = Key { stream: append.id, producer: producer.kafka_id()? };
        Some(ProducerBatch { key, epoch: producer.epoch, span, is_oldest })
    }

    /// Like [`ProducerBatch::of`], but takes an append's group header and first record.
    pub(crate) fn of_record(header: &GroupHeader, first: &RecordRef<'_>) -> Option<ProducerBatch> {
        let meta = Some(first.borrowed_meta()).filter(|meta| StreamHead::has_producer(meta))?;
        ProducerBatch::of(&StreamAppend::decode(header, first, &meta)?)
    }

    /// Like [`ProducerBatch::of`], but takes the encoded records of one append.
    pub(crate) fn of_group(group: &Group) -> Option<ProducerBatch> {
        ProducerBatch::of_record(group.header(), &group.first_record())
    }

    /// Returns a copy of this batch with its stream offset set to `offset`.
    pub(crate) fn at(self, offset: StreamOffset) -> ProducerBatch {
        ProducerBatch { span: Span { offset, ..self.span }, ..self }
    }

    pub(crate) fn stream(&self) -> u64 {
        self.key.stream
    }

    pub(crate) fn count(&self) -> u32 {
        self.span.count
    }

    /// The batch's producer id and epoch; `None` if the epoch does not fit Kafka's protocol.
    pub(crate) fn producer(&self) -> Option<ProducerEpoch> {
        Some(ProducerEpoch { id: self.key.producer, epoch: self.epoch.try_into().ok()? })
    }
}

impl Row {
    pub(crate) fn add(&mut self, batch: &ProducerBatch) {
        if batch.epoch != self.epoch {
            self.recent.len = 0;
        }
        self.epoch = batch.epoch;
        self.recent.push(batch.span);
    }

    fn next_sequence(&self) -> u32 {
        self.recent.spans().last().map_or(0, |last| last.sequence.wrapping_add(last.count) % SEQUENCES)
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Producers {
    rows: SharedMap<Key, Row>,
    /// Eviction candidates with their [`Row::used_at`], least recently used last. The list is built
    /// lazily, so that appends need not maintain an LRU order. A row that was used after the list
    /// was built is newer than all candidates.
    oldest: Vec<(LogOffset, Key)>,
    /// The ids of the streams from which a producer's state was evicted.
    evicted: BTreeSet<u64>,
    /// Separates the batches from before the last restore or recovery, which are below this log
    /// offset, from newer ones. A restore can lose the end of the log. So a producer without a
    /// newer batch may have sent batches that this table does not know.
    restored_at: LogOffset,
    /// The range of log offsets in which every batch's producer is still in this table. Only for
    /// monitoring; not stored in checkpoints.
    window: ProducerWindow,
}

/// The range of log offsets in which the producer of every batch is still in the producer table.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ProducerWindow {
    /// The highest log offset of any evicted producer's batch, plus 1; 0 if this node has seen no
    /// eviction.
    pub start: LogOffset,
    /// The log offset of the newest batch of any producer, plus 1.
    pub end: LogOffset,
}

impl Replica {
    /// The range of log offsets in which no idempotent Kafka producer has been forgotten: the
    /// producer of every batch in the range is still in the producer table.
    #[must_use]
    pub fn kafka_producer_window(&self) -> ProducerWindow {
        self.tables.producers.visible().window
    }
}

/// The state of an idempotent producer in one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KafkaProducer {
    pub id: u64,
    pub epoch: u64,
    /// The sequence number of the producer's last record.
    pub last_sequence: u32,
}

impl Producers {
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The idempotent producers of each stream in `streams`, keyed by stream id.
    pub(crate) fn of_streams(&self, streams: &BTreeSet<u64>) -> BTreeMap<u64, Vec<KafkaProducer>> {
        let mut found: BTreeMap<u64, Vec<KafkaProducer>> = BTreeMap::new();
        for (&Key { stream, producer: id }, row) in streams.iter().flat_map(|stream| self.of_stream(*stream)) {
            let last_sequence = row.next_sequence().wrapping_sub(1) % SEQUENCES;
            found.entry(stream).or_default().push(KafkaProducer { id, epoch: row.epoch, last_sequence });
        }
        found
    }

    fn of_stream(&self, stream: u64) -> impl Iterator<Item = (&Key, &Row)> {
        let later = self.rows.range_from(Bound::Included(&Key { stream, producer: 0 }));
        later.take_while(move |(key, _)| key.stream == stream)
    }

    fn add(&mut self, at: LogOffset, batch: &ProducerBatch) {
        self.window.end = at.saturating_add(1);
        if let Some(row) = self.rows.get_mut(&batch.key) {
            row.add(batch);
            row.used_at = at;
        } else {
            let mut row = Row { used_at: at, ..Row::default() };
            row.add(batch);
            self.rows.insert(batch.key, row);
        }
    }

    /// The highest [`Row::used_at`] plus 1; 0 if the table is empty.
    fn used_end(&self) -> LogOffset {
        self.rows.values().map(|row| row.used_at.saturating_add(1)).max().unwrap_or(LogOffset::ZERO)
    }

    fn predates_restore(&self, row: &Row) -> bool {
        row.used_at < self.restored_at
    }

    /// Evicts the least recently used (producer, stream) pair. The table must not be empty.
    fn evict(&mut self) {
        loop {
            let Some((used_at, key)) = self.oldest.pop() else {
                self.oldest.extend(self.rows.iter().map(|(key, row)| (row.used_at, *key)));
                self.oldest.sort_unstable_by(|a, b| b.cmp(a));
                continue;
            };
            if self.rows.get(&key).is_some_and(|row| row.used_at == used_at) {
                self.rows.remove(&key);
                self.evicted.insert(key.stream);
                self.window.start = used_at.saturating_add(1);
                return;
            }
        }
    }
}

/// Validates the batches of one log entry against the table before that entry, and against each
/// other.
#[derive(Debug)]
pub(crate) struct ProducerValidator<'a> {
    table: &'a Producers,
    changed: HashMap<Key, Row>,
}

impl ProducerValidator<'_> {
    pub(crate) fn new(table: &Producers) -> ProducerValidator<'_> {
        ProducerValidator { table, changed: HashMap::new() }
    }

    /// Checks a batch's sequence number; see [`validate_sequence`].
    ///
    /// A producer cannot resend acknowledged batches that a restore has lost. So if its first batch
    /// after a restore leaves a gap, the producer is treated as unknown.
    pub(crate) fn validate(&self, batch: &ProducerBatch) -> Result<Option<StreamOffset>, BatchRefusal> {
        let known = self.changed.get(&batch.key).or_else(|| self.table.rows.get(&batch.key));
        let verdict =
            validate_sequence(known, batch, known.is_none() && self.table.evicted.contains(&batch.key.stream));

        let may_skip = |row| self.table.predates_restore(row) && !self.changed.contains_key(&batch.key);
        match verdict {
            Err(BatchRefusal::Gap { .. }) if known.is_some_and(may_skip) && batch.span.sequence > 0 => {
                validate_sequence(None, batch, true)
            }
            verdict => verdict,
        }
    }

    /// Records that `batch` was added to the log entry, at the stream offset `offset`.
    pub(crate) fn accept(&mut self, mut batch: ProducerBatch, offset: StreamOffset) {
        batch.span.offset = offset;
        let before = || self.table.rows.get(&batch.key).copied().unwrap_or_default();
        self.changed.entry(batch.key).or_insert_with(before).add(&batch);
    }
}

/// Checks a batch's sequence number. Returns `None` for the producer's next batch, or the stream
/// offset of a duplicate. `known` is the producer's state in the stream, and `has_evicted` tells
/// whether any producer was evicted from that stream.
#[inline]
pub(crate) fn validate_sequence(
    known: Option<&Row>,
    batch: &ProducerBatch,
    has_evicted: bool,
) -> Result<Option<StreamOffset>, BatchRefusal> {
    let Span { sequence, count, .. } = batch.span;
    if let Some(row) = known.filter(|row| batch.epoch < row.epoch) {
        return Err(BatchRefusal::OldEpoch { epoch: row.epoch });
    }

    let row = known.filter(|row| row.epoch == batch.epoch);
    let recent = row.map_or(&[][..], |row| row.recent.spans());
    if let Some(stored) = recent.iter().find(|span| (span.sequence, span.count) == (sequence, count)) {
        return Ok(Some(stored.offset));
    }

    let expected = row.map_or(0, Row::next_sequence);
    if sequence == expected {
        return Ok(None);
    }

    if known.is_none() {
        // The stream has no state for this producer: either the stream was created after the
        // producer started, or the state was evicted.
        let unknown = BatchRefusal::UnknownProducer { has_evicted };
        return if batch.is_oldest { Ok(None) } else { Err(unknown) };
    }

    let behind = expected.wrapping_sub(sequence) % SEQUENCES;
    let end = recent.last().map_or(StreamOffset::ZERO, |last| last.offset + u64::from(last.count));
    // Upper bound of the number of records that this producer has stored in the stream. If the list
    // of recent batches is not full, it has all of the producer's batches; otherwise use the
    // stream's length.
    let stored_max = if recent.len() < RECENT { recent.iter().map(|span| u64::from(span.count)).sum() } else { end.0 };
    if behind >= count && behind < SEQUENCES / 2 && u64::from(behind) <= stored_max {
        return Err(BatchRefusal::Stored { end });
    }

    Err(BatchRefusal::Gap { expected, sent: sequence })
}

impl From<BatchRefusal> for Rejection {
    fn from(refusal: BatchRefusal) -> Rejection {
        Rejection::Batch(refusal)
    }
}

/// A decoded log entry that changes producers.
#[derive(Debug)]
pub(crate) enum ProducerEntry {
    /// Appended batches of idempotent producers, each with its log offset.
    Appended(Vec<(LogOffset, ProducerBatch)>),
    /// The ids of dropped streams.
    Dropped(Vec<u64>),
    /// The cluster was restored from a backup or recovered from a disaster, so the end of the log
    /// may be lost.
    Restored,
}

impl Table for Producers {
    type Command = ProducerEntry;
    const KIND: Kind = Kind::Records;
    const SECTION: Option<u32> = Some(9);

    fn concerns(frame: &Frame) -> bool {
        match frame.header().kind {
            Kind::Records => frame
                .group_starts()
                .map_while(Result::ok)
                .any(|(header, first)| ProducerBatch::of_record(&header, &first).is_some()),
            Kind::COMMAND | Kind::RESERVE_COMMAND => changes_streams(&frame.body().concat()),
            Kind::Membership => {
                let body = frame.body().concat();
                voids_sessions(&body)
                    && Members::decode(&body).is_ok_and(|members| members.feature_level >= HISTORIES_LEVEL)
            }
            _ => false,
        }
    }

    fn command(frame: &Frame) -> Option<ProducerEntry> {
        if frame.header().kind == Kind::Membership {
            return Some(ProducerEntry::Restored);
        }
        if frame.header().kind != Kind::Records {
            return dropped_by(frame).map(ProducerEntry::Dropped);
        }

        let mut batches = Vec::new();
        each_append(frame, &mut |at, append| batches.extend(ProducerBatch::of(append).map(|batch| (at, batch))))
            .ok()?;
        Some(ProducerEntry::Appended(batches))
    }

    fn apply(&mut self, entry: &ProducerEntry) {
        match entry {
            ProducerEntry::Appended(batches) => {
                for (at, batch) in batches {
                    self.add(*at, batch);
                }
                while self.rows.len() > KAFKA_PRODUCERS_MAX {
                    self.evict();
                }
            }
            ProducerEntry::Restored => self.restored_at = self.used_end(),
            ProducerEntry::Dropped(streams) => {
                for id in streams {
                    for key in Vec::from_iter(self.of_stream(*id).map(|(key, _)| *key)) {
                        self.rows.remove(&key);
                    }
                    self.evicted.remove(id);
                }
            }
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let rows = Vec::from_iter(self.rows.iter());
        if self.rows.values().any(|row| self.predates_restore(row)) {
            let encoded = wire::encode::<DECODED_BYTES_MAX>(&(rows, &self.evicted, self.restored_at));
            return Some(encoded.expect("the table is bounded"));
        }

        let is_used = !rows.is_empty() || !self.evicted.is_empty();
        is_used.then(|| wire::encode::<DECODED_BYTES_MAX>(&(rows, &self.evicted)).expect("the table is bounded"))
    }

    fn decode(from: &mut Fields<'_>) -> Result<Producers, TableError> {
        let Section { rows, evicted, restored_at } =
            Values::decode(from.bytes(from.rest().len()).ok_or(Malformed)?, Section::read)?;
        let mut table = Producers { evicted, restored_at, ..Producers::default() };
        for (key, row) in rows {
            table.rows.insert(key, row);
        }
        table.window.end = table.used_end();

        let uses: BTreeSet<LogOffset> = table.rows.values().map(|row| row.used_at).collect();
        if uses.len() != table.rows.len() {
            return Err(Invalid("two producers were last used at the same offset"));
        }
        Ok(table)
    }
}

/// The table's section of a checkpoint.
struct Section {
    rows: Vec<(Key, Row)>,
    evicted: BTreeSet<u64>,
    restored_at: LogOffset,
}

impl Section {
    fn read(values: &mut Values<'_, DECODED_BYTES_MAX>) -> Option<Section> {
        Some(Section { rows: values.required()?, evicted: values.required()?, restored_at: values.optional()? })
    }
}

/// A producer id and an epoch, which together identify one instance of a producer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ProducerEpoch {
    pub id: u64,
    pub epoch: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(epoch: u64, sequence: u32, count: u32) -> ProducerBatch {
        ProducerBatch {
            key: Key { stream: 1, producer: 7 },
            epoch,
            span: Span { sequence, count, offset: StreamOffset(100 + u64::from(sequence)) },
            is_oldest: false,
        }
    }

    fn table(batches: &[ProducerBatch]) -> Producers {
        let mut table = Producers::default();
        table.apply(&ProducerEntry::Appended((0..).map(LogOffset).zip(batches.iter().copied()).collect()));
        Producers::decode(&mut Fields::new(&table.encode().expect("not empty"))).expect("valid")
    }

    fn verdict(table: &Producers, batch: ProducerBatch) -> Result<Option<StreamOffset>, BatchRefusal> {
        ProducerValidator::new(table).validate(&batch)
    }

    fn gap(expected: u32, sent: u32) -> Result<Option<StreamOffset>, BatchRefusal> {
        Err(BatchRefusal::Gap { expected, sent })
    }

    #[test]
    fn a_batch_is_next_repeated_early_or_fenced() {
        let table = table(&[0, 2, 4, 6, 8, 10].map(|sequence| batch(3, sequence, 2)));
        assert_eq!(verdict(&table, batch(3, 12, 9)), Ok(None));
        assert_eq!(verdict(&table, batch(3, 2, 2)), Ok(Some(StreamOffset(102))));
        assert_eq!(verdict(&table, batch(3, 0, 2)), Err(BatchRefusal::Stored { end: StreamOffset(112) }));
        assert_eq!(verdict(&table, batch(3, 10, 3)), gap(12, 10), "its last record is not stored");
        assert_eq!(verdict(&table, batch(3, 13, 1)), gap(12, 13));
        assert_eq!(
            verdict(&table, batch(3, SEQUENCES - 1000, 1)),
            gap(12, SEQUENCES - 1000),
            "the stream is too short for a wrap"
        );
        assert_eq!(verdict(&table, batch(2, 12, 1)), Err(BatchRefusal::OldEpoch { epoch: 3 }));
        assert_eq!((verdict(&table, batch(4, 0, 1)), verdict(&table, batch(4, 12, 1))), (Ok(None), gap(0, 12)));
    }

    #[test]
    fn an_unknown_producer_begins_at_0_or_with_its_oldest_batch() {
        let (empty, oldest) =
            (Producers::default(), |sequence| ProducerBatch { is_oldest: true, ..batch(0, sequence, 1) });
        assert_eq!(verdict(&empty, batch(0, 5, 1)), Err(BatchRefusal::UnknownProducer { has_evicted: false }));
        assert_eq!((verdict(&empty, batch(0, 0, 1)), verdict(&empty, oldest(5))), (Ok(None), Ok(None)));
        let table = table(&[oldest(5)]);
        assert_eq!(verdict(&table, oldest(5)), Ok(Some(StreamOffset(105))));
        assert_eq!(verdict(&table, batch(0, 6, 1)), Ok(None));
        assert_eq!(verdict(&table, oldest(7)), gap(6, 7), "a known producer cannot skip");
        assert_eq!(verdict(&table, batch(0, 4, 1)), gap(6, 4), "this stream has never stored it");
    }

    #[test]
    fn sequences_wrap_within_a_batch() {
        let table = table(&[batch(0, SEQUENCES - 2, 5)]);
        assert_eq!(verdict(&table, batch(0, 3, 1)), Ok(None));
        assert_eq!(verdict(&table, batch(0, SEQUENCES - 2, 5)), Ok(Some(StreamOffset(98 + u64::from(SEQUENCES)))));
        let table = self::table(&[SEQUENCES - 2, 3, 8, 13, 18].map(|sequence| batch(0, sequence, 5)));
        assert_eq!(verdict(&table, batch(0, SEQUENCES - 9, 7)), Err(BatchRefusal::Stored { end: StreamOffset(123) }));
    }

    #[test]
    fn the_least_recently_used_producer_is_evicted_and_told_so() {
        let other = |producer| ProducerBatch { key: Key { stream: 2, producer }, ..batch(0, 0, 1) };
        let batches: Vec<ProducerBatch> =
            [batch(0, 0, 1)].into_iter().chain((0..KAFKA_PRODUCERS_MAX as u64).map(other)).collect();
        let mut table = table(&batches);
        assert_eq!(verdict(&table, batch(0, 1, 1)), Err(BatchRefusal::UnknownProducer { has_evicted: true }));
        assert_eq!(verdict(&table, ProducerBatch { is_oldest: true, ..batch(0, 1, 1) }), Ok(None));
        assert_eq!(verdict(&table, other(0)), Ok(Some(StreamOffset(100))));
        for (at, id) in [(1 << 20, 1 << 20), (2 << 20, 1), (3 << 20, 2 << 20)] {
            table.apply(&ProducerEntry::Appended(vec![(LogOffset(at), other(id))]));
        }
        let is_known = [0, 1, 2, 3].map(|producer| table.rows.get(&Key { stream: 2, producer }).is_some());
        assert_eq!(is_known, [false, true, false, true], "producer 1 was used while it was a candidate");
        table.apply(&ProducerEntry::Dropped(vec![1, 2]));
        assert!(table.encode().is_none());
    }

    #[test]
    fn a_checkpoint_has_the_rows_in_the_order_of_their_keys() {
        let batches = [9, 8, 7, 7].map(|producer| ProducerBatch { key: Key { stream: 1, producer }, ..batch(3, 2, 1) });
        let (head, span) = (|id, used_at, len| [1, id, 3, used_at, len], [2, 1, 102]);
        let expected = [&[3][..], &head(7, 3, 2), &span, &span, &head(8, 1, 1), &span, &head(9, 0, 1), &span, &[0]];
        assert_eq!(table(&batches).encode(), Some(expected.concat()));
    }
}
