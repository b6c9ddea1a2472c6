//! The metrics that the protocol thread updates.

use crate::metrics::{Counter, Histogram, Metric, Metrics};

pub(super) struct ProtocolMetrics {
    pub(super) elections: Counter,
    pub(super) appends_acked: Counter,
    pub(super) records_acked: Counter,
    pub(super) cold_loads: Counter,
    pub(super) appends_dropped: Counter,
    pub(super) leader_changes: Counter,
    pub(super) append_duration: Histogram,
}

pub(crate) const ELECTIONS: Metric = Metric { name: "elections_won_total", help: "Elections that this node won." };
pub(crate) const APPENDS_ACKED: Metric =
    Metric { name: "appends_acked_total", help: "Appends that this node acknowledged as the leader." };
pub(crate) const RECORDS_ACKED: Metric =
    Metric { name: "records_acked_total", help: "Records in the appends that this node acknowledged." };
pub(crate) const COLD_LOADS: Metric = Metric {
    name: "cold_loads_total",
    help: "Reads of the log for followers that lacked more than the entries kept in memory.",
};
pub(crate) const APPENDS_DROPPED: Metric = Metric {
    name: "network_peer_sent_failures_total",
    help: "Messages with entries that were not sent because the connection to the follower was full or down.",
};

const LEADER_CHANGES: Metric =
    Metric { name: "server_leader_changes_seen_total", help: "Leaders that this node has seen, one after the other." };
const APPEND_DURATION: Metric = Metric {
    name: "append_duration",
    help: "From the arrival of an append at the leader until its answer. One of eight is measured.",
};

impl ProtocolMetrics {
    pub(super) fn new(metrics: &Metrics) -> ProtocolMetrics {
        ProtocolMetrics {
            elections: metrics.counter(ELECTIONS),
            appends_acked: metrics.counter(APPENDS_ACKED),
            records_acked: metrics.counter(RECORDS_ACKED),
            cold_loads: metrics.counter(COLD_LOADS),
            appends_dropped: metrics.counter(APPENDS_DROPPED),
            leader_changes: metrics.counter(LEADER_CHANGES),
            append_duration: metrics.histogram(APPEND_DURATION),
        }
    }
}
