//! Cursors, groups and retention together, on a replica.

mod growth;
mod indexes;
mod lost_holds;
mod new_streams;
mod order;
mod pause;
mod raise;
mod topics;

use std::time::Duration;

use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_protocol::topics::{ChangeTopic, Settings};
use graven_protocol::wire;
use graven_protocol::work::Terms;
use graven_wal::sim::SimDisk;

use super::table::{Applied, CursorChange, CursorCommand};
use crate::features::groups::table::{Committed, GroupChange, GroupCommand};
use crate::features::streams::table::{NewStream, StreamCommand};
use crate::features::streams::trim::{DueStreams, PlannedTrim, PlannedTrims};
use crate::features::topics::commands::TopicCommand;
use crate::offsets::StreamOffset;
use crate::shares::Submitter;
use crate::testing::{START, TestNode};
use crate::{Answer, Command, Now, Rejection, RequestId};

const DAY_MS: u64 = 86_400_000;

/// A cluster of one node.
struct Cluster {
    disk: SimDisk,
    node: TestNode,
}

impl Cluster {
    /// Starts with the stream `orders`, which has the id 1 and five records.
    fn new(keep: Keep) -> Cluster {
        let disk = SimDisk::new(1);
        let mut cluster = Cluster { node: TestNode::start(&disk, 1, START), disk };
        cluster.create("orders", keep);
        cluster
    }

    fn submit(&mut self, command: impl Command) -> Answer {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.node.settle();
        self.node.answers.pop().expect("answered").expect("accepted")
    }

    fn create(&mut self, name: &str, keep: Keep) {
        let retention = StreamRetention { keep, keep_bytes: None };
        let new = NewStream { name: name.to_owned(), retention, ..NewStream::default() };
        self.submit(TopicCommand::Create(new, 1, Settings::new()));
        self.fill(name);
    }

    fn fill(&mut self, name: &str) {
        for _ in 0..5 {
            self.append(StreamHead { name: name.to_owned(), ..StreamHead::default() }).expect("accepted");
        }
    }

    fn append_many(&mut self, name: &str, records: usize) {
        self.append_batch(StreamHead { name: name.to_owned(), ..StreamHead::default() }, records).expect("accepted");
    }

    fn append(&mut self, head: StreamHead) -> Result<Answer, Rejection> {
        self.append_batch(head, 1)
    }

    fn append_batch(&mut self, head: StreamHead, records: usize) -> Result<Answer, Rejection> {
        let id = self.node.replica.streams().named(&head.name).expect("a stream").info.id;
        let mut group = GroupBuilder::new();
        group.push(&head.encode(), b"x").expect("small");
        for _ in 1..records {
            group.push(b"", b"x").expect("small");
        }
        let group = group.finish(GroupHeaderSpec { fence: Some(id | STREAM_BIT), ..GroupHeaderSpec::default() });
        self.node.replica.append(RequestId(1), group);
        self.node.replica.flush(self.node.now);
        self.node.settle();
        self.node.answers.pop().expect("answered")
    }

    fn due(&mut self) -> DueStreams {
        self.node.replica.due_streams(self.node.now, RequestId(1), 100);
        self.node.settle();
        self.node.answers.pop().expect("answered").expect("accepted").typed().expect("streams")
    }

    fn grow(&mut self, partitions: u32) {
        self.submit(TopicCommand::Change(ChangeTopic {
            id: 1,
            partitions: Some(partitions),
            ..ChangeTopic::default()
        }));
        self.fill(&format!("orders/{}", partitions - 1));
    }

    fn cursor(&mut self, stream: u64, name: &str, change: CursorChange) -> Applied {
        self.submit(CursorCommand::new(stream, name.to_owned(), change)).typed().expect("a cursor's answer")
    }

    fn take(&mut self, name: &str) -> Applied {
        let take = CursorChange::Take { terms: Terms::default(), first: StreamOffset::ZERO, end: StreamOffset::ZERO };
        self.cursor(1, name, take)
    }

    fn commit(&mut self, stream: u64, group: &str, offset: i64) {
        let offsets = vec![(stream, Committed { offset, ..Committed::default() })];
        self.submit(GroupCommand::new(group.to_owned(), GroupChange::Commit(offsets)));
    }

    /// Gives `group` a member that subscribes to `orders`.
    fn join(&mut self, group: &str, is_restricted: bool) {
        let protocols = vec![("range", b"\0\0\0\0\0\x01\0\x06orders".to_vec())];
        let member = ("id", None::<String>, "", "", 1_u64, 1_u64, protocols, Vec::<u8>::new(), 0_u64);
        let members = wire::encode::<1024>(&(("app", is_restricted), 1, "consumer", "range", vec![member]));
        self.submit(GroupCommand::new(
            group.to_owned(),
            GroupChange::Members("consumer".into(), members.expect("small")),
        ));
    }

    /// The offset up to which retention would trim a stream now.
    fn trim_bound(&mut self, id: u64) -> u64 {
        let due = self.due();
        let stream = due.streams.iter().find(|stream| stream.info.id == id);
        stream.map_or(0, |stream| stream.reading(due.read[&id], due.replay_ms).trim_bound.0)
    }

    fn has_cursor(&self, stream: u64, name: &str) -> bool {
        self.node.replica.stream_cursors().get(&(stream, name.to_owned())).is_some()
    }

    fn pass_days(&mut self, days: u64) {
        (0..days * 24).for_each(|_| self.node.pass(DAY_MS / 24));
    }

    fn stop_for(self, ms: u64) -> Cluster {
        let Cluster { disk, node } = self;
        let now = Now { wall_ms: node.now.wall_ms + ms, ..node.now };
        node.stop();
        Cluster { node: TestNode::open(&disk, now), disk }
    }
}

#[test]
fn a_cursor_that_is_taken_over_from_a_group_holds_records_back_and_outlives_the_group() {
    let take = CursorChange::Take { terms: Terms::default(), first: StreamOffset::ZERO, end: StreamOffset::ZERO };
    let advance = CursorChange::Advance { offset: StreamOffset(2), expected: None, by_admin: false };
    for change in [take, advance, CursorChange::Create(StreamOffset(0))] {
        let mut cluster = Cluster::new(Keep::UntilRead);
        cluster.commit(1, "billing", 2);
        assert_eq!(cluster.trim_bound(1), 0, "a group without members starts no trim");
        cluster.cursor(1, "billing", change.clone());
        assert_eq!(cluster.trim_bound(1), 2, "{change:?}");
        cluster.pass_days(8);
        assert!(cluster.node.replica.stream_cursors().groups().get("billing").is_none());
        assert_eq!(cluster.trim_bound(1), 2, "{change:?}");
    }
}

#[test]
fn a_read_only_caller_cannot_become_the_first_consumer() {
    let try_to_consume = |cluster: &mut Cluster| {
        let create = CursorCommand::new(1, "peek".to_owned(), CursorChange::Create(StreamOffset(5)));
        cluster.node.replica.submit(cluster.node.now, RequestId(1), Submitter::from("viewer").read_only(), create);
        cluster.node.settle();
        cluster.node.answers.pop().expect("answered").is_ok()
    };

    let mut cluster = Cluster::new(Keep::UntilRead);
    assert!(!try_to_consume(&mut cluster), "without any cursor");

    cluster.commit(1, "billing", 2);
    assert!(!try_to_consume(&mut cluster), "beside a group without members");
    assert_eq!(cluster.trim_bound(1), 0);

    cluster.join("billing", false);
    assert!(try_to_consume(&mut cluster), "beside a consumer");
    assert_eq!(cluster.trim_bound(1), 2);
}

#[test]
fn a_group_without_members_holds_records_back_until_it_is_deleted_or_expires() {
    let delete: fn(&mut Cluster) = |cluster| {
        cluster.submit(GroupCommand::new("billing".to_owned(), GroupChange::Delete));
    };
    let drop_cursor: fn(&mut Cluster) = |cluster| {
        cluster.cursor(1, "billing", CursorChange::Drop);
    };
    let expire: fn(&mut Cluster) = |cluster| cluster.pass_days(8);

    for release in [delete, drop_cursor, expire] {
        let mut cluster = Cluster::new(Keep::UntilRead);
        cluster.commit(1, "billing", 2);
        cluster.grow(2);
        for partition in [1, 2] {
            cluster.cursor(partition, "audit", CursorChange::Create(StreamOffset(5)));
        }
        assert_eq!([cluster.trim_bound(1), cluster.trim_bound(2)], [2, 0]);

        release(&mut cluster);
        assert_eq!([cluster.trim_bound(1), cluster.trim_bound(2)], [5, 5]);
    }
}

#[test]
fn groups_without_members_start_no_trim() {
    let mut cluster = Cluster::new(Keep::UntilRead);
    cluster.commit(1, "billing", 2);
    cluster.commit(1, "audit", 4);
    assert_eq!(cluster.trim_bound(1), 0);

    cluster.join("audit", false);
    assert_eq!(cluster.trim_bound(1), 2);
}

#[test]
fn a_cursor_that_is_taken_over_from_a_group_holds_no_other_partition_back() {
    let mut cluster = Cluster::new(Keep::UntilRead);
    cluster.commit(1, "billing", 2);
    cluster.grow(2);
    cluster.cursor(2, "audit", CursorChange::Create(StreamOffset(5)));

    cluster.cursor(1, "billing", CursorChange::Set(StreamOffset(1)));
    assert_eq!([cluster.trim_bound(1), cluster.trim_bound(2)], [1, 0], "an operator's move is no takeover");

    cluster.take("billing");
    assert_eq!(cluster.trim_bound(2), 5);
}

#[test]
fn a_group_with_members_holds_back_the_partitions_in_which_it_has_not_committed() {
    for (is_restricted, has_committed, trim_bound) in [(false, false, 0), (true, true, 0), (true, false, 5)] {
        let mut cluster = Cluster::new(Keep::UntilRead);
        cluster.join("usual", is_restricted);
        if has_committed {
            cluster.commit(1, "usual", 5);
        }
        cluster.grow(2);
        cluster.cursor(2, "quick", CursorChange::Create(StreamOffset(5)));
        assert_eq!(cluster.trim_bound(2), trim_bound, "{is_restricted} {has_committed}");
        cluster.commit(2, "usual", 3);
        assert_eq!(cluster.trim_bound(2), 3);
    }
}

#[test]
fn a_new_partition_inherits_the_cursors_that_all_older_ones_have() {
    let mut cluster = Cluster::new(Keep::UntilRead);
    cluster.cursor(1, "billing", CursorChange::Create(StreamOffset(5)));
    cluster.commit(1, "group", 5);
    cluster.grow(2);
    cluster.cursor(1, "partial", CursorChange::Create(StreamOffset(5)));
    cluster.grow(3);
    assert_eq!(["billing", "group", "partial"].map(|name| cluster.has_cursor(3, name)), [true, false, false]);
    cluster.cursor(3, "quick", CursorChange::Create(StreamOffset(5)));
    assert_eq!(cluster.trim_bound(3), 0);
}

#[test]
fn dead_letters_are_kept_for_a_queue_that_has_not_begun_to_handle_its_own() {
    let mut cluster = Cluster::new(Keep::Forever);
    // The source stream of these dead letters no longer exists.
    cluster.create("jobs/failed", Keep::UntilRead);
    for id in ["cursor billing", "cursor shipping 1"] {
        let producer = Some(Producer { id: id.to_owned(), epoch: 1, sequence: 0 });
        cluster
            .append(StreamHead { name: "jobs/failed".to_owned(), producer, ..StreamHead::default() })
            .expect("accepted");
    }
    cluster.cursor(2, "billing", CursorChange::Create(StreamOffset(7)));
    assert_eq!(cluster.trim_bound(2), 0);
    cluster.cursor(2, "shipping", CursorChange::Create(StreamOffset(4)));
    assert_eq!(cluster.trim_bound(2), 4);
}

#[test]
fn the_use_of_another_partition_keeps_a_topic_across_a_stop() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.grow(2);
    let changes = StreamChanges { ttl_seconds: Some(Some(100)), ..StreamChanges::default() };
    cluster.submit(StreamCommand::Set { id: 1, changes });
    cluster.node.pass(80_000);
    cluster.fill("orders/1");
    let mut cluster = cluster.stop_for(DAY_MS);
    (0..60).for_each(|_| cluster.node.pass(1000));
    assert!(cluster.node.replica.streams().named("orders").is_some());
    (0..200).for_each(|_| cluster.node.pass(1000));
    assert!(cluster.node.replica.streams().named("orders").is_none());
}

#[test]
fn an_append_cannot_close_one_of_several_partitions() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.grow(2);
    for name in ["orders", "orders/1"] {
        let closing = StreamHead { name: name.to_owned(), closes: true, ..StreamHead::default() };
        cluster.append(closing).expect_err(name);
    }
}

#[test]
fn a_full_disk_lists_the_streams_whose_time_is_over() {
    let mut cluster = Cluster::new(Keep::Forever);
    let mut new = NewStream { name: "sale".to_owned(), ..NewStream::default() };
    new.attributes.expires_ms = Some(cluster.node.now.wall_ms + DAY_MS);
    cluster.submit(StreamCommand::Create(new));
    cluster.disk.full(Some(cluster.disk.used_bytes()));
    while cluster.node.append() {}
    assert_eq!(cluster.due().expired(), [0; 0]);
    cluster.pass_days(2);
    assert_eq!(cluster.due().expired(), [2]);
}

#[test]
fn an_operator_can_set_and_drop_the_cursor_of_a_group_with_any_name() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.commit(1, "billing:v2", 3);
    assert_eq!(cluster.cursor(1, "billing:v2", CursorChange::Set(StreamOffset(1))).offset, StreamOffset(1));
    cluster.cursor(1, "billing:v2", CursorChange::Drop);
    let again = CursorCommand::new(1, "billing:v2".to_owned(), CursorChange::Set(StreamOffset(1)));
    cluster.node.replica.submit(cluster.node.now, RequestId(1), "", again);
    cluster.node.settle();
    assert!(!cluster.has_cursor(1, "billing:v2"), "only a group creates such a cursor");
}

#[test]
fn a_group_expires_by_the_time_in_which_the_cluster_ran_and_is_named_in_the_log() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.commit(1, "billing", 3);
    cluster.pass_days(4);
    let mut cluster = cluster.stop_for(30 * DAY_MS);
    cluster.pass_days(2);
    assert!(cluster.has_cursor(1, "billing"));
    cluster.pass_days(3);
    assert!(!cluster.has_cursor(1, "billing"));
    let lines = cluster.node.replica.take_log_lines();
    assert!(lines.iter().any(|line| line.contains("\"billing\"") && line.contains("expired")), "{lines:?}");
}

#[test]
fn a_stop_counts_neither_against_the_time_for_replays_nor_against_a_lease() {
    let mut cluster = Cluster::new(Keep::AfterRead(Duration::from_millis(DAY_MS)));
    cluster.cursor(1, "billing", CursorChange::Create(StreamOffset(3)));
    let stream = cluster.node.replica.streams().get(1).expect("a stream").clone();
    let (retention, mark) = (stream.retention(), stream.mark());
    let trim = PlannedTrim { id: 1, retention, read: StreamOffset::ZERO, mark, last_ms: None, needs_sample: true };
    cluster.submit(PlannedTrims(vec![trim]));
    cluster.take("billing");
    let mut cluster = cluster.stop_for(8 * DAY_MS);
    assert_eq!((cluster.trim_bound(1), cluster.take("billing").taken), (0, vec![(StreamOffset(3), 1)]));
    cluster.pass_days(2);
    assert_eq!(cluster.trim_bound(1), 3);
}

#[test]
fn records_for_replays_stay_while_the_disk_is_full() {
    let mut cluster = Cluster::new(Keep::AfterRead(Duration::from_millis(DAY_MS)));
    cluster.cursor(1, "billing", CursorChange::Create(StreamOffset(3)));
    let stream = cluster.node.replica.streams().get(1).expect("a stream").clone();
    let (retention, mark) = (stream.retention(), stream.mark());
    let trim = PlannedTrim { id: 1, retention, read: StreamOffset::ZERO, mark, last_ms: None, needs_sample: true };
    cluster.submit(PlannedTrims(vec![trim]));
    cluster.disk.full(Some(cluster.disk.used_bytes()));
    while cluster.node.append() {}
    cluster.pass_days(2);
    assert_eq!(cluster.trim_bound(1), 0);
}

#[test]
fn a_dropped_cursor_is_named_in_the_log() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.cursor(1, "billing", CursorChange::Create(StreamOffset(0)));
    cluster.cursor(1, "billing", CursorChange::Drop);
    assert_eq!(cluster.node.replica.take_log_lines(), [r#"the cursor "billing" of the stream "orders" was deleted"#]);
}
