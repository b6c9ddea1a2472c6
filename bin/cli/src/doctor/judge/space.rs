//! Findings about the disk space that the nodes report.

use super::{Found, Level};
use crate::doctor::facts::ClusterFacts;
use crate::out::human_size;
use crate::space::{NodeSpace, describe, problem};

pub(super) fn judge(cluster: &ClusterFacts, found: &mut Found) {
    let largest = cluster.space.holds.first().map(|hold| format!("{}; ", describe(hold)));
    let advice = format!("{}see `graven space`", largest.unwrap_or_default());

    if cluster.status.nodes.iter().any(|node| problem(node).is_some()) {
        found.add(Level::Error, "no_room", None, "new records are refused for lack of disk space", &advice);
    }

    for node in &cluster.status.nodes {
        let space = NodeSpace::of(node);
        let Some(room) = space.room_bytes else { continue };
        let owed = space.owed_bytes.unwrap_or(0);
        if room < owed {
            let what = format!(
                "{} are left for new records, beside {} that are set aside for accepted work",
                human_size(room),
                human_size(owed)
            );
            found.add(Level::Warning, "disk_tight", Some(&node.name), what, &advice);
        }
    }

    if !cluster.space.hurried_topics.is_empty() {
        let what = format!(
            "max.compaction.lag.ms of {} is below archive.after, so `restore --until` reaches less far back",
            cluster.space.hurried_topics.join(", ")
        );
        let advice = "if that is not intended, raise it, and set archive.compaction_floor for restricted callers";
        found.add(Level::Note, "compaction_lag", None, what, advice);
    }
}
