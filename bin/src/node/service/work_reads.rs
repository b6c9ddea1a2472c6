//! Reads records of a stream by their offsets, for work queues.
//!
//! Finding a record takes reads of a dozen log entries, and an entry may contain thousands of
//! records. So each busy queue keeps its position in the stream, and its last two entries.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use graven_frame::Frame;
use graven_net::server::Failure;
use graven_protocol::streams::StreamStart;
use graven_protocol::work::WorkRecord;
use graven_replica::archive::{RecordReadError, RecordReader};
use graven_replica::streams::reader::{StreamCursor, StreamStep};
use graven_replica::streams::table::Stream;
use graven_replica::work::table::CursorKey;

use super::stream_feed::unread;
use crate::node::context::NodeContext;
use crate::node::disk_calls::with_permit;

/// Maximum number of queues whose position is kept. Others search for their records each time.
const POSITIONS_MAX: usize = 64;
const FRAMES_MAX: usize = 2;

/// The read positions of the queues that were used recently.
#[derive(Debug, Default)]
pub(crate) struct WorkReads(Mutex<HashMap<CursorKey, Arc<Mutex<Position>>>>);

#[derive(Debug, Default)]
struct Position {
    cursor: Option<StreamCursor>,
    /// The stream's records in the entries that `cursor` has returned last.
    frames: VecDeque<Frame>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn contains(frame: &Frame, offset: u64) -> bool {
    (frame.header().base_offset..frame.next_offset()).contains(&offset)
}

impl WorkReads {
    /// Forgets all positions. Must be called regularly, because they keep removed segments open.
    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }

    fn of(&self, key: CursorKey) -> Arc<Mutex<Position>> {
        let mut all = lock(&self.0);
        if all.len() >= POSITIONS_MAX && !all.contains_key(&key) {
            return Arc::default();
        }
        Arc::clone(all.entry(key).or_default())
    }
}

impl Position {
    /// A position with the same frames, if they have all of these records.
    fn copy_with(&self, stream: &Stream, wanted: &[(u64, u32)]) -> Option<Position> {
        let has_all = wanted.iter().all(|(offset, _)| self.kept(stream, *offset).is_some());
        has_all.then(|| Position { cursor: None, frames: self.frames.clone() })
    }

    fn kept(&self, stream: &Stream, offset: u64) -> Option<&Frame> {
        self.frames.iter().find(|frame| contains(frame, offset) && offset >= stream.first_offset())
    }

    /// The frame that contains the committed record `offset`; `None` if it is trimmed. The log
    /// starts at `log_first`.
    fn frame(
        &mut self,
        reader: &RecordReader,
        stream: &Stream,
        log_first: u64,
        offset: u64,
    ) -> Result<Option<Frame>, RecordReadError> {
        if let Some(frame) = self.kept(stream, offset) {
            return Ok(Some(frame.clone()));
        }
        let mut cursor = match self.cursor.take().filter(|cursor| cursor.next_offset() == offset) {
            Some(cursor) => cursor,
            None => StreamCursor::open(reader, stream, log_first, StreamStart::Offset(offset))?.0,
        };
        let StreamStep::Frames(frames) = cursor.read(reader, stream, log_first, 1)? else { return Ok(None) };
        let frame = frames.into_iter().find(|frame| contains(frame, offset));
        self.cursor = Some(cursor);
        self.frames.extend(frame.clone());
        self.frames.drain(..self.frames.len().saturating_sub(FRAMES_MAX));
        Ok(frame)
    }
}

/// The result of [`read`]. Each requested offset is in one of the lists.
#[derive(Default)]
pub(super) struct Records {
    pub(super) found: Vec<WorkRecord>,
    pub(super) trimmed: Vec<u64>,
    /// Offsets left out because the result had reached its size limit.
    pub(super) left: Vec<u64>,
}

/// Upper bound of a record's size in a reply.
pub(super) fn size(record: &WorkRecord) -> usize {
    record.meta.len() + record.payload.len() + 40
}

/// Reads committed records of `stream`. `wanted` has their offsets, ascending, each with the
/// attempt number to put in the result. Stops at `max_bytes`, but reads at least one record.
/// `queue` names the cursor whose position is used and kept.
pub(super) async fn read(
    context: &NodeContext,
    (stream, queue): (Arc<Stream>, Option<&str>),
    wanted: Vec<(u64, u32)>,
    max_bytes: usize,
) -> Result<Records, Failure> {
    let (reader, log_first) = (context.records.clone(), context.view.borrow().first_offset);
    let position = queue.map(|name| context.work_reads.of((stream.info.id, name.to_owned()))).unwrap_or_default();
    // Most takes find their records in the entry of the previous one, and need no reader thread.
    let in_memory = position.try_lock().ok().and_then(|position| position.copy_with(&stream, &wanted));
    let is_in_memory = in_memory.is_some();
    let position = in_memory.map_or(position, |copy| Arc::new(Mutex::new(copy)));
    let read = move || -> Result<Records, RecordReadError> {
        let (mut records, mut bytes, mut wanted) = (Records::default(), 0, wanted.into_iter().peekable());
        while let Some((first, _)) = wanted.peek().copied().filter(|_| bytes <= max_bytes) {
            let frame = lock(&position).frame(&reader, &stream, log_first, first)?;
            let timestamp = frame.as_ref().map_or(0, |frame| frame.header().timestamp_ms);
            let mut offset = frame.as_ref().map_or(0, |frame| frame.header().base_offset);
            for group in frame.iter().flat_map(Frame::groups).map_while(Result::ok) {
                let offsets = offset..offset + u64::from(group.header().count);
                offset = offsets.end;
                let mut rest = offsets.clone().zip(group.records());
                while let Some((at, attempt)) = wanted.next_if(|(at, _)| offsets.contains(at) && bytes <= max_bytes) {
                    let Some((_, record)) = rest.find(|(offset, _)| *offset == at) else { break };
                    let record = WorkRecord {
                        offset: at,
                        timestamp,
                        attempt,
                        meta: record.meta().into(),
                        payload: record.payload().into(),
                    };
                    bytes += size(&record);
                    if bytes <= max_bytes || records.found.is_empty() {
                        records.found.push(record);
                    } else {
                        records.left.push(at);
                    }
                }
                if wanted.peek().is_none() {
                    break;
                }
            }
            if wanted.next_if(|(at, _)| *at == first).is_some() {
                records.trimmed.push(first);
            }
        }
        records.left.extend(wanted.map(|(offset, _)| offset));
        Ok(records)
    };
    let records = if is_in_memory { read() } else { with_permit(&context.disk_reads.old, read).await? };
    records.map_err(|error| unread(context, &error))
}
