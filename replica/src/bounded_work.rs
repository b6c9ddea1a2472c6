//! Tests that the work for one input to the replica, such as a request or a message, does not grow
//! with the size of the replicated tables.
//!
//! Each input is tried with small and with large tables. Its [`Work`] is counted, so the result
//! does not depend on the machine. With `GRAVEN_LONG=1` the large tables are at their limits, and
//! the test is a benchmark too: it prints the processor time of each input.

mod fill;

use graven_frame::Kind;
use graven_raft::{Index, LogId, Message, NodeId, Term};
use graven_test_support::is_long;
use graven_wal::sim::SimDisk;

use self::fill::{HOUR_MS, Rows, add_other_tables, archive_file, filled, put, scattered_puts, submit};
use crate::context::ControlEntry;
use crate::features::archive::table::{ArchiveCommand, PackedStep, Step};
use crate::features::retention::stop::reach;
use crate::features::streams::table::{StreamCommand, encode_excluded};
use crate::features::work::slowest::Slowest;
use crate::offsets::{LogOffset, StreamOffset};
use crate::testing::{TestNode, Work};
use crate::{Now, Replica, RequestId};

/// The number of rows in the small tables. It exceeds the rows that any input handles at once.
const FEW: u64 = 2_500;
const MANY: u64 = 5_000;

#[test]
fn no_input_takes_more_work_with_larger_tables() {
    for ((input, few), (_, many)) in work_of_inputs(Rows::each(FEW)).into_iter().zip(work_of_inputs(Rows::each(MANY))) {
        // Walking, copying or freeing a whole table would count at least one step of work per row,
        // and so exceed this limit.
        let steps_max = few.steps + (MANY - FEW) / 2;
        assert!(many.steps < steps_max, "{input}: {few:?} with {FEW} rows in each table, {many:?} with {MANY}");
    }

    if is_long() {
        work_of_inputs(Rows::LIMITS);
    }
}

#[test]
fn an_outage_in_parts_reaches_every_row_although_the_leader_changes() {
    let disk = SimDisk::new(1);
    let node = filled(&disk, Rows::each(FEW));
    let stopped = node.now;
    node.stop();

    // Restart after five hours of downtime. The leader must postpone the expiry of all rows by that
    // time, which takes several log entries. Stop it after the first entry.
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
    let node = filled(&disk, Rows::each(FEW));
    let stopped = node.now;
    node.stop();

    let later = Now { wall_ms: stopped.wall_ms + 5 * HOUR_MS, ..stopped };
    let mut node = TestNode::open_without_writes(&disk, later);
    while node.replica.tables.outages.latest().unfinished_since().is_none() {
        node.step();
    }

    // Log a second outage in a single entry, as a restore or a disaster recovery does.
    node.now.wall_ms += 5 * HOUR_MS;
    let entry = ControlEntry::new(Kind::COMMAND, encode_excluded(5 * HOUR_MS));
    node.input(|replica, now| replica.propose(now, entry)).expect("the node leads");
    finish_outage(&mut node);

    let used = Vec::from_iter(node.replica.streams().all().map(|stream| stream.info.used_ms));
    assert_eq!(used, vec![node.now.wall_ms; FEW as usize]);
}

#[test]
fn a_new_leader_ends_all_of_many_leases_and_deletes_their_keys() {
    let disk = SimDisk::new(1);
    let node = filled(&disk, Rows::each(FEW));
    let now = node.now;
    node.stop();

    let mut node = TestNode::open(&disk, now);
    pass_in_steps(&mut node, 100);
    node.pass(HOUR_MS - 200);
    assert_eq!(node.replica.keys().list("", "").count(), FEW as usize);

    pass_in_steps(&mut node, 400);
    assert_eq!((node.replica.locks().bytes(), node.replica.keys().bytes()), (0, 0));
}

/// Prints and returns the most work that one call of the replica takes, for each kind of input.
fn work_of_inputs(rows: Rows) -> Vec<(&'static str, Work)> {
    let disk = SimDisk::new(1);
    let mut node = filled(&disk, rows);
    add_other_tables(&mut node, rows);
    node.most_work = Work::default();

    let mut work = Vec::new();
    let mut note = |input, node: &mut TestNode| {
        let most = std::mem::take(&mut node.most_work);
        println!("{input:40} {:6.1} ms {:8} steps", most.processor_time.as_secs_f64() * 1000.0, most.steps);
        work.push((input, most));
    };
    report(&mut node, &mut note);
    free_space(&mut node, &mut note);

    let view = node.replica.table_view();
    for request in scattered_puts(rows) {
        node.input(|replica, now| replica.submit(now, RequestId(1), "", request));
    }
    while node.replica.waiting() != (0, 0) {
        node.input(Replica::flush);
        node.settle();
    }
    drop(view);
    note("scattered changes of a shared table", &mut node);

    let before = node.replica.checkpoints.kept.last().copied();
    node.replica.checkpoints.grown = u64::from(u32::MAX);
    submit(&mut node, [put(2)]);
    let newest = node.replica.checkpoints.kept.last().copied().filter(|kept| Some(*kept) != before).expect("a new one");
    note("a checkpoint", &mut node);

    let later = Now { wall_ms: node.now.wall_ms + HOUR_MS, ..node.now };
    node.stop();
    let mut node = TestNode::open(&disk.copy(), later);
    finish_outage(&mut node);
    pass_in_steps(&mut node, 400);
    note("a change of leader", &mut node);
    remove_rows(&mut node, &mut note);

    let mut node = TestNode::open(&disk, later);
    finish_outage(&mut node);
    node.most_work = Work::default();
    node.input(|replica, now| replica.submit(now, RequestId(1), "", put(3)));
    let last = Index(node.replica.view().last_index);
    assert!(node.replica.tables.keys.pending().next().is_some());
    node.input(|replica, _| replica.tables.truncate(last, &mut replica.ctx.background));
    node.settle();
    note("a truncation", &mut node);

    // Simulate a leader of a later term that offers this node's own checkpoint, relabeled with a
    // later index and term.
    let mut checkpoint = graven_snapshot::load(&disk, newest.index.0).expect("saved");
    let base = LogId { term: Term(100), index: last + 100 };
    checkpoint.base.index = base.index.0;
    checkpoint.base.term = 100;
    node.input(|replica, now| replica.receive(now, NodeId(2), Message::Install { term: Term(100), base }));
    node.settle();
    let token = node.replica.ctx.last_token;
    node.input(|replica, now| replica.fetched(now, token, Some(checkpoint)));
    node.settle();
    assert_eq!(node.replica.view().last_index, base.index.0);
    note("an install", &mut node);

    work
}

/// Measures the replica's work for calls that return a report or a list. Using and freeing the
/// result is not counted, because other threads do that.
fn report(node: &mut TestNode, note: &mut impl FnMut(&'static str, &mut TestNode)) {
    let view = node.input(|replica, _| replica.table_view());
    submit(node, [put(1)]);
    drop(view);
    note("a list, a scrape or a report", node);

    node.input(|replica, now| (replica.table_usage(now.wall_ms), replica.shortfalls(now.tick), replica.needed_files()));
    note("the usage of tables, and the inventory", node);

    let _tasks = node.input(|replica, _| (replica.deferred_archive_task(Some(LogOffset::MAX)), replica.repair_task()));
    note("the tasks of archive and bucket", node);

    let _survey = node.input(|replica, _| replica.deferred_hold_survey());
    note("the survey of holds", node);

    node.input(|replica, now| replica.survey_schedules(now, RequestId(1)));
    node.settle();
    note("a round of scheduled records", node);
}

/// Measures the replica's work for retention, trims and archiving, which all reclaim disk space.
fn free_space(node: &mut TestNode, note: &mut impl FnMut(&'static str, &mut TestNode)) {
    node.input(|replica, now| replica.due_streams(now, RequestId(1), 16));
    node.settle();
    node.input(|replica, _| reach(&replica.tables, LogOffset::MAX));
    let queue = node.replica.streams().named("queue").expect("created").info.id;
    let slowest = node.input(|replica, _| Slowest::new(replica.streams(), replica.stream_cursors()).of(queue));
    assert_eq!(slowest, StreamOffset(1));
    note("retention", node);

    // Hold a reference to the archive's file list, as readers and the archiver's thread do.
    let read = node.replica.archive().clone();
    let file = archive_file(read.front());
    let replaces = file.first_offset()..file.next_offset();
    let step = Step { serial: 2, replaces, as_of: Index(1), file: Some(file), packed: Some(PackedStep::default()) };
    for command in [ArchiveCommand::Offer(step), ArchiveCommand::Complete(2)] {
        let entry = ControlEntry::new(Kind::RESERVE_COMMAND, command.encode());
        node.input(|replica, now| replica.propose(now, entry)).expect("the node leads");
        node.settle();
    }
    assert_eq!(node.replica.archive().files.len(), read.files.len() + 1);
    note("a step of the archive", node);

    let read = node.replica.archive().clone();
    node.input(|replica, now| replica.trim(now, RequestId(1), LogOffset(1)));
    node.settle();
    assert_eq!(node.replica.archive().files.len(), read.files.len() - 1);
    note("a trim", node);
}

/// Measures the replica's work when many table rows are removed at once: a stream with many cursors
/// is dropped, and all leases expire.
fn remove_rows(node: &mut TestNode, note: &mut impl FnMut(&'static str, &mut TestNode)) {
    submit(node, [StreamCommand::Drop(1)]);
    while node.replica.stream_cursors().has_dropped() {
        node.pass(1);
    }
    note("the drop of a stream with many cursors", node);

    node.pass(HOUR_MS);
    for _ in 0..10_000 {
        if node.replica.keys().bytes() == 0 {
            break;
        }
        node.pass(10);
    }
    assert_eq!(node.replica.keys().bytes(), 0);
    note("the end of all leases", node);
}

fn finish_outage(node: &mut TestNode) {
    // After downtime, the leader postpones expiry times for one range of rows per log entry, and
    // writes one entry per tick. Full tables need about 200 entries.
    for _ in 0..1000 {
        node.pass(0);
    }
    assert_eq!(node.replica.tables.outages.latest().unfinished_since(), None);
}

fn pass_in_steps(node: &mut TestNode, ms: u64) {
    for _ in 0..ms / 10 {
        node.pass(10);
    }
}
