//! The features' rules for appends: streams, locks, Kafka's producers and transactions.

use graven_frame::{Group, GroupHeader, HeaderSpec, RecordRef};
use graven_protocol::group_header::Fence;
use graven_protocol::work::is_dead_letter_stream;
use graven_raft::Index;

use super::Tables;
use crate::append::placed::Placed;
use crate::context::Context;
use crate::effect::Rejection;
use crate::features::locks::table::Locks;
use crate::features::producers::{ProducerBatch, ProducerValidator};
use crate::features::staged;
use crate::features::staged::table::TransactionalIds;
use crate::features::streams::table::{StreamAppend, Streams, stream_of};
use crate::features::streams::tombstones::deletes_keys;
use crate::offsets::{LogOffset, StreamOffset};
use crate::space::Demand;

/// The tables that appends are validated against. They include the effects of uncommitted entries.
pub(crate) struct AppendChecks<'t> {
    streams: &'t mut Streams,
    locks: &'t Locks,
    producers: ProducerValidator<'t>,
    transactional_ids: &'t TransactionalIds,
}

impl<'t> AppendChecks<'t> {
    #[inline]
    pub(crate) fn new(tables: &'t mut Tables) -> AppendChecks<'t> {
        AppendChecks {
            streams: &mut tables.streams,
            locks: tables.locks.latest(),
            producers: ProducerValidator::new(tables.producers.latest()),
            transactional_ids: tables.transactional_ids.latest(),
        }
    }

    /// Looks up the stream, if any, that an append goes to. `first` is the append's first record,
    /// `meta` is that record's metadata, and `log_offset` is the offset that the record would get
    /// in the log.
    #[inline]
    pub(crate) fn resolve<'a>(
        &self,
        header: &GroupHeader,
        first: &RecordRef<'_>,
        meta: &'a [u8],
        log_offset: LogOffset,
    ) -> Target<'a> {
        let append = StreamAppend::decode(header, first, meta);
        let Some(stream) = stream_of(header.fence).and_then(|id| self.streams.latest(id)) else {
            let route = Route { append, batch: None, is_hidden: false };
            return Target { offset: log_offset.0, is_misnamed: false, route };
        };

        let is_misnamed = append.is_none_or(|append| append.head.name != stream.info.name);
        let has_producers = !is_misnamed && !stream.info.is_dropped;
        let batch = append.as_ref().filter(|_| has_producers).and_then(ProducerBatch::of);
        let route = Route { append, batch, is_hidden: stream.is_hidden() };
        Target { offset: stream.info.next_offset, is_misnamed, route }
    }

    /// Whether the append with `header` goes to a stream that no longer exists.
    pub(crate) fn is_stream_gone(&self, header: &GroupHeader) -> bool {
        stream_of(header.fence).is_some_and(|id| self.streams.is_gone(id))
    }

    /// If the append is a Kafka producer's retry, returns the stream offset at which the earlier
    /// attempt was stored.
    #[inline]
    pub(crate) fn stored_at(&self, route: &Route<'_>) -> Result<Option<StreamOffset>, Rejection> {
        let Some(batch) = &route.batch else { return Ok(None) };
        Ok(self.producers.validate(batch)?)
    }

    /// Whether the target of the append with `header` may have had the offsets of `stored`, the
    /// result of an earlier write. Fails if the client must look its stream up again.
    pub(crate) fn may_have_stored(&self, header: &GroupHeader, stored: &Placed) -> Result<bool, Rejection> {
        let Some(id) = stream_of(header.fence) else { return Ok(true) };
        // The first attempt may have gone to an earlier stream of the same name.
        if self.streams.may_have_dropped_since(stored.index) {
            return Ok(true);
        }

        let stream = self.streams.latest(id).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
        Ok(stored.first.saturating_add(stored.count.into()) <= stream.info.next_offset)
    }

    /// Checks the conditions that a new append must meet but a retry need not, such as disk space.
    /// `frame_len` is the size in bytes that the log entry would have with this append.
    #[inline]
    pub(crate) fn validate(
        &self,
        ctx: &Context,
        group: &Group,
        route: &Route<'_>,
        frame_len: usize,
    ) -> Result<(), Rejection> {
        check_space(ctx, self.streams, group, route.append.as_ref(), frame_len)?;
        if route.is_hidden {
            return Err(Rejection::StreamGone);
        }
        if !is_held(group.header(), self.locks) {
            return Err(Rejection::LockLost);
        }
        if let Some(append) = &route.append
            && append.head.closes
            && self.transactional_ids.has_batches_for(append.id)
        {
            return Err(staged::keeps_open());
        }
        Ok(())
    }

    /// Returns the append `group` in the form in which it is logged; `None` if it is logged
    /// unchanged.
    /// Links an append into its stream; see [`Streams::admit`].
    #[inline]
    pub(crate) fn rewrite(
        &self,
        group: &Group,
        route: &mut Route<'_>,
        timestamp_ms: u64,
    ) -> Result<Option<Group>, Rejection> {
        if stream_of(group.header().fence).is_none() {
            return Ok(None);
        }
        let append = route.append.as_mut().ok_or(Rejection::Malformed)?;
        self.streams.admit(append, group, self.locks, timestamp_ms).map(Some)
    }

    /// Applies a validated append to the tables. `entry` describes the log entry as built so far,
    /// without this append.
    #[inline]
    pub(crate) fn accept(&mut self, target: &Target<'_>, entry: &HeaderSpec) {
        if let Some(append) = &target.route.append {
            let log_offset = LogOffset(entry.base_offset) + u64::from(entry.count);
            self.streams.append(Index(entry.index), append, log_offset, entry.timestamp_ms);
        }
        if let Some(batch) = target.route.batch {
            // A producer's batch always goes to a stream, so `target.offset` is a stream offset.
            self.producers.accept(batch, StreamOffset(target.offset));
        }
    }
}

/// The destination of an append.
pub(crate) struct Target<'a> {
    /// The offset that the first record would get: a stream offset for an append to a stream, else
    /// a log offset. The offset that the client expects, and the one in the answer, are counted in
    /// the same way.
    pub(crate) offset: u64,
    /// Whether the append's stream name is missing or wrong. An append to a stream carries both the
    /// stream's id and its name. If they do not match, the answer must reveal nothing about the
    /// stream with that id, such as its length.
    pub(crate) is_misnamed: bool,
    pub(crate) route: Route<'a>,
}

/// The stream and the Kafka producer of an append, decoded from its headers.
pub(crate) struct Route<'a> {
    /// The decoded stream header; `None` if the append goes to no stream, or lacks that header.
    append: Option<StreamAppend<'a>>,
    /// The append's sequence numbers, if it comes from a Kafka producer.
    batch: Option<ProducerBatch>,
    /// Whether the stream holds scheduled records. Clients cannot append to such a stream.
    is_hidden: bool,
}

/// Checks the disk space for an append that would make its entry `frame_len` bytes long.
#[inline]
fn check_space(
    ctx: &Context,
    streams: &Streams,
    group: &Group,
    append: Option<&StreamAppend<'_>>,
    frame_len: usize,
) -> Result<(), Rejection> {
    let is_dead_letter =
        |append: &StreamAppend<'_>| append.head.producer.is_some() && is_dead_letter_stream(append.head.name);
    match ctx.admit(Demand::Data(frame_len), frame_len) {
        // Admit a dead letter even if disk space is short. A work queue cannot move past a failed
        // record until the dead letter is stored.
        Err(_) if append.is_some_and(is_dead_letter) => ctx.admit(Demand::Output(frame_len), frame_len),
        Err(_) if deletes_keys(streams, group) => ctx.admit(Demand::Tombstones(frame_len), frame_len),
        verdict => verdict,
    }
}

/// Whether the lock that the append depends on is still held. The append names that lock by its
/// fencing token. Returns `true` if the append names no lock.
fn is_held(group: &GroupHeader, locks: &Locks) -> bool {
    match Fence::decode(group.fence) {
        Fence::Lock(token) => locks.is_held(token),
        Fence::None | Fence::Token(_) | Fence::Stream(_) => true,
    }
}
