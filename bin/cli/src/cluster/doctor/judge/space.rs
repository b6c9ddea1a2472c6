//! Findings about the disk space that the nodes report.

use graven_protocol::space::RETENTION_HOLD;

use super::{Findings, Level};
use crate::cluster::doctor::facts::ClusterFacts;
use crate::cluster::space::{NodeSpace, describe, problem};
use crate::out::human_size;

pub(super) fn judge(cluster: &ClusterFacts, found: &mut Findings) {
    let largest = cluster.space.holds.first().map(|hold| format!(", or release {}", describe(hold)));
    let advice =
        format!("remove other programs' files from the disks{}; see `graven space`", largest.unwrap_or_default());

    if cluster.status.nodes.iter().any(|node| problem(node).is_some()) {
        found.add(Level::Error, "no_room", None, "new records are refused for lack of disk space", &advice);
    }

    if let Some(hold) = cluster.space.holds.iter().find(|hold| hold.kind == RETENTION_HOLD) {
        let what = format!(
            "the log's retention has stopped at {:?}, and keeps about {} of overdue records",
            hold.name,
            human_size(hold.bytes)
        );
        found.add(Level::Warning, "retention_stopped", None, what, &hold.remedy);
    }

    for node in &cluster.status.nodes {
        let space = NodeSpace::of(node);
        let Some(room) = space.room_bytes else { continue };
        let owed = space.owed_bytes.unwrap_or(0);
        if let Some(quota) = space.quota_bytes {
            let what = format!(
                "an allocation failed when the node's files had {}, although the file system reports free space: it \
                has a quota, has run out of inodes, or cannot use that space",
                human_size(quota)
            );
            let level = if room < owed { Level::Warning } else { Level::Note };
            let advice = "the node stays below that size; raise the quota, check `df -i`, \
                          or see \"Quotas\" in docs/operate/space.md";
            found.add(level, "disk_quota", Some(&node.name), what, advice);
        }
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
