//! The counters of `Node::counters` as fields. New metrics are not added
//! here: `Node::stats` returns all of them by name.

use std::sync::Arc;

use graven_replica::Stages;

use crate::context::Telemetry;
use crate::metrics::Counter;
use crate::threads::{log, protocol};

/// Selected counters of one node. All start at 0 when the node starts; none is persisted.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Syncs of the log to disk. One sync may cover many entries.
    pub syncs: Counter,
    /// Raft entries written to this node's log. One entry may hold many records.
    pub frames: Counter,
    /// Bytes of the entries written to this node's log, as leader or as follower.
    pub written_bytes: Counter,
    /// Elections that this node has won since it started.
    pub elections: Counter,
    /// Appends acknowledged by this node as leader.
    pub appends_acked: Counter,
    /// Records in the appends that this node acknowledged as leader.
    pub records_acked: Counter,
    /// Disk reads for followers that lag behind the entries cached in memory.
    pub cold_loads: Counter,
    /// Replication messages that were not sent because the connection to the follower was full or
    /// down.
    pub appends_dropped: Counter,
    /// Latencies of the stages that an append passes through, from arrival to acknowledgement.
    pub stages: Arc<Stages>,
}

impl Counters {
    pub(super) fn new(telemetry: &Telemetry) -> Counters {
        let metrics = &telemetry.metrics;
        Counters {
            syncs: metrics.counter(log::SYNCS),
            frames: metrics.counter(log::ENTRIES),
            written_bytes: metrics.counter(log::WRITTEN_BYTES),
            elections: metrics.counter(protocol::metrics::ELECTIONS),
            appends_acked: metrics.counter(protocol::metrics::APPENDS_ACKED),
            records_acked: metrics.counter(protocol::metrics::RECORDS_ACKED),
            cold_loads: metrics.counter(protocol::metrics::COLD_LOADS),
            appends_dropped: metrics.counter(protocol::metrics::APPENDS_DROPPED),
            stages: Arc::clone(&telemetry.stages),
        }
    }
}
