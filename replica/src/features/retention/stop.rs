//! Computes how far the log's retention may delete, and which snapshot or stream blocks it there.
//!
//! Automatic trims, the measurement of the log's size and the reports to operators all call
//! `reach`, so they cannot disagree.

use crate::effect::values::SnapshotMeta;
use crate::features::list::Tables;
use crate::features::snapshots::files::needed_by_snapshot;
use crate::features::streams::table::Stream;
use crate::features::work::slowest::topic_of;
use crate::offsets::LogOffset;

/// Something that keeps the log's retention from deleting records that exceed its limits.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionStop {
    /// Whether a stream or a snapshot needs the records.
    pub cause: StopCause,
    /// The name of the topic or snapshot that blocks retention.
    pub name: String,
    /// The log offset up to which retention would delete if nothing blocked it.
    pub wanted: LogOffset,
}

/// What can stop the log's retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopCause {
    /// A stream keeps a record because of its own retention setting. Only streams that an admin
    /// created can block the log's retention in this way.
    Stream,
    /// A named snapshot needs the log from its offset on.
    Snapshot,
}

impl StopCause {
    /// The cause as a single word, for use in metrics.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            StopCause::Stream => "stream",
            StopCause::Snapshot => "snapshot",
        }
    }
}

/// How far the log's retention may delete, and what blocks it; the result of `reach`.
#[derive(Debug)]
pub(crate) struct RetentionBound {
    /// Records before this offset may be deleted, if the log's retention applies to them.
    pub(crate) before: LogOffset,
    /// The snapshot or stream that blocks further deletion. `None` if there is none, or if the
    /// leader will clear the obstacle by itself.
    pub(crate) stop: Option<RetentionStop>,
}

/// Computes how far retention may delete, if its limits call for deleting the records before the
/// offset `wanted`.
pub(crate) fn reach(tables: &Tables, wanted: LogOffset) -> RetentionBound {
    let snapshot = needed_by_snapshot(tables).filter(|(_, offset)| *offset < wanted);
    let limit = snapshot.as_ref().map_or(wanted, |(_, offset)| *offset);

    let Some((before, stream)) = tables.streams.kept_for_admin(limit).next() else {
        let stop = snapshot.map(|(name, _)| RetentionStop { cause: StopCause::Snapshot, name, wanted });
        return RetentionBound { before: limit, stop };
    };

    let stop = (!is_transient_blocker(stream)).then(|| RetentionStop {
        cause: StopCause::Stream,
        name: topic_of(&tables.streams, stream).to_owned(),
        wanted,
    });
    RetentionBound { before, stop }
}

/// The log offset at which retention would be blocked next, if the snapshot or stream that `stop`
/// names were gone.
pub(crate) fn next_stop(tables: &Tables, stop: &RetentionStop) -> Option<LogOffset> {
    let is_cause = |cause: StopCause, name: &str| stop.cause == cause && stop.name == name;
    let mut offsets = Vec::new();

    for (offset, stream) in tables.streams.kept_for_admin(stop.wanted) {
        if !is_transient_blocker(stream) && !is_cause(StopCause::Stream, topic_of(&tables.streams, stream)) {
            offsets.push(offset);
            break;
        }
    }

    for (name, named) in tables.snapshots.latest().iter() {
        if !is_cause(StopCause::Snapshot, name) {
            offsets.extend(named.current.iter().chain(&named.offered).map(SnapshotMeta::log_offset));
        }
    }
    offsets.into_iter().min()
}

/// Whether `stream` blocks retention only briefly, because the leader clears the obstacle by
/// itself. There are two cases. If the stream holds scheduled records, the leader copies them to
/// the end of the log. If a client has just trimmed the stream, the leader soon looks up its new
/// first record, and stops keeping the log before that record.
fn is_transient_blocker(stream: &Stream) -> bool {
    stream.is_hidden() || stream.mark().offset < stream.first_offset()
}
