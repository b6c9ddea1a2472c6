//! Gathers the records that a program proposes at the same time into batches.
//!
//! A batch becomes one append, with one header, one checksum and one answer. So the protocol
//! thread's work grows with the batches, and not with the records.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use graven_frame::{GROUP_HEADER_BYTES, GroupBuilder, MAX_GROUP_BYTES, MAX_META_BYTES, RECORD_HEADER_BYTES};
use graven_net::server::{ErrorCode, Failure};
use graven_protocol::record_meta::limited_bytes;

use super::answers::{Callers, Share};
use super::state_machine::NodeError;
use crate::config;

/// Size up to which the records of several calls are merged into one batch. Small batches let the
/// leader schedule clients fairly.
const BATCH_BYTES: usize = 64 << 10;
/// Memory overhead of each unanswered record, for its waker and its response.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// The metadata and the payload of a record.
pub(super) type RecordParts<'a> = (&'a [u8], &'a [u8]);

/// The size limits on the records that the embedding application proposes. Clones share the count
/// of bytes that are proposed and not answered yet.
#[derive(Debug, Clone)]
pub(super) struct ProposalLimits {
    max_record_bytes: usize,
    queue_bytes: usize,
    /// The bytes of all records that are proposed and not answered yet.
    waiting_bytes: Arc<AtomicUsize>,
}

impl ProposalLimits {
    pub(super) fn new(config: &config::Limits) -> ProposalLimits {
        ProposalLimits {
            max_record_bytes: config.max_record_bytes,
            queue_bytes: config.queue_bytes,
            waiting_bytes: Arc::default(),
        }
    }

    pub(super) fn has_unanswered(&self) -> bool {
        self.waiting_bytes.load(Ordering::Relaxed) > 0
    }

    /// Checks the sizes of the records of one call, and returns their encoded size.
    #[inline]
    fn measure(&self, records: &[RecordParts<'_>]) -> Result<usize, NodeError> {
        let mut bytes = 0;
        for (meta, payload) in records {
            let size = limited_bytes(meta.len(), payload.len());
            if size > self.max_record_bytes {
                return Err(NodeError::RecordTooLarge { size, limit: self.max_record_bytes });
            }
            bytes += RECORD_HEADER_BYTES + meta.len() + payload.len();
        }

        let limit = MAX_GROUP_BYTES - GROUP_HEADER_BYTES;
        if bytes > limit {
            let message = format!("the batch has {bytes} bytes, the limit is {limit}; split it");
            return Err(Failure::refused(ErrorCode::TooLarge, message).into());
        }
        Ok(bytes)
    }

    /// Adds `bytes` to `waiting_bytes`, or fails if the sum would exceed `queue_bytes`. Always
    /// succeeds while no other record is waiting.
    #[inline]
    fn charge(&self, bytes: usize) -> Result<(), NodeError> {
        let before = self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before > 0 && before + bytes > self.queue_bytes {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(NodeError::Busy);
        }
        Ok(())
    }
}

/// The callers of one batch, and the bytes that they are charged until they are answered.
#[derive(Debug)]
pub(super) struct Unanswered<R> {
    /// Dropped before `callers`, so that a woken caller's next record is not refused as `Busy`.
    charge: WaitingBytes,
    pub(super) callers: Callers<R>,
}

/// One batch's share of [`ProposalLimits::waiting_bytes`]. Dropping this guard subtracts the share.
#[derive(Debug)]
struct WaitingBytes {
    bytes: usize,
    of: Arc<AtomicUsize>,
}

impl Drop for WaitingBytes {
    fn drop(&mut self) {
        self.of.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl<R> Unanswered<R> {
    /// Releases the charge.
    pub(super) fn into_callers(self) -> Callers<R> {
        drop(self.charge);
        self.callers
    }

    pub(super) fn fail(self, error: &NodeError) {
        self.into_callers().fail(error);
    }
}

/// Encoded records, and the calls that wait for their responses.
#[derive(Debug)]
pub(super) struct ProposalBatch<R> {
    pub(super) builder: GroupBuilder,
    pub(super) unanswered: Unanswered<R>,
    /// Whether later calls may add records to this batch. A call with large metadata gets its own
    /// batch, so that other calls do not fail if the leader refuses that metadata.
    is_shared: bool,
}

/// The batches that have not been sent yet, oldest first. The newest one takes further records.
#[derive(Debug)]
pub(super) struct Batches<R> {
    queue: VecDeque<ProposalBatch<R>>,
    limits: ProposalLimits,
    /// The size of the newest batch. The next one begins with that capacity, so that its
    /// records are seldom copied again.
    last_bytes: usize,
}

impl<R> Batches<R> {
    pub(super) fn new(limits: ProposalLimits) -> Batches<R> {
        Batches { queue: VecDeque::new(), limits, last_bytes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Adds the records of one call, all to the same batch. After an error nothing was added.
    #[inline]
    pub(super) fn push(&mut self, records: &[RecordParts<'_>]) -> Result<Share<R>, NodeError> {
        let bytes = self.limits.measure(records)?;
        let charged = bytes + records.len() * RECORD_OVERHEAD_BYTES;
        self.limits.charge(charged)?;

        let is_shared = records.iter().all(|(meta, _)| meta.len() <= MAX_META_BYTES);
        let has_room = |batch: &ProposalBatch<R>| batch.is_shared && batch.builder.len_bytes() + bytes <= BATCH_BYTES;
        if !is_shared || !self.queue.back().is_some_and(has_room) {
            self.begin_batch(bytes, is_shared);
        }

        let newest = self.queue.len() - 1;
        let ProposalBatch { builder, unanswered, .. } = &mut self.queue[newest];
        unanswered.charge.bytes += charged;
        for (meta, payload) in records {
            if let Err(cause) = builder.push(meta, payload) {
                // Only oversized metadata can fail here. A call with such metadata has a batch of
                // its own, so removing the batch affects no other call.
                self.queue.pop_back();
                return Err(Failure::refused(ErrorCode::TooLarge, cause.to_string()).into());
            }
        }
        self.last_bytes = builder.len_bytes();
        Ok(unanswered.callers.join(records.len()))
    }

    fn begin_batch(&mut self, bytes: usize, is_shared: bool) {
        let charge = WaitingBytes { bytes: 0, of: Arc::clone(&self.limits.waiting_bytes) };
        let unanswered = Unanswered { charge, callers: Callers::new() };
        let builder = GroupBuilder::with_capacity(self.last_bytes.min(BATCH_BYTES).max(GROUP_HEADER_BYTES + bytes));
        self.queue.push_back(ProposalBatch { builder, unanswered, is_shared });
    }

    /// Removes the oldest batches, at most `max` of them.
    pub(super) fn take(&mut self, max: usize) -> Vec<ProposalBatch<R>> {
        self.queue.drain(..max.min(self.queue.len())).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    pub(in crate::embedded) fn limits(queue_bytes: usize) -> ProposalLimits {
        ProposalLimits { max_record_bytes: 1 << 20, queue_bytes, waiting_bytes: Arc::default() }
    }

    fn push(batches: &mut Batches<u8>, meta_bytes: usize, payload_bytes: usize) -> Result<Share<u8>, NodeError> {
        batches.push(&[(&vec![0; meta_bytes], &vec![0; payload_bytes])])
    }

    #[test]
    fn bytes_count_until_their_callers_are_answered() {
        let mut batches = Batches::new(limits(100_000));
        let large = push(&mut batches, 0, 200_000).expect("anything fits while nothing waits");
        let taken = batches.take(1).remove(0);
        assert_eq!(push(&mut batches, 0, 1).err(), Some(NodeError::Busy));

        taken.unanswered.into_callers().answer(&mut [7].into_iter());
        assert_eq!(large.responses().now_or_never(), Some(Ok(vec![7])));
        let empty_records = std::iter::from_fn(|| push(&mut batches, 0, 0).ok()).take(10_000).count();
        assert_eq!(empty_records, 100_000 / (RECORD_OVERHEAD_BYTES + RECORD_HEADER_BYTES));
    }

    #[test]
    fn a_record_with_large_metadata_has_a_batch_of_its_own() {
        let mut batches = Batches::new(limits(1 << 20));
        for meta_bytes in [0, 0, MAX_META_BYTES + 1, 0, 0, 0] {
            push(&mut batches, meta_bytes, 10).expect("there is room");
        }
        let counts: Vec<u32> = batches.take(usize::MAX).iter().map(|batch| batch.builder.count()).collect();
        assert_eq!(counts, [2, 1, 3]);
    }
}
