//! The read positions of work queues.
//!
//! Finding a record requires reading about a dozen log entries, and an entry may contain thousands
//! of records. So the node caches each busy work queue's position in its stream, and the last two
//! log entries that the queue has read.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use graven_frame::Frame;
use graven_net::lock::lock;
use graven_protocol::streams::StreamStart;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::table::CursorKey;
use graven_replica::workers::archive::reader::{RecordReadError, RecordReader};
use graven_replica::workers::streams::reader::{StreamCursor, StreamStep};
use graven_replica::{LogOffset, StreamOffset};

/// Maximum number of work queues whose read position is cached. Any other work queue searches the
/// log on every request.
const POSITIONS_MAX: usize = 64;
const FRAMES_MAX: usize = 2;
/// A port's thread reads a frame only if it has at most this many records, because finding one of
/// them passes over all others.
const INLINE_RECORDS_MAX: u32 = 1 << 16;

/// The read positions of the work queues that were used recently.
#[derive(Debug, Default)]
pub(crate) struct WorkPositions(Mutex<HashMap<CursorKey, Arc<Mutex<Position>>>>);

#[derive(Debug, Default)]
pub(crate) struct Position {
    cursor: Option<StreamCursor>,
    /// The frames that `cursor` returned most recently. They hold only the records of this work
    /// queue's stream.
    frames: VecDeque<Frame>,
}

/// Whether `frame` contains the record at `offset`. The frame must come from a [`StreamCursor`],
/// whose frames have stream offsets in their headers instead of log offsets.
fn contains(frame: &Frame, offset: StreamOffset) -> bool {
    (frame.header().base_offset..frame.next_offset()).contains(&offset.0)
}

impl WorkPositions {
    /// Discards all cached read positions. Must be called regularly, because a cached position
    /// keeps removed log segments open.
    pub(crate) fn clear(&self) {
        lock(&self.0).clear();
    }

    pub(crate) fn of(&self, key: CursorKey) -> Arc<Mutex<Position>> {
        let mut all = lock(&self.0);
        if all.len() >= POSITIONS_MAX && !all.contains_key(&key) {
            return Arc::default();
        }
        Arc::clone(all.entry(key).or_default())
    }
}

impl Position {
    /// Caches the next frames up to the record at `wanted`, if that needs no disk read. Workers
    /// that keep up with their stream then need no blocking read.
    pub(crate) fn read_near_end(
        &mut self,
        reader: &RecordReader,
        stream: &Stream,
        log_first: LogOffset,
        wanted: StreamOffset,
    ) {
        for _ in 0..FRAMES_MAX {
            let near_end = self.cursor.as_ref().filter(|cursor| cursor.is_near_end(reader));
            let Some(next) = near_end.map(StreamCursor::next_offset) else { return };
            let is_small = stream.next_offset() <= next + u64::from(INLINE_RECORDS_MAX);
            if is_small && (stream.first_offset()..=wanted).contains(&next) {
                // A failure drops the cursor. The blocking read then reports it.
                let _ = self.frame(reader, stream, log_first, next);
            }
        }
    }

    /// Returns a new `Position` with a copy of the cached `frames` and no cursor. Returns `None`
    /// unless those frames contain all `wanted` records, and a port's thread may read them.
    pub(crate) fn copy_with(&self, stream: &Stream, wanted: &[(StreamOffset, u32)]) -> Option<Position> {
        let is_small = |frame: &Frame| frame.header().count <= INLINE_RECORDS_MAX;
        let has_all = wanted.iter().all(|(offset, _)| self.kept(stream, *offset).is_some_and(is_small));
        has_all.then(|| Position { cursor: None, frames: self.frames.clone() })
    }

    fn kept(&self, stream: &Stream, offset: StreamOffset) -> Option<&Frame> {
        self.frames.iter().find(|frame| contains(frame, offset) && offset >= stream.first_offset())
    }

    /// Returns the frame that contains the stream's committed record at `offset`; `None` if the
    /// record is trimmed. `log_first` is the first offset of the log.
    pub(crate) fn frame(
        &mut self,
        reader: &RecordReader,
        stream: &Stream,
        log_first: LogOffset,
        offset: StreamOffset,
    ) -> Result<Option<Frame>, RecordReadError> {
        if let Some(frame) = self.kept(stream, offset) {
            return Ok(Some(frame.clone()));
        }

        let mut cursor = match self.cursor.take().filter(|cursor| cursor.next_offset() == offset) {
            Some(cursor) => cursor,
            None => StreamCursor::open(reader, stream, log_first, StreamStart::Offset(offset.0))?.0,
        };
        let StreamStep::Frames(frames) = cursor.read(reader, stream, log_first, 1)? else { return Ok(None) };
        let frame = frames.into_iter().find(|frame| contains(frame, offset));

        self.cursor = Some(cursor);
        self.frames.extend(frame.clone());
        self.frames.drain(..self.frames.len().saturating_sub(FRAMES_MAX));
        Ok(frame)
    }
}
