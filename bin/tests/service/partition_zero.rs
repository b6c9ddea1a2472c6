//! Cursors, work queues and trims that name a topic of several partitions as a stream.

use graven::{ErrorCode, Start};

use crate::common::{Dev, SMALL_SEGMENTS, connect};

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_topic_is_refused_and_its_partition_0_is_not() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let orders = client.stream("orders");
    orders.append(["a", "b"]).await.expect("appended");
    orders.set_partitions(2).await.expect("grown");

    let cursor = orders.cursor("billing");
    let refusals = [
        cursor.get().await.map(drop),
        cursor.create(Start::Beginning).await.map(drop),
        cursor.advance(1).await.map(drop),
        cursor.advance_from(0, 1).await,
        cursor.set(Start::End).await.map(drop),
        orders.work("billing").await.map(drop),
        orders.trim(1).await.map(drop),
        client.stream_cursors(Some("orders")).await.map(drop),
    ];
    assert_eq!(refusals.map(|result| result.map_err(|error| error.code())), [Err(ErrorCode::Usage); 8]);
    for (line, option) in [
        ("cursor set billing end --stream orders", "--topic"),
        ("cursor list --stream orders", "--topic"),
        ("work orders --cursor billing -- true", "--topic"),
        ("stream trim orders --before 1", "--partition"),
    ] {
        let said = dev.run(&Vec::from_iter(line.split(' '))).expect(2).stderr;
        assert!(said.contains(option), "{said}");
    }
    assert!(client.stream_cursors(None).await.expect("listed").is_empty());

    let first = client.partition("orders", 0);
    let task = first.work("billing").await.expect("a worker").next().await.expect("open").expect("a task");
    assert_eq!(task.payload, b"a");
    dev.run(&["stream", "trim", "orders", "--partition", "0", "--before", "1"]).expect(0);
    assert_eq!(first.details().await.expect("described").expect("it exists").first_offset, 1);
    dev.run(&["stream", "trim", "orders", "--partition", "2", "--before", "0"]).expect(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_ends_with_a_conflict_when_its_stream_becomes_a_topic() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let jobs = client.stream("jobs");
    jobs.append(["a"]).await.expect("appended");
    let mut work = jobs.work("rust").await.expect("a worker");

    // The command grows the stream, so the growth comes while the worker runs.
    let file = dev.client.to_str().expect("UTF-8");
    let grow = [env!("CARGO_BIN_EXE_graven"), "--client", file, "stream", "set", "jobs", "--partitions", "2"];
    let said = dev.run(&[&["work", "jobs", "--cursor", "command", "--"], &grow[..]].concat()).expect(4).stderr;
    assert!(said.contains("has become a topic"), "{said}");

    let error = work.next().await.expect("an error").expect_err("the other partition has no worker");
    assert_eq!(error.code(), ErrorCode::Conflict, "{error}");
}
