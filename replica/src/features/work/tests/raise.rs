//! The first start with a stored feature level below the floor.

use graven_frame::Kind;
use graven_protocol::levels::MIN_LEVEL;
use graven_protocol::levels::stored::OUTAGE_LEVEL;
use graven_protocol::stream_retention::Keep;
use graven_wal::sim::SimDisk;

use super::{Cluster, DAY_MS};
use crate::offsets::LogOffset;
use crate::testing::{START, TestNode};
use crate::{Answer, Rejection, RequestId};

/// A cluster at `level` with a consumer group that has one day left until it expires.
fn with_idle_group(level: u32) -> Cluster {
    let disk = SimDisk::new(1);
    let mut cluster = Cluster { node: TestNode::start_at_level(&disk, 1, START, level), disk };
    cluster.create("orders", Keep::Forever);
    cluster.commit(1, "billing", 3);
    cluster.pass_days(6);
    cluster
}

#[test]
fn nothing_is_served_before_the_raise() {
    let Cluster { disk, node } = with_idle_group(MIN_LEVEL - 1);
    let now = node.now;
    node.stop();

    let mut node = TestNode::open_without_writes(&disk, now);
    node.replica.trim(node.now, RequestId(1), LogOffset(1));
    node.replica.read_index(node.now, RequestId(2));
    node.settle();
    assert_eq!(node.answers, [Err(Rejection::Transferring), Err(Rejection::ReadFailed)]);

    assert_eq!(node.replica.feature_level(), MIN_LEVEL);
    assert!(node.append());
}

#[test]
fn timeouts_begin_anew_only_if_the_log_has_not_recorded_its_outages() {
    for (level, stays) in [(OUTAGE_LEVEL - 1, true), (OUTAGE_LEVEL, false)] {
        let mut cluster = with_idle_group(level).stop_for(30 * DAY_MS);
        let kinds = Vec::from_iter(cluster.node.written.iter().map(|entry| entry.kind));
        assert!(kinds.ends_with(&[Kind::COMMAND, Kind::Membership]), "the outage comes first: {kinds:?}");
        assert!(cluster.has_cursor(1, "billing"), "level {level}");

        cluster.pass_days(5);
        assert_eq!(cluster.has_cursor(1, "billing"), stays, "level {level}");
    }
}

#[test]
fn the_level_rises_on_a_full_disk_so_that_a_trim_can_free_it() {
    let mut cluster = with_idle_group(OUTAGE_LEVEL - 1);
    cluster.disk.full(Some(cluster.disk.used_bytes()));
    while cluster.node.append() {}

    let Cluster { mut node, .. } = cluster.stop_for(DAY_MS);
    assert_eq!(node.replica.feature_level(), MIN_LEVEL);
    assert!(!node.append(), "the disk is still full");

    node.replica.trim(node.now, RequestId(1), LogOffset(1));
    node.settle();
    assert_eq!(node.answers.pop(), Some(Ok(Answer::Trimmed { first_offset: LogOffset(1) })));
}

#[test]
fn a_raise_does_not_advance_the_time_from_which_the_next_leader_measures_the_outage() {
    let Cluster { disk, node } = with_idle_group(OUTAGE_LEVEL);
    let now = node.now;
    node.stop();

    let mut node = TestNode::open_without_writes(&disk, now);
    node.now.wall_ms += 10;
    node.settle();

    let [.., before, raise] = &node.written[..] else { panic!("too few entries: {:?}", node.written) };
    assert_eq!((raise.kind, raise.timestamp_ms), (Kind::Membership, before.timestamp_ms));
    assert!(raise.timestamp_ms < node.now.wall_ms);
}
