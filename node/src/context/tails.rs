//! The newest records of each source that has several live readers.
//!
//! The first reader that is woken reads new records with its own cursor, and leaves them here as a
//! [`Batch`]. The other readers take the batch, with a copy of that cursor. A reader that finds no
//! batch at its position reads for itself, so any batch may be evicted at any time, and no reader
//! waits for another.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use graven_frame::{Frame, FrameError};
use graven_net::lock::lock;
use graven_net::tls::Scope;
use graven_protocol::stream_sets::StreamSet;
use graven_replica::workers::log_reader::ReadCursor;
use graven_replica::workers::streams::reader::StreamCursor;

use crate::render::sets::Selection;

/// The memory for the batches of all sources. The oldest batches are evicted first.
const BYTES_MAX: usize = 8 << 20;
/// A larger batch is not shared, because it would evict too many others.
const BATCH_BYTES_MAX: usize = BYTES_MAX / 4;
/// The estimated memory of a frame besides its bytes, if it is the only one of its batch.
const OVERHEAD_BYTES: usize = 1 << 10;

/// The tails of all sources of a node.
#[derive(Debug, Default)]
pub(crate) struct Tails(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The id of each source's tail. Each reader holds one more reference to the id.
    ids: HashMap<SourceKey, Arc<u64>>,
    last_id: u64,
    batches: BTreeMap<BatchKey, Arc<Batch>>,
    /// The bytes that were charged for each batch, oldest first.
    charges: VecDeque<(BatchKey, usize)>,
    bytes: usize,
}

/// A source, with everything that changes which frames its readers get.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum SourceKey {
    Log,
    Stream {
        id: u64,
        reports_gaps: bool,
    },
    Set {
        set: StreamSet,
        scope: Option<Arc<Scope>>,
        /// The name of a restricted reader of a prefix, which alone reaches its own dead letters.
        reader: Option<Arc<str>>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BatchKey {
    tail: u64,
    to: u64,
}

/// All records that a source has at the offsets `from..to`.
#[derive(Debug)]
pub(crate) struct Batch {
    from: u64,
    pub(crate) to: u64,
    /// Copies of the frames, so that a batch keeps no deleted segment on the disk.
    frames: Vec<Frame>,
    pub(crate) after: Bookmark,
    /// The frames as text, for the selection of the first reader that has asked for text.
    text: OnceLock<(Selection, Vec<u8>)>,
}

/// The state from which a reader continues after a batch.
#[derive(Debug)]
pub(crate) enum Bookmark {
    Log(ReadCursor),
    Stream(Box<StreamCursor>),
    Set { next_change: Option<u64>, partitions: u32 },
}

/// One reader's access to the tail of its source.
#[derive(Debug)]
pub(crate) struct Tail {
    all: Arc<Tails>,
    source: SourceKey,
    id: Arc<u64>,
    /// The batches that the reader's last frames came from; empty if it read those frames itself.
    /// The references are weak, so that a stalled reader keeps no evicted batch in memory.
    taken: Vec<Weak<Batch>>,
}

impl Tails {
    pub(crate) fn join(self: &Arc<Tails>, source: SourceKey) -> Tail {
        let state = &mut *lock(&self.0);
        state.last_id += 1;
        let id = Arc::clone(state.ids.entry(source.clone()).or_insert_with(|| Arc::new(state.last_id)));
        Tail { all: Arc::clone(self), source, id, taken: Vec::new() }
    }
}

impl State {
    /// The batches of a tail that end after `offset`.
    fn after(&self, tail: u64, offset: u64) -> impl Iterator<Item = &Arc<Batch>> {
        let range = (Excluded(BatchKey { tail, to: offset }), Included(BatchKey { tail, to: u64::MAX }));
        self.batches.range(range).map(|(_, batch)| batch)
    }

    fn charge(&mut self, key: BatchKey, bytes: usize) {
        self.charges.push_back((key, bytes));
        self.bytes += bytes;
        while self.bytes > BYTES_MAX
            && let Some((oldest, bytes)) = self.charges.pop_front()
        {
            self.batches.remove(&oldest);
            self.bytes -= bytes;
        }
    }
}

impl Tail {
    /// Whether the source has another live reader.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.id) > 2
    }

    /// Returns about `max_bytes` of the frames from the offset `next` on, and the batch that they
    /// end with. `None` if the tail lacks the next record.
    pub(crate) fn take(&mut self, mut next: u64, max_bytes: usize) -> Option<(Vec<Frame>, Arc<Batch>)> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for batch in lock(&self.all.0).after(*self.id, next) {
            if batch.from > next || bytes >= max_bytes {
                break;
            }
            for frame in batch.frames.iter().filter(|frame| frame.next_offset() > next) {
                bytes += frame.encoded_len();
                frames.push(frame.clone());
            }
            next = batch.to;
            self.taken.push(Arc::downgrade(batch));
            last = Some(Arc::clone(batch));
        }

        if frames.is_empty() {
            self.release();
            return None;
        }
        Some((frames, last?))
    }

    /// Forgets the batches of the last [`Tail::take`]. Call it before each read.
    pub(crate) fn release(&mut self) {
        self.taken.clear();
    }

    /// Shares `frames`, which are all records at the offsets `from..to`. Does nothing if another
    /// reader is further ahead.
    pub(crate) fn offer(&self, from: u64, to: u64, frames: &[Frame], after: Bookmark) {
        let bytes = frames.iter().map(|frame| frame.encoded_len() + OVERHEAD_BYTES).sum();
        if bytes > BATCH_BYTES_MAX || lock(&self.all.0).after(*self.id, to - 1).next().is_some() {
            return;
        }
        let Ok(frames) = frames.iter().map(copy_of).collect() else { return };

        let key = BatchKey { tail: *self.id, to };
        let mut state = lock(&self.all.0);
        state.batches.insert(key, Arc::new(Batch { from, to, frames, after, text: OnceLock::new() }));
        state.charge(key, bytes);
    }

    /// The text of the last [`Tail::take`], from the offset `next` on. `encode` runs once for each
    /// batch, for all readers. `None` if this reader must encode its frames itself.
    pub(crate) fn text(&self, mut next: u64, selection: &Selection, encode: &Encode<'_>) -> Option<Vec<u8>> {
        let batches: Vec<Arc<Batch>> = self.taken.iter().map(Weak::upgrade).collect::<Option<_>>()?;
        let mut parts = Vec::new();
        for batch in &batches {
            if batch.frames.first()?.header().base_offset < next {
                return None;
            }
            if batch.text.get().is_none() {
                let text = encode(batch.frames.clone())?;
                lock(&self.all.0).charge(BatchKey { tail: *self.id, to: batch.to }, text.capacity());
                let _ = batch.text.set((selection.clone(), text));
            }

            let (_, text) = batch.text.get().filter(|(encoded_for, _)| encoded_for == selection)?;
            parts.push(text.as_slice());
            next = batch.to;
        }
        (!parts.is_empty()).then(|| parts.concat())
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        let mut state = lock(&self.all.0);
        // The reference is dropped under the lock, so that exactly one reader is the last.
        if Arc::strong_count(&std::mem::take(&mut self.id)) == 2 {
            state.ids.remove(&self.source);
        }
        if state.ids.is_empty() {
            *state = State::default();
        }
    }
}

/// Encodes frames as text; `None` if they are malformed.
pub(crate) type Encode<'a> = dyn Fn(Vec<Frame>) -> Option<Vec<u8>> + 'a;

/// Copies `frame` out of its segment, so that the copy holds no disk space.
pub(crate) fn copy_of(frame: &Frame) -> Result<Frame, FrameError> {
    let mut bytes = Vec::with_capacity(frame.encoded_len());
    for piece in std::iter::once(frame.head()).chain(frame.body().chunks()) {
        bytes.extend_from_slice(piece);
    }
    Frame::parse(bytes.into()).map(|(copy, _)| copy)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::Range;

    use graven_frame::{Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};

    use super::*;

    fn offer(tail: &Tail, offsets: Range<u64>, record_bytes: usize) {
        let frame = |base_offset| {
            let mut group = GroupBuilder::new();
            group.push(b"", &vec![1; record_bytes]).expect("fits");
            let group = group.finish(GroupHeaderSpec::default());
            let spec = HeaderSpec { kind: Kind::Records, term: 1, index: 1, base_offset, count: 1, timestamp_ms: 0 };
            Frame::seal(spec, Chain::START, group.body().clone(), group.crc())
        };
        let frames: Vec<Frame> = offsets.clone().map(frame).collect();
        tail.offer(offsets.start, offsets.end, &frames, Bookmark::Set { next_change: None, partitions: 0 });
    }

    fn take(tail: &mut Tail, next: u64) -> Vec<u64> {
        tail.release();
        let frames = tail.take(next, usize::MAX).map(|(frames, _)| frames).unwrap_or_default();
        frames.iter().map(|frame| frame.header().base_offset).collect()
    }

    #[test]
    fn a_reader_gets_each_record_once_and_stops_at_a_missing_batch() {
        let mut tail = Arc::new(Tails::default()).join(SourceKey::Log);
        for offsets in [10..13, 12..15, 15..16, 17..20] {
            offer(&tail, offsets, 1);
        }

        for next in 8..22 {
            let end = [10..16, 17..20].into_iter().find(|run| run.contains(&next)).map_or(next, |run| run.end);
            assert_eq!(take(&mut tail, next), Vec::from_iter(next..end));
        }
    }

    #[test]
    fn sources_share_the_memory_but_no_records() {
        let all = Arc::new(Tails::default());
        let mut quiet = all.join(SourceKey::Stream { id: 1, reports_gaps: true });
        let mut busy = all.join(SourceKey::Log);
        offer(&quiet, 0..1, 1);
        assert!(!busy.is_shared() && all.join(SourceKey::Log).is_shared());
        assert!(take(&mut busy, 0).is_empty());

        for offset in 0..9 {
            offer(&busy, offset..offset + 1, BYTES_MAX / 8);
        }
        assert!(take(&mut quiet, 0).is_empty() && take(&mut busy, 1).is_empty());
        assert_eq!(take(&mut busy, 2).len(), 7);

        drop((quiet, busy));
        assert_eq!(lock(&all.0).bytes, 0);
    }

    #[test]
    fn a_stalled_reader_keeps_no_evicted_batch() {
        let mut tail = Arc::new(Tails::default()).join(SourceKey::Log);
        offer(&tail, 0..1, 1);
        let batch = Arc::downgrade(lock(&tail.all.0).batches.values().next().expect("offered"));
        assert_eq!(take(&mut tail, 0), [0]);

        for offset in 1..10 {
            offer(&tail, offset..offset + 1, BYTES_MAX / 8);
        }
        assert_eq!(batch.strong_count(), 0);
        assert_eq!(tail.text(0, &Selection::Plain, &|_| Some(Vec::new())), None);
    }

    #[test]
    fn text_is_encoded_once_and_only_for_readers_of_the_same_bytes() {
        let mut tail = Arc::new(Tails::default()).join(SourceKey::Log);
        offer(&tail, 0..2, 1);
        let calls = Cell::new(0);
        let encode = |_| Some(vec![calls.replace(calls.get() + 1)]);

        take(&mut tail, 0);
        assert_eq!(tail.text(0, &Selection::Plain, &encode), Some(vec![0]));
        assert_eq!(tail.text(0, &Selection::Plain, &encode), Some(vec![0]));
        assert_eq!(tail.text(0, &Selection::Partition(0), &encode), None);
        assert_eq!(tail.text(1, &Selection::Plain, &encode), None);
    }
}
