//! Transactions on a replica with a simulated disk.

use graven_frame::{GroupBuilder, GroupHeaderSpec, Kind};
use graven_protocol::streams::{STREAM_BIT, StreamHead};
use graven_protocol::work::{Report, Terms};
use graven_protocol::{Detail, ErrorCode};
use graven_wal::sim::SimDisk;

use super::*;
use crate::features::keys::table::KeyChange;
use crate::features::streams::table::{NewStream, StreamCommand, StreamRefusal};
use crate::features::work::table::{Applied, CursorChange, CursorCommand};
use crate::offsets::StreamOffset;
use crate::testing::{START, TestNode};
use crate::{Answer, Command, RequestId};

/// Names of the streams that the tests use. Their ids are 1 and 2.
const NAMES: [&str; 2] = ["in", "out"];

/// Starts a test node that has three records in the stream named `in`.
fn start(disk: &SimDisk) -> TestNode {
    let mut node = TestNode::start(disk, 1, START);
    for name in NAMES {
        submit(&mut node, StreamCommand::Create(NewStream { name: name.to_owned(), ..NewStream::default() }));
    }
    transact(&mut node, [append(1), append(1), append(1)], None).expect("accepted");
    node
}

fn submit(node: &mut TestNode, command: impl Command) -> Answer {
    node.replica.submit(node.now, RequestId(1), "", command);
    node.settle();
    node.answers.pop().expect("answered").expect("accepted")
}

fn transact<const N: usize>(
    node: &mut TestNode,
    steps: [Step; N],
    attempt: Option<Attempt>,
) -> Result<Transacted, Rejection> {
    node.replica.transact(1, RequestId(1), "".into(), Transaction::new((1..).zip(steps).collect(), attempt));
    node.replica.flush(node.now);
    node.settle();
    node.pass(10);
    node.answers.pop().expect("answered").map(|answer| answer.typed().expect("the answer to a transaction"))
}

/// Unpacks the error of a transaction that failed with a conflict. Returns the number of the failed
/// step, and the value of the error detail called `name`.
fn conflict(answer: Result<Transacted, Rejection>, name: &str) -> (u32, Detail) {
    let Err(Rejection::Line(line, cause)) = answer else { panic!("{answer:?}") };
    let Rejection::Failed(failure) = *cause else { panic!("{cause:?}") };
    assert_eq!(failure.code, ErrorCode::Conflict, "{failure}");
    (line, failure.details[name].clone())
}

fn append(id: u64) -> Step {
    let (mut group, name) = (GroupBuilder::new(), NAMES[id as usize - 1].to_owned());
    group.push(&StreamHead { name, ..StreamHead::default() }.encode(), b"x").expect("small");
    Step::Append(group.finish(GroupHeaderSpec { fence: Some(id | STREAM_BIT), ..GroupHeaderSpec::default() }))
}

fn put(expected: Option<u64>) -> Step {
    Step::Key(KeyRequest { change: KeyChange::new("k".to_owned(), Some("v".into())), expected })
}

fn cursor() -> CursorKey {
    (1, "c".to_owned())
}

fn advance(expected: Option<u64>, offset: u64) -> Step {
    let expected = expected.map(StreamOffset);
    Step::Advance { cursor: cursor(), offset: StreamOffset(offset), expected, by_admin: false }
}

/// The state that the tests compare: the next offsets of both streams, the key-value table's
/// revision, and the cursor's offset.
fn state(node: &TestNode) -> [u64; 4] {
    let end = |id| node.replica.streams().get(id).map_or(0, |stream| stream.info.next_offset);
    let offset = node.replica.stream_cursors().get(&cursor()).map_or(0, |queue| queue.offset().0);
    [end(1), end(2), node.replica.keys().revision(), offset]
}

#[test]
fn a_transaction_is_one_entry_and_comes_back_after_a_restart() {
    let disk = SimDisk::new(1);
    let mut node = start(&disk);
    node.written.clear();
    let expect = Step::Stream { id: 1, next_offset: Some(StreamOffset(3)) };
    let answer = transact(&mut node, [append(2), append(1), expect, put(Some(0)), advance(Some(0), 2)], None);
    let appended =
        vec![("out".to_owned(), StreamOffset(0)..StreamOffset(1)), ("in".to_owned(), StreamOffset(3)..StreamOffset(4))];
    assert_eq!(answer, Ok(Transacted::Committed(Effects { appended, revision: 1 })));
    transact(&mut node, [put(Some(1)), advance(Some(2), 4)], None).expect("accepted");
    transact(&mut node, [Step::Revision { key: "k".to_owned(), revision: 2 }], None).expect("only a condition");
    assert_eq!(Vec::from_iter(node.written.iter().map(|entry| entry.kind)), [Kind::Records, Kind::COMMAND]);
    assert_eq!(state(&node), [4, 1, 2, 4]);
    node.stop();
    assert_eq!(state(&TestNode::open(&disk, START)), [4, 1, 2, 4]);
}

#[test]
fn a_refused_step_leaves_no_trace_of_the_others() {
    let mut node = start(&SimDisk::new(1));
    transact(&mut node, [put(None), advance(None, 2)], None).expect("accepted");
    let ends_early = Step::Stream { id: 1, next_offset: Some(StreamOffset(2)) };
    assert_eq!(conflict(transact(&mut node, [put(None), ends_early], None), "next_offset"), (2, 3.into()));
    assert_eq!(conflict(transact(&mut node, [append(2), put(Some(0))], None), "revision"), (2, 1.into()));
    for stale in [advance(Some(1), 3), advance(Some(1), 2), advance(None, 1)] {
        assert_eq!(conflict(transact(&mut node, [append(2), stale], None), "offset"), (2, 2.into()));
    }
    assert_eq!(transact(&mut node, [append(2), Step::Lock(7)], None), Err(Rejection::LockLost.at_line(2)));
    assert!(matches!(transact(&mut node, [put(None), put(None)], None), Err(Rejection::Line(2, _))));
    assert!(matches!(transact(&mut node, [advance(None, 3), advance(None, 3)], None), Err(Rejection::Line(2, _))));
    submit(&mut node, StreamCommand::Close { id: 2, producer: None });
    let closed = Rejection::Stream(StreamRefusal::Closed).at_line(3);
    assert_eq!(transact(&mut node, [put(None), append(1), append(2)], None), Err(closed));
    transact(&mut node, [append(1)], None).expect("accepted");
    assert_eq!(state(&node), [4, 0, 1, 2]);
}

#[test]
fn an_acknowledgement_needs_each_record_unfinished_under_its_hold() {
    let mut node = start(&SimDisk::new(1));
    let mut change = |change| {
        submit(&mut node, CursorCommand::new(1, "c".to_owned(), change)).typed::<Applied>().expect("applied").hold
    };
    let take = |max| CursorChange::Take {
        terms: Terms { max, ..Terms::default() },
        first: StreamOffset::ZERO,
        end: StreamOffset::ZERO,
    };
    change(CursorChange::Create(StreamOffset::ZERO));
    let late = change(take(3));
    change(CursorChange::Report { hold: late, offsets: vec![StreamOffset(0)], report: Report::Release(0) });
    let next = change(take(1));
    change(CursorChange::Skip { offsets: vec![StreamOffset(1)], error: String::new(), end: StreamOffset::ZERO });
    let mut ack = |hold, offsets: &[u64]| {
        let offsets = offsets.iter().copied().map(StreamOffset).collect();
        transact(&mut node, [append(2), Step::Ack { cursor: cursor(), hold, offsets }], None)
    };
    assert_eq!(conflict(ack(late, &[0, 1, 2]), "offsets"), (2, "0,1".into()), "taken over, and a dead letter");
    assert!(ack(next, &[0]).is_ok() && ack(late, &[2]).is_ok());
    assert_eq!(conflict(ack(next, &[0]), "offsets"), (2, "0".into()), "finished");
    assert!(ack(late, &[]).is_err());
    assert_eq!(state(&node)[1], 2);
}

#[test]
fn a_retry_is_answered_from_its_entry_and_a_cancelled_number_stays_unused() {
    let disk = SimDisk::new(1);
    let mut node = start(&disk);
    node.replica.open_session(node.now, RequestId(1));
    node.settle();
    let Some(Ok(Answer::SessionOpened { session })) = node.answers.pop() else { panic!("no session") };
    let attempt = |sequence| Attempt { session, sequence };
    transact(&mut node, [put(Some(7))], Some(attempt(1))).expect_err("a refusal does not use up the number");
    let first = transact(&mut node, [append(2), put(Some(0))], Some(attempt(1)));
    transact(&mut node, [], Some(attempt(2))).expect("accepted");
    node.stop();
    let mut node = TestNode::open(&disk, START);
    let Ok(Transacted::Repeated(index)) = transact(&mut node, [append(2), put(Some(0))], Some(attempt(1))) else {
        panic!("the retry is not recognised");
    };
    let frame = node.wal.reader().frame(index.0).expect("in the log");
    assert_eq!(entry::effects_of(&frame, attempt(1)).map(Transacted::Committed), first.ok());
    assert_eq!(transact(&mut node, [append(2)], Some(attempt(2))), Ok(Transacted::Cancelled));
    assert_eq!(state(&node), [3, 1, 1, 0]);
}
