//! Tests of one session against the answers of a node.

use tokio::sync::oneshot;

use super::*;
use crate::client::append::{Answer, Append, Call, merged};
use crate::client::session_pool::IdleSession;

async fn session_with(groups: usize) -> Session {
    let session = Session::new(7, 1 << 20);
    for number in 0..groups {
        let mut batch = [number.to_string()].into_iter().collect::<Batch>();
        session.push(&mut batch, Conditions::default()).await.unwrap();
    }
    session.take_unsent(&mut (1 << 20), &mut ChunkBuffer::default());
    session
}

fn ack(first: u64) -> Ack {
    Ack { first, last: first, records: 1, term: 1, timestamp: 0 }
}

fn disk_full() -> Result<Ack, Rejection> {
    Err(Rejection::Failed(Failure::refused(ErrorCode::DiskFull, "full")))
}

/// A node with a full disk refuses new appends at once, while it is still writing earlier
/// appends. The acknowledgements of the earlier appends must still reach the user.
#[tokio::test]
async fn refusal_that_overtakes_acknowledgements_waits_for_them() {
    let session = session_with(4).await;
    assert_eq!(session.on_answer(3, disk_full()), Verdict::Continue);
    assert_eq!(session.on_answer(4, Err(Rejection::Gap { expected: 3 })), Verdict::Continue);
    assert!(lock(&session.state).closed_by().is_some(), "no more groups are accepted");
    assert_eq!(session.in_flight(), 4);
    session.on_answer(1, Ok(ack(10)));
    session.on_answer(2, Ok(ack(11)));
    assert_eq!(session.next_ack().await, Some(Ok(ack(10))));
    assert_eq!(session.next_ack().await, Some(Ok(ack(11))));
    let failure = session.next_ack().await.unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (ErrorCode::DiskFull, Outcome::Refused));
    assert_eq!(session.next_ack().await, None);
}

#[tokio::test]
async fn refusal_after_unanswered_groups_is_unknown() {
    let session = session_with(2).await;
    session.on_answer(2, disk_full());
    assert!(session.rewind(), "the first is sent again");
    let mut out = ChunkBuffer::default();
    assert!(!session.take_unsent(&mut (1 << 20), &mut out), "the refused one is not");
    session.expire(Instant::now() + Duration::from_secs(60), Duration::from_secs(10), String::new);
    let failure = session.next_ack().await.unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (ErrorCode::DiskFull, Outcome::Unknown));
}

fn borrowed() -> Session {
    Session::borrowed(IdleSession { id: 7, next_sequence: 5 }, 1 << 20, WINDOW_GROUPS)
}

fn call(session: &Session) -> Answer {
    let batch = ["record"].into_iter().collect::<Batch>();
    let (mut call, answer) = Call::new(Append { batch, options: AppendOptions::default(), stream: None });
    session.try_push_call(&mut call).expect("room");
    answer
}

fn send(session: &Session) {
    session.take_unsent(&mut (1 << 20), &mut ChunkBuffer::default());
}

fn malformed() -> Failure {
    Failure::refused(ErrorCode::Usage, "not JSON")
}

#[test]
fn a_refusal_reaches_only_its_own_call() {
    let session = borrowed();
    let [mut before, mut refused, mut after] = [(); 3].map(|()| call(&session));
    send(&session);

    session.on_answer(6, Err(Rejection::Failed(malformed())));
    session.on_answer(5, Ok(ack(10)));
    assert_eq!(before.receiver.try_recv(), Ok(Ok(ack(10))));
    assert_eq!(refused.receiver.try_recv(), Ok(Err(malformed())));

    let next = borrowed();
    for mut call in session.take_leftovers().calls {
        next.try_push_call(&mut call).expect("room");
    }
    send(&next);
    next.on_answer(5, Ok(ack(11)));
    assert_eq!(after.receiver.try_recv(), Ok(Ok(ack(11))));
}

/// A session whose first append was refused, while the second has no answer yet.
fn refused_with_one_behind() -> Session {
    let session = borrowed();
    let _answers = [(); 2].map(|()| call(&session));
    send(&session);

    session.on_answer(5, Err(Rejection::Failed(malformed())));
    assert_eq!(session.take_leftovers().calls.len(), 1);
    session.finish();
    session
}

#[test]
fn a_refused_session_is_used_again_once_all_its_attempts_are_refused() {
    let session = refused_with_one_behind();
    assert_eq!(session.maybe_end_loan(), None);

    assert_eq!(session.on_answer(6, Err(Rejection::Gap { expected: 5 })), Verdict::Ended);
    assert_eq!(session.maybe_end_loan(), Some(IdleSession { id: 7, next_sequence: 5 }));
    assert_eq!(session.maybe_end_loan(), None, "two borrowers would share it");
}

/// The delayed attempt could be stored, and the next borrower's append taken for its duplicate.
#[test]
fn a_refused_session_is_not_used_again_while_an_attempt_may_still_arrive() {
    let lost = refused_with_one_behind();
    lost.rewind();
    assert_eq!(lost.maybe_end_loan(), None);

    let unsure = refused_with_one_behind();
    unsure.on_answer(6, Err(Rejection::Unsure));
    assert_eq!(unsure.maybe_end_loan(), None);
}

#[test]
fn a_session_is_used_again_after_a_retry_that_was_acknowledged() {
    let session = borrowed();
    let _answer = call(&session);
    session.finish();
    send(&session);
    session.rewind();
    send(&session);

    session.on_answer(5, Ok(ack(10)));
    assert_eq!(session.maybe_end_loan(), Some(IdleSession { id: 7, next_sequence: 6 }));
}

#[test]
fn an_unsent_append_outlasts_the_timeout_of_an_older_one() {
    let session = borrowed();
    let timeout = Duration::from_secs(10);
    let mut old = call(&session);
    send(&session);
    let mut young = call(&session);

    session.expire(Instant::now() + timeout, timeout, String::new);
    assert_eq!(old.receiver.try_recv().unwrap().unwrap_err().outcome, Outcome::Unknown);
    let leftovers = session.take_leftovers();
    assert_eq!(leftovers.calls.len(), 1);
    assert_eq!(young.receiver.try_recv(), Err(oneshot::error::TryRecvError::Empty));
}

/// Adds one merged append of three calls, with one, two and three records.
fn merged_calls(session: &Session, stream: Option<&StreamMark>) -> Vec<Answer> {
    let (calls, answers) = (1..=3)
        .map(|records| {
            let batch = (0..records).map(|_| records.to_string()).collect();
            Call::new(Append { batch, options: AppendOptions::default(), stream: stream.cloned() })
        })
        .unzip();
    session.try_push_merged(|_| merged::merge(calls)).expect("room");
    answers
}

#[test]
fn merged_calls_get_their_own_offsets() {
    let session = borrowed();
    let answers = merged_calls(&session, None);
    send(&session);
    session.on_answer(5, Ok(Ack { last: 15, records: 6, ..ack(10) }));

    let acks = answers.into_iter().map(|mut answer| answer.receiver.try_recv().unwrap().unwrap());
    let offsets: Vec<_> = acks.map(|ack| (ack.first, ack.last, ack.records)).collect();
    assert_eq!(offsets, [(10, 10, 1), (11, 12, 2), (13, 15, 3)]);
}

#[test]
fn a_refused_merged_append_is_sent_again_as_its_calls_would_have_been() {
    let stream = StreamMark { id: 3, name: "orders".into() };
    let session = borrowed();
    let mut answers = merged_calls(&session, Some(&stream));
    send(&session);
    session.on_answer(5, Err(Rejection::Failed(malformed())));
    assert!(answers.iter_mut().all(|answer| answer.receiver.try_recv() == Err(oneshot::error::TryRecvError::Empty)));

    let next = borrowed();
    for mut call in session.take_leftovers().calls {
        next.try_push_call(&mut call).expect("room");
    }

    let state = lock(&next.state);
    assert_eq!(state.in_flight.len(), 3);
    for (records, InFlight { group, .. }) in (1..).zip(&state.in_flight) {
        assert_eq!((group.header().count, group.header().fence), (records, Some(stream.fence_field())));
        assert_eq!(group.first_record().meta(), stream.head(None));
        assert!(group.records().all(|record| record.payload() == records.to_string()));
    }
}

/// A tight disk refuses a value, and takes an append that has only tombstones.
#[test]
fn a_full_disk_answers_merged_calls_one_by_one() {
    let session = borrowed();
    let _answers = [(); 2].map(|()| merged_calls(&session, None));
    send(&session);

    session.on_answer(5, disk_full());
    assert_eq!(session.take_leftovers().calls.len(), 6);
}

#[test]
fn an_unsent_merged_append_leaves_each_timeout_to_its_call() {
    let session = borrowed();
    let timeout = Duration::from_secs(10);
    let _answers = merged_calls(&session, None);

    session.expire(Instant::now() + timeout, timeout, String::new);
    assert_eq!(session.take_leftovers().calls.len(), 3);
}
