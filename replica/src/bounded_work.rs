//! Tests that the work for one input does not grow with the tables.
//!
//! Work is counted in calls of the allocator, so the result does not depend on the machine. Each
//! input is tried with small and with large tables.

use bytes::Bytes;
use graven_frame::{GroupBuilder, GroupHeaderSpec, Kind};
use graven_protocol::group_header::KEY_BIT;
use graven_protocol::streams::StreamAttributes;
use graven_raft::{Index, LogId, Message, NodeId, Term};
use graven_wal::sim::SimDisk;

use crate::context::ControlEntry;
use crate::groups::table::{Committed, GroupChange, GroupCommand};
use crate::keys::commands::KeyRequest;
use crate::keys::table::KeyChange;
use crate::locks::table::LockCommand;
use crate::streams::table::{NewStream, StreamCommand, encode_excluded};
use crate::testing::{START, TestNode};
use crate::{Command, Now, RequestId};

/// More rows than any input handles at once.
const FEW: u64 = 2_500;
const MANY: u64 = 7_500;
const HOUR_MS: u64 = 3_600_000;

#[test]
fn no_input_takes_more_work_with_larger_tables() {
    for ((input, few), (_, many)) in work_of_inputs(FEW).into_iter().zip(work_of_inputs(MANY)) {
        // Copying or freeing one table would take several calls for each row.
        assert!(many < few + (MANY - FEW) / 4, "{input}: {few} with {FEW} rows in each table, {many} with {MANY}");
    }
}

#[test]
fn an_outage_in_parts_reaches_every_row_although_the_leader_changes() {
    let disk = SimDisk::new(1);
    let node = filled(&disk, FEW);
    let stopped = node.now;
    node.stop();

    // The first leader logs one part only.
    let later = Now { wall_ms: stopped.wall_ms + 5 * HOUR_MS, ..stopped };
    let mut node = TestNode::open_without_writes(&disk, later);
    while node.replica.tables.outages.visible().unfinished_since().is_none() {
        node.step();
    }
    node.stop();

    let mut node = TestNode::open(&disk, later);
    finish_outage(&mut node);

    let used = Vec::from_iter(node.replica.streams().all().map(|stream| stream.info.used_ms));
    assert_eq!(used, vec![later.wall_ms; FEW as usize], "no stream has expired, and none has aged");
    let groups = node.replica.stream_cursors().groups();
    assert!(groups.iter().map(|(_, group)| group.used_ms).eq(used));
}

#[test]
fn an_outage_still_counts_for_rows_that_a_later_one_has_reached_first() {
    let disk = SimDisk::new(1);
    let node = filled(&disk, FEW);
    let stopped = node.now;
    node.stop();

    let later = Now { wall_ms: stopped.wall_ms + 5 * HOUR_MS, ..stopped };
    let mut node = TestNode::open_without_writes(&disk, later);
    while node.replica.tables.outages.latest().unfinished_since().is_none() {
        node.step();
    }

    // A restore or a recovery logs its outage in one piece.
    node.now.wall_ms += 5 * HOUR_MS;
    let entry = ControlEntry::new(Kind::Cursor, encode_excluded(5 * HOUR_MS));
    node.input(|replica, now| replica.propose(now, entry)).expect("the node leads");
    finish_outage(&mut node);

    let used = Vec::from_iter(node.replica.streams().all().map(|stream| stream.info.used_ms));
    assert_eq!(used, vec![node.now.wall_ms; FEW as usize]);
}

#[test]
fn a_new_leader_ends_all_of_many_leases_and_deletes_their_keys() {
    let disk = SimDisk::new(1);
    let node = filled(&disk, FEW);
    let now = node.now;
    node.stop();

    let mut node = TestNode::open(&disk, now);
    pass_in_steps(&mut node, 100);
    node.pass(HOUR_MS - 200);
    assert_eq!(node.replica.keys().list("", "").count(), FEW as usize);

    pass_in_steps(&mut node, 400);
    assert_eq!((node.replica.locks().bytes(), node.replica.keys().bytes()), (0, 0));
}

/// The most work that one call of the replica takes, for each kind of input.
fn work_of_inputs(rows: u64) -> Vec<(&'static str, u64)> {
    let disk = SimDisk::new(1);
    let mut node = filled(&disk, rows);
    let mut work = Vec::new();
    let mut note = |input, node: &mut TestNode| work.push((input, std::mem::take(&mut node.most_work)));
    node.most_work = 0;

    let view = node.input(|replica, _| replica.table_view());
    submit(&mut node, [put(1)]);
    drop(view);
    note("a report", &mut node);

    node.input(|replica, now| replica.due_streams(now, RequestId(1), 16));
    node.settle();
    note("retention", &mut node);

    let before = node.replica.checkpoints.kept.last().copied();
    node.replica.checkpoints.grown = u64::from(u32::MAX);
    submit(&mut node, [put(2)]);
    let newest = node.replica.checkpoints.kept.last().copied().filter(|kept| Some(*kept) != before).expect("a new one");
    note("a checkpoint", &mut node);

    let later = Now { wall_ms: node.now.wall_ms + HOUR_MS, ..node.now };
    node.stop();
    let mut node = TestNode::open(&disk, later);
    finish_outage(&mut node);
    pass_in_steps(&mut node, 200);
    note("a change of leader", &mut node);

    node.input(|replica, now| replica.submit(now, RequestId(1), "", put(3)));
    let last = node.replica.view().last_index;
    assert!(node.replica.tables.keys.pending().next().is_some());
    node.input(|replica, _| replica.tables.truncate(last, &mut replica.ctx.background));
    node.settle();
    note("a truncation", &mut node);

    // A leader of a later term offers the same state under a later entry.
    let mut checkpoint = graven_snapshot::load(&disk, newest.index).expect("saved");
    checkpoint.base.index = last + 100;
    checkpoint.base.term = 100;
    let base = LogId { term: Term(100), index: Index(last + 100) };
    node.input(|replica, now| replica.receive(now, NodeId(2), Message::Install { term: Term(100), base }));
    node.settle();
    let token = node.replica.ctx.last_token;
    node.input(|replica, now| replica.fetched(now, token, Some(checkpoint)));
    node.settle();
    assert_eq!(node.replica.view().last_index, last + 100);
    note("an install", &mut node);

    work
}

/// Starts a leader with `rows` streams, cursors, groups, leases, keys and idempotency keys. All of
/// them can expire.
fn filled(disk: &SimDisk, rows: u64) -> TestNode {
    let mut node = TestNode::start(disk, 1, START);
    let ids = || 1..=rows;

    let attributes = StreamAttributes { ttl_seconds: Some(7200), ..StreamAttributes::default() };
    let stream = |id| NewStream { name: format!("s{id}"), attributes: attributes.clone(), ..NewStream::default() };
    submit(&mut node, ids().map(|id| StreamCommand::Create(stream(id))));

    let commit = |id| GroupChange::Commit(vec![(id, Committed::default())]);
    submit(&mut node, ids().map(|id| GroupCommand::new(format!("g{id}"), commit(id))));

    submit(&mut node, ids().map(|_| LockCommand::Open { owner: String::new(), ttl_ms: HOUR_MS as u32 }));
    submit(&mut node, ids().map(put));

    for id in ids() {
        let mut group = GroupBuilder::new();
        group.push(b"", b"x").expect("small");
        let spec = GroupHeaderSpec { session: Some(KEY_BIT | id), sequence: Some(1), ..GroupHeaderSpec::default() };
        node.replica.append(RequestId(1), group.finish(spec));
    }
    submit(&mut node, [put(1)]);
    node
}

fn finish_outage(node: &mut TestNode) {
    for _ in 0..100 {
        node.pass(0);
    }
    assert_eq!(node.replica.tables.outages.latest().unfinished_since(), None);
}

fn pass_in_steps(node: &mut TestNode, ms: u64) {
    for _ in 0..ms / 10 {
        node.pass(10);
    }
}

/// Submits `commands`, and checks that all are accepted.
fn submit(node: &mut TestNode, commands: impl IntoIterator<Item = impl Command>) {
    for (nth, command) in commands.into_iter().enumerate() {
        node.input(|replica, now| replica.submit(now, RequestId(1), "", command));
        if nth % 100 == 0 {
            node.settle();
        }
    }
    node.settle();

    assert_eq!(node.replica.waiting(), (0, 0));
    assert_eq!(node.answers.drain(..).find_map(Result::err), None);
}

/// Puts a key under the lease `id`.
fn put(id: u64) -> KeyRequest {
    let change = KeyChange { lease: Some(id), ..KeyChange::new(format!("k{id}"), Some(Bytes::from_static(b"v"))) };
    KeyRequest { change, expected: None }
}
