//! How far the log's retention may delete, and why no further.
//!
//! Retention, its survey and the reports to operators all ask [`reach`], so they cannot disagree.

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
    /// The kind of thing that needs the log.
    pub cause: StopCause,
    /// The name of the topic or of the snapshot.
    pub name: String,
    /// The log offset up to which retention would delete otherwise.
    pub wanted: LogOffset,
}

/// What can stop the log's retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopCause {
    /// An admin's stream keeps a record by a retention of its own.
    Stream,
    /// A named snapshot needs the log from its offset on.
    Snapshot,
}

impl StopCause {
    /// One word for metrics.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            StopCause::Stream => "stream",
            StopCause::Snapshot => "snapshot",
        }
    }
}

/// The result of [`reach`].
#[derive(Debug)]
pub(crate) struct Reach {
    /// Retention may delete the records that it governs before this offset.
    pub(crate) before: LogOffset,
    /// `None` if nothing is in the way, or only something that the leader moves by itself.
    pub(crate) stop: Option<RetentionStop>,
}

/// How far retention gets if it wants to delete the records before the offset `wanted`.
pub(crate) fn reach(tables: &Tables, wanted: LogOffset) -> Reach {
    let snapshot = needed_by_snapshot(tables).filter(|(_, offset)| *offset < wanted);
    let limit = snapshot.as_ref().map_or(wanted, |(_, offset)| *offset);

    let Some((before, stream)) = tables.streams.kept_for_admin(limit).next() else {
        let stop = snapshot.map(|(name, _)| RetentionStop { cause: StopCause::Snapshot, name, wanted });
        return Reach { before: limit, stop };
    };

    let stop = (!is_passing(stream)).then(|| RetentionStop {
        cause: StopCause::Stream,
        name: topic_of(&tables.streams, stream).to_owned(),
        wanted,
    });
    Reach { before, stop }
}

/// The log offset at which retention would stop again, once the cause of `stop` is gone.
pub(crate) fn next_stop(tables: &Tables, stop: &RetentionStop) -> Option<LogOffset> {
    let is_cause = |cause: StopCause, name: &str| stop.cause == cause && stop.name == name;
    let mut offsets = Vec::new();

    for (offset, stream) in tables.streams.kept_for_admin(stop.wanted) {
        if !is_passing(stream) && !is_cause(StopCause::Stream, topic_of(&tables.streams, stream)) {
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

/// Whether the leader will move the oldest record of `stream` out of the way by itself: it copies
/// scheduled records to the end of the log, and counts a client's trim soon.
fn is_passing(stream: &Stream) -> bool {
    stream.is_hidden() || stream.mark().offset < stream.first_offset()
}
