//! Reads of compacted streams. Response headers tell the client what compaction has removed.
//!
//! During a read, compaction may replace an unread record by a newer one beyond the read's end. The
//! read is then extended, so that it does not miss that record's key.

use graven_net::server::{Failure, Start, SubscribeRequest};
use graven_node::handle::{Admitted, ClientFeed, ReadPosition};
use graven_protocol::archive::{Compacted, DescribeCompacted, RemovedTombstones};
use graven_protocol::positions::ReadSource;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::{StreamInfo, StreamStart};
use hyper::header::{HeaderMap, HeaderValue};

use crate::streams::reads::COMPACTED;

/// A read of streams for which the caller gave no end offset. It stops at `end`, initially the
/// streams' end when the read began. If compaction replaces records by newer ones beyond `end`, the
/// read would miss their keys, so `end` is extended.
pub(crate) struct Replay {
    pub(crate) by: Admitted,
    pub(crate) streams: Streams,
    pub(crate) end: u64,
    /// How many times the read has been extended, to reach keys that it would have missed.
    pub(crate) moves: u32,
}

pub(crate) enum Streams {
    One(Box<StreamInfo>),
    Set(StreamSet),
}

impl Streams {
    pub(crate) fn source(&self) -> ReadSource {
        match self {
            Streams::One(stream) => ReadSource::Stream(stream.id),
            Streams::Set(set) => ReadSource::Set(set.clone()),
        }
    }

    pub(crate) fn question(&self) -> DescribeCompacted {
        match self {
            Streams::One(stream) => DescribeCompacted::Stream(stream.name.clone()),
            Streams::Set(StreamSet::Topic { name, .. }) => DescribeCompacted::Topic(name.clone()),
            Streams::Set(StreamSet::Prefix(prefix)) => DescribeCompacted::Prefix(prefix.clone()),
        }
    }
}

impl Replay {
    /// Extends the read if compaction may have replaced records by newer ones beyond `end`. Returns
    /// a feed of the records between the old and the new end. Call this when the read has reached
    /// `end`.
    pub(crate) async fn extend(&mut self) -> Result<Option<ClientFeed>, Failure> {
        let compacted = self.by.compacted(self.streams.question()).await?.unwrap_or_default();
        let Some(end) = compacted.next_end(self.end, self.moves)? else { return Ok(None) };

        let from = self.end;
        let start = StreamStart::Offset(from);
        self.end = end;
        self.moves += 1;

        let request = SubscribeRequest { start: Start::Beginning, until: Some(end), skip_trimmed: false, resume: true };
        let feed = self.by.read(&self.streams.source(), ReadPosition::At(start), &request).await?.feed;

        // Fail if compaction has removed an unread tombstone, because the client would miss a
        // deletion. The feed opened above detects only later removals.
        let compacted = self.by.compacted(self.streams.question()).await?.unwrap_or_default();
        if compacted.tombstones_end > from {
            return Err(compacted.missed_tombstone());
        }
        Ok(Some(feed))
    }
}

/// What compaction had removed when a read began.
pub(crate) struct Removed {
    compacted: Compacted,
    pub(crate) tombstones: RemovedTombstones,
    /// The offset at which the read begins.
    from: u64,
}

impl Removed {
    /// Looks up what compaction has removed; `None` if no stream is compacted. Call this after the
    /// read's feed is open.
    pub(crate) async fn find(by: &Admitted, streams: &Streams, from: u64) -> Result<Option<Removed>, Failure> {
        let Some(compacted) = by.compacted(streams.question()).await? else { return Ok(None) };
        let tombstones = by.removed_tombstones(streams.question()).await?;
        Ok(Some(Removed { compacted, tombstones, from }))
    }

    /// Fails if a resuming reader may have missed a tombstone, and would keep the deleted key.
    /// Removals up to `version` do not concern the reader.
    pub(crate) fn check_since(&self, version: u64) -> Result<(), Failure> {
        self.tombstones.check_since(RemovedTombstones { end: 0, version }, self.from)
    }

    pub(crate) fn describe(&self, headers: &mut HeaderMap) {
        headers.insert(COMPACTED, HeaderValue::from_static("true"));
        headers.insert("graven-tombstones-version", self.tombstones.version.into());
        if self.from < self.tombstones.end {
            headers.insert("graven-tombstones-end", self.tombstones.end.into());
        }
        if self.from < self.compacted.end {
            headers.insert("graven-compacted-end", self.compacted.end.into());
        }
    }
}
