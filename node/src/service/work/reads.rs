//! Reads records of a stream by their offsets, for work queues.

use std::sync::{Arc, Mutex};

use graven_frame::Frame;
use graven_net::lock::lock;
use graven_net::server::Failure;
use graven_protocol::work::WorkRecord;
use graven_replica::features::streams::table::Stream;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::{LogOffset, StreamOffset};

use crate::context::work_positions::Position;
use crate::context::{ReplicatedLog, Storage, WorkState};
use crate::disk::calls::{Waiter, with_permit};
use crate::service::streams::feed::unread;

/// The result of [`read`]. Each requested offset is in one of this struct's lists.
#[derive(Default)]
pub(super) struct Records {
    pub(super) found: Vec<WorkRecord>,
    pub(super) trimmed: Vec<StreamOffset>,
    /// Offsets left out because the result had reached its size limit.
    pub(super) left: Vec<StreamOffset>,
}

/// Upper bound of a record's size in a reply.
pub(super) fn size(record: &WorkRecord) -> usize {
    record.meta.len() + record.payload.len() + 40
}

/// Reads committed records of `stream`. `wanted` lists the offsets in ascending order, each with
/// the attempt number to put in the result. Stops at `max_bytes`, but reads at least one record.
/// `queue` names the work queue whose cached read position is used and updated.
pub(super) async fn read(
    log: &ReplicatedLog,
    storage: &Storage,
    work: &WorkState,
    stream: Arc<Stream>,
    queue: Option<&str>,
    wanted: Vec<(StreamOffset, u32)>,
    max_bytes: usize,
) -> Result<Records, Failure> {
    let reader = storage.records.clone();
    let log_first = LogOffset(log.view.borrow().first_offset);
    let position = queue.map(|name| work.positions.of((stream.info.id, name.to_owned()))).unwrap_or_default();

    // Most requests for work find their records in the log entry that the previous request has
    // cached, or near the end of the log, and need no blocking read.
    let in_memory = position.try_lock().ok().zip(wanted.first()).and_then(|(mut position, (first, _))| {
        position.read_near_end(&reader, &stream, log_first, *first);
        position.copy_with(&stream, &wanted)
    });
    let is_in_memory = in_memory.is_some();
    let position = in_memory.map_or(position, |copy| Arc::new(Mutex::new(copy)));

    let read = move || -> Result<Records, RecordReadError> {
        let mut records = Records::default();
        let mut bytes = 0;
        let mut wanted = wanted.into_iter().peekable();
        while let Some((first, _)) = wanted.peek().copied().filter(|_| bytes <= max_bytes) {
            let frame_at = |position: &mut Position| position.frame(&reader, &stream, log_first, first);
            let frame = match Waiter::Port.run(|| frame_at(&mut lock(&position))) {
                // The record must be fetched from the bucket. Retry with a private read position,
                // so that the shared one stays unlocked for other workers. The timeout is short,
                // because the records' leases are already running.
                Err(RecordReadError::Bucket(_)) => Waiter::Hurried.run(|| frame_at(&mut Position::default()))?,
                frame => frame?,
            };

            let timestamp = frame.as_ref().map_or(0, |frame| frame.header().timestamp_ms);
            let mut offset = StreamOffset(frame.as_ref().map_or(0, |frame| frame.header().base_offset));
            for group in frame.iter().flat_map(Frame::groups).map_while(Result::ok) {
                let count = u64::from(group.header().count);
                let offsets = offset..offset + count;
                offset = offsets.end;
                let mut rest = (0..count).map(|number| offsets.start + number).zip(group.records());
                while let Some((at, attempt)) = wanted.next_if(|(at, _)| offsets.contains(at) && bytes <= max_bytes) {
                    let Some((_, record)) = rest.find(|(offset, _)| *offset == at) else { break };
                    let record = WorkRecord {
                        offset: at.0,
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

    let records = if is_in_memory { read() } else { with_permit(&storage.disk_reads.old, read).await? };
    records.map_err(|error| unread(storage, &error))
}
