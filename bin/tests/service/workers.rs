//! Attempts of a worker that neither acknowledges its task nor reports a failure.

use std::time::Duration;

use graven::{Client, Task, Work, WorkOptions};
use tokio::time::timeout;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect};
use crate::findings::panic_on_purpose;

#[tokio::test]
async fn a_panic_counts_as_an_attempt() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let mut work = worker_with_two_attempts(&client).await;

    for attempt in 1..=2 {
        let task = next_task(&mut work).await;
        assert_eq!((task.offset, task.attempt), (0, attempt));
        let handler = tokio::spawn(async move {
            let _task = task;
            panic_on_purpose()
        });
        assert!(handler.await.is_err());
    }

    assert_eq!(next_task(&mut work).await.offset, 1);
    assert!(client.stream("jobs/failed").info().await.unwrap().is_some(), "no dead letter");
}

#[tokio::test]
async fn a_dropped_task_counts_as_no_attempt() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let mut work = worker_with_two_attempts(&client).await;

    for _ in 0..3 {
        let task = next_task(&mut work).await;
        assert_eq!((task.offset, task.attempt), (0, 1));
    }
}

async fn worker_with_two_attempts(client: &Client) -> Work {
    let jobs = client.stream("jobs");
    jobs.append(["first", "second"]).await.expect("appended");

    let mut options = WorkOptions::default();
    options.attempts = 2;
    options.ordered = true;
    options.retry = Duration::from_millis(100);
    // No lease expires during a test, which would also count as an attempt.
    options.lease = Duration::from_secs(3600);
    jobs.work_with("billing", &options).await.expect("a worker")
}

async fn next_task(work: &mut Work) -> Task {
    timeout(PATIENCE, work.next()).await.expect("a delivery").expect("an open stream").expect("a task")
}
