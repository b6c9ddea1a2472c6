//! Names slow disks as the cause of a missing leader or of stalled commits.

use graven_net::client::{NodeState, NodeStatus};
use graven_node::internals::RECENT_WRITE_US;

use crate::cluster::status::number_of;

/// The nodes whose disks are slow enough to hold up an election or a commit.
pub(super) struct SlowDisks<'a>(Vec<SlowDisk<'a>>);

struct SlowDisk<'a> {
    node: &'a str,
    /// The duration of its recent writes, or the age of its current one if that is more.
    write_ms: u64,
}

impl<'a> SlowDisks<'a> {
    /// `None` if no disk is slow.
    pub(super) fn of(nodes: &'a [NodeStatus]) -> Option<SlowDisks<'a>> {
        let with_room = nodes.iter().filter(|node| node.state != Some(NodeState::DiskFull));
        let disks = with_room.map(|node| {
            let recent_ms = number_of(node, RECENT_WRITE_US).unwrap_or(0) / 1000;
            SlowDisk { node: &node.name, write_ms: recent_ms.max(node.disk_stalled_ms.unwrap_or(0)) }
        });

        let slow: Vec<_> = disks.filter(|disk| disk.write_ms >= SLOW_MS).collect();
        (!slow.is_empty()).then_some(SlowDisks(slow))
    }

    /// A clause to append to a finding.
    pub(super) fn describe(&self) -> String {
        let disks = self.0.iter().map(|disk| format!("{} ms on {}", disk.write_ms, disk.node));
        format!("; a write to the disk takes {}", Vec::from_iter(disks).join(", "))
    }

    pub(super) fn advice(&self) -> &'static str {
        if self.0.iter().all(|disk| disk.write_ms <= SUPPORTED_MS) {
            "the disks are slow, and an election takes up to ten syncs: wait, and check the disks' limits and load \
             (iostat); see \"Slow disks\" in docs/operate/operations.md"
        } else {
            "the disks are slow or hang, and syncs of up to 2 s are supported: check them (dmesg, iostat); see \"Slow \
             disks\" in docs/operate/operations.md"
        }
    }
}

/// With syncs this slow, an election takes longer than `doctor` looks at the cluster.
const SLOW_MS: u64 = 150;
/// Two syncs of 2 s, because a write may include the start of a new segment.
const SUPPORTED_MS: u64 = 4_000;
