//! The reasons why data stays on the disk, and the remedy for each.

use graven_protocol::space::{Hold, RETENTION_HOLD};

use super::HoldInputs;
use crate::features::retention::stop::StopCause;

/// Why some data stays on the disk.
///
/// The report lists reasons of equal size in the order of these variants. So the reasons that can
/// be resolved without deleting records come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason<'a> {
    Readers,
    Follower {
        node: &'a str,
    },
    Bucket,
    Transaction {
        id: &'a str,
    },
    Dead,
    Checkpoints,
    Snapshot {
        name: &'a str,
    },
    /// The records are due for deletion, but the topic or snapshot `name` blocks the log's
    /// retention.
    Retention {
        name: &'a str,
    },
    Scheduled {
        topic: &'a str,
    },
    /// A Kafka group without members has not read the records.
    IdleGroup {
        topic: &'a str,
        group: &'a str,
    },
    Cursor {
        topic: &'a str,
        cursor: &'a str,
    },
    /// The topic keeps its records until they are read, and a consumer has no cursor yet.
    Unread {
        topic: &'a str,
    },
    Compacted {
        topic: &'a str,
    },
    Forks {
        topic: &'a str,
    },
    Stream {
        topic: &'a str,
    },
    /// The records belong to no stream.
    Log,
}

/// A second reason why the same data stays on the disk. Resolving only the first reason does not
/// free that data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Overlap {
    Consumers,
    Forks,
    Snapshot,
    /// Deleting the snapshot would not free these records, because their streams or the log still
    /// need them.
    Records,
    /// Retention is blocked. If its obstacle were removed, another stream or snapshot would block
    /// it before it reached these records.
    Stops,
}

impl Overlap {
    /// The warning to append to the advice on freeing disk space. It says that `percent` % of the
    /// bytes would stay on the disk for this second reason.
    pub(super) fn warning(self, percent: u64) -> String {
        let keepers = match self {
            Overlap::Consumers => "other consumers keep",
            Overlap::Forks => "forks keep",
            Overlap::Snapshot => "a named snapshot keeps",
            Overlap::Records => "streams or the log keep",
            Overlap::Stops => "other streams or snapshots that stop retention keep",
        };
        format!("; but {keepers} about {percent} % of these bytes too")
    }
}

/// The last row of the disk usage report. It sums up the `count` rows that are too small to be
/// listed.
pub(super) fn unlisted(count: usize, bytes: u64) -> Hold {
    Hold {
        kind: "others".to_owned(),
        name: format!("{count} more"),
        bytes,
        remedy: "`graven stream list --topics` shows all topics".to_owned(),
    }
}

impl Reason<'_> {
    /// Whether the data stays on the disk so that clients can read it. If so, following the advice
    /// on freeing the space may delete readable records.
    pub(super) fn owns_records(self) -> bool {
        matches!(
            self,
            Reason::IdleGroup { .. }
                | Reason::Cursor { .. }
                | Reason::Unread { .. }
                | Reason::Compacted { .. }
                | Reason::Forks { .. }
                | Reason::Stream { .. }
                | Reason::Log
        )
    }

    pub(super) fn hold(self, bytes: u64, inputs: &HoldInputs) -> Hold {
        let (kind, name) = match self {
            Reason::Readers => ("readers", "deleted segments".to_owned()),
            Reason::Follower { node } => ("follower", node.to_owned()),
            Reason::Bucket => ("bucket", "not uploaded yet".to_owned()),
            Reason::Transaction { id } => ("transaction", id.to_owned()),
            Reason::Dead => ("log", "dead bytes".to_owned()),
            Reason::Checkpoints => ("checkpoints", "keys, streams and cursors".to_owned()),
            Reason::Snapshot { name } => ("snapshot", name.to_owned()),
            Reason::Retention { name } => (RETENTION_HOLD, name.to_owned()),
            Reason::Scheduled { topic } => ("scheduled", topic.to_owned()),
            Reason::IdleGroup { topic, group } => ("group", format!("{group} of {topic}")),
            Reason::Cursor { topic, cursor } => ("cursor", format!("{cursor} of {topic}")),
            Reason::Forks { topic } => ("forks", format!("forks of {topic}")),
            Reason::Unread { topic } | Reason::Compacted { topic } | Reason::Stream { topic } => {
                ("stream", topic.to_owned())
            }
            Reason::Log => ("log", "records outside of streams".to_owned()),
        };
        Hold { kind: kind.to_owned(), name, bytes, remedy: self.remedy(inputs).to_owned() }
    }

    fn remedy(self, inputs: &HoldInputs) -> &'static str {
        let stop_cause = inputs.retention_stop.as_ref().map(|stop| stop.cause);
        match self {
            // With full disks, the leader refuses cursor updates and tombstones, so suggest
            // neither.
            Reason::IdleGroup { .. } | Reason::Cursor { .. } | Reason::Unread { .. } | Reason::Compacted { .. }
                if inputs.is_full =>
            {
                "enlarge the disks, or delete old records with `graven stream trim` or `stream drop`"
            }
            Reason::Dead | Reason::Log | Reason::Checkpoints if inputs.has_state_machine => {
                "let the program take snapshots more often, or enlarge the disks"
            }
            Reason::Retention { .. } if stop_cause == Some(StopCause::Snapshot) => {
                "this snapshot has stopped [retention]; store a newer one under its name, or delete it with `graven \
                snapshot drop`; retention then deletes the overdue records of the whole log"
            }
            Reason::Retention { .. } => {
                "this stream's oldest record has stopped [retention]; give the other streams a retention of their own \
                with `graven stream set`, or delete this one's records with `stream trim` or `stream drop`, after \
                which retention deletes the overdue records of the whole log"
            }
            Reason::Readers => "wait: readers that have stalled are disconnected within a minute",
            Reason::Follower { .. } => "wait until the node has caught up",
            Reason::Bucket => "wait for the uploads, or mend what `graven bucket status` reports",
            Reason::Transaction { .. } => "let its Kafka producer commit or abort, or wait for its timeout",
            Reason::Dead => "`graven archive now` frees them",
            Reason::Checkpoints => {
                "`graven archive now` frees all but the newest; deleting unused keys shrinks that one"
            }
            Reason::Snapshot { .. } => {
                "store a newer snapshot under its name, or delete it with `graven snapshot drop`"
            }
            Reason::Scheduled { .. } => {
                "wait until the records are due, or enlarge the disks; `graven stream drop` deletes them with their \
                stream"
            }
            Reason::IdleGroup { .. } => {
                "start a consumer of this Kafka group, which has no members; if nobody needs the group, delete it \
                with a Kafka tool, or its offsets with `graven cursor drop` and --topic"
            }
            Reason::Cursor { .. } => {
                "let its consumer catch up; if nobody needs the records, `graven cursor set` with --topic skips them"
            }
            Reason::Unread { .. } => "start a consumer with a cursor, or delete old records with `graven stream trim`",
            Reason::Compacted { .. } if !inputs.takes_tombstones => {
                "`graven archive now` compacts it, except for min.compaction.lag.ms; else enlarge the disks, which \
                have no space for tombstones now, or delete old records with `graven stream trim` or `stream drop`"
            }
            Reason::Compacted { .. } => {
                "`graven archive now` compacts it, except for min.compaction.lag.ms; else enlarge the disks, or write \
                tombstones"
            }
            Reason::Forks { .. } => "enlarge the disks, or delete the forks of this stream with `graven stream drop`",
            Reason::Stream { .. } => {
                "enlarge the disks, or delete old records with `graven stream set`, `stream trim` or `stream drop`"
            }
            Reason::Log => {
                "enlarge the disks, or delete old records with [retention] or `graven trim`, which also delete those \
                of streams without a retention of their own; `graven trim --force` deletes those of all streams"
            }
        }
    }
}
