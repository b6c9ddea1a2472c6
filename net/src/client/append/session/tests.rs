//! Tests of one session against the answers of a node.

use super::*;

async fn session_with(groups: usize) -> Session {
    let session = Session::new(7, 1 << 20);
    for number in 0..groups {
        let mut batch = [number.to_string()].into_iter().collect::<Batch>();
        session.push(&mut batch, Conditions::default(), &mut None).await.unwrap();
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

fn call(session: &Session) -> oneshot::Receiver<Result<Ack, Failure>> {
    let (waiter, answer) = oneshot::channel();
    let mut batch = ["record"].into_iter().collect::<Batch>();
    session.try_push(&mut batch, Conditions::default(), &mut Some(waiter)).unwrap().expect("room");
    answer
}

fn send(session: &Session) {
    session.take_unsent(&mut (1 << 20), &mut ChunkBuffer::default());
}

#[test]
fn a_refusal_reaches_only_its_own_call() {
    let session = Session::new(7, 1 << 20);
    let [mut before, mut refused, mut after] = [(); 3].map(|()| call(&session));
    send(&session);

    let failure = Failure::refused(ErrorCode::Usage, "not JSON");
    assert_eq!(session.on_answer(2, Err(Rejection::Failed(failure.clone()))), Verdict::Continue);
    assert_eq!(session.on_answer(1, Ok(ack(10))), Verdict::Renew);
    session.renew(8);
    send(&session);
    session.on_answer(1, Ok(ack(11)));

    assert_eq!(before.try_recv(), Ok(Ok(ack(10))));
    assert_eq!(refused.try_recv(), Ok(Err(failure)));
    assert_eq!(after.try_recv(), Ok(Ok(ack(11))));
}

#[test]
fn a_cancelled_append_is_withdrawn_unless_it_was_sent() {
    let session = Session::new(7, 1 << 20);
    let sent = call(&session);
    send(&session);
    let [unsent, mut kept] = [(); 2].map(|()| call(&session));
    drop((sent, unsent));

    session.rewind();
    send(&session);

    assert_eq!(session.in_flight(), 2);
    session.on_answer(1, Ok(ack(10)));
    session.on_answer(2, Ok(ack(11)));
    assert_eq!(kept.try_recv(), Ok(Ok(ack(11))));
}

#[tokio::test]
async fn an_unsent_append_outlasts_the_timeout_of_an_older_one() {
    let session = Session::new(7, 1 << 20);
    let timeout = Duration::from_secs(10);
    let mut old = call(&session);
    send(&session);
    let later = Instant::now() + timeout;
    let [mut young] = calls::as_call(later, async { [call(&session)] }).await;

    assert_eq!(session.expire(later, timeout, String::new), Verdict::Renew);
    assert_eq!(old.try_recv().unwrap().unwrap_err().outcome, Outcome::Unknown);
    assert!(young.try_recv().is_err());

    assert_eq!(session.expire(later + timeout, timeout, String::new), Verdict::Continue);
    assert_eq!(young.try_recv().unwrap().unwrap_err().outcome, Outcome::Refused);
}
