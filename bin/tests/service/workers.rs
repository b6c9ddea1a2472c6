//! The attempts of workers, and the dead letters of their queue.

use std::time::Duration;

use futures_util::future::join_all;
use graven::{Batch, Client, ErrorCode, Task, Work, WorkOptions};
use rand::seq::SliceRandom as _;
use serde_json::Value;
use tokio::time::timeout;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, seeded};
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

#[tokio::test]
async fn dead_letters_share_their_syncs() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    let (jobs, _tasks) = held_jobs(&client, 0).await;
    let syncs = async || client.node_stats("n1").await.expect("counters").syncs;

    let before = syncs().await;
    let cursor = client.stream("jobs").cursor("billing");
    assert_eq!(cursor.skip(&Vec::from_iter(0..JOBS)).await.expect("skipped"), JOBS);
    let spent = syncs().await - before;
    assert!(spent < JOBS / 4, "{spent} syncs");
    assert_eq!(dead_letters(&dev), jobs);
}

#[tokio::test]
async fn a_skip_returns_the_new_offset_though_another_task_moves_its_records() {
    const CALLERS: usize = 8;
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    let (_, _tasks) = held_jobs(&client, 0).await;
    let cursor = client.stream("jobs").cursor("billing");

    for last in 0..JOBS / 8 {
        // Each caller lags one more request behind the first, so their moves overlap in many ways.
        let skip = async |lag| {
            for _ in 0..lag {
                cursor.get().await.expect("an offset");
            }
            cursor.skip(&[last]).await.expect("skipped")
        };
        assert_eq!(join_all((0..CALLERS).map(skip)).await, [last + 1; CALLERS]);
    }
}

#[tokio::test]
async fn concurrent_moves_store_each_dead_letter_once_beside_another_writer() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    // The letters need several batches.
    let (jobs, _tasks) = held_jobs(&client, 20_000).await;
    let letters = client.stream("jobs/failed");
    letters.append(["other"]).await.expect("appended");

    let mut offsets = Vec::from_iter(0..JOBS);
    offsets.shuffle(&mut seeded());
    let cursor = client.stream("jobs").cursor("billing");
    let skips = join_all(offsets.chunks(25).map(|offsets| cursor.skip(offsets)));
    let other_writer = async {
        while cursor.get().await.expect("an offset") != Some(JOBS) {
            letters.append(["other"]).await.expect("appended");
        }
    };
    let (skipped, moved) = tokio::join!(skips, timeout(PATIENCE, other_writer));
    // `skip` returns only when its dead letters are stored. The other writer can delay that beyond
    // the client's timeout.
    let mut errors = skipped.iter().filter_map(|skipped| skipped.as_ref().err());
    assert!(errors.all(|error| error.code() == ErrorCode::Timeout) && moved.is_ok(), "{skipped:?}");

    let mut stored = dead_letters(&dev);
    stored.retain(|letter| letter != "other");
    stored.sort();
    assert!(stored == jobs, "{} letters", stored.len());
}

#[tokio::test]
async fn a_dead_letter_has_the_metadata_of_its_record_as_text_or_in_base64() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;

    let large = "m".repeat(60_000);
    // JSON needs two bytes for each quote.
    let too_large_as_text = "\"".repeat(999_999);
    let mut batch = Batch::new();
    batch.push_with_meta(&large, "text").expect("within the limits");
    batch.push_with_meta(&too_large_as_text, "base64").expect("within the limits");
    client.stream("jobs").append(batch).await.expect("appended");

    let _work = client.stream("jobs").work("billing").await.expect("a cursor");
    client.stream("jobs").cursor("billing").skip(&[0, 1]).await.expect("skipped");

    let printed = dev.run(&["read", "--stream", "jobs/failed", "--format", "json"]).expect(0).text();
    let letters = Vec::from_iter(printed.lines().map(|line| {
        let record: Value = serde_json::from_str(line).expect("a record");
        let letter: Value = serde_json::from_str(record["meta"].as_str().expect("text")).expect("a letter");
        (letter["meta"].as_str().map(str::len), letter["meta"]["base64"].as_str().map(str::len))
    }));
    assert_eq!(letters, [(Some(large.len()), None), (None, Some(too_large_as_text.len() / 3 * 4))]);
}

const JOBS: u64 = 200;

/// Appends [`JOBS`] numbered records of about `bytes` each. Returns them, and the tasks that hold
/// them.
async fn held_jobs(client: &Client, bytes: usize) -> (Vec<String>, Vec<Task>) {
    let jobs = Vec::from_iter((0..JOBS).map(|number| format!("{number:03}{}", "x".repeat(bytes))));
    let stream = client.stream("jobs");
    stream.append(&jobs[..]).await.expect("appended");

    let mut options = WorkOptions::default();
    options.batch = 50;
    let mut work = stream.work_with("billing", &options).await.expect("a worker");
    let mut tasks = Vec::new();
    for _ in 0..JOBS / 50 {
        tasks.push(next_task(&mut work).await);
    }
    (jobs, tasks)
}

fn dead_letters(dev: &Dev) -> Vec<String> {
    dev.run(&["read", "--stream", "jobs/failed"]).expect(0).text().lines().map(str::to_owned).collect()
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
