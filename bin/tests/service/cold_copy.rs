//! A client that keeps running while all nodes return to a cold copy.

use std::time::Duration;

use graven::{Change, ErrorCode, If, StreamAttributes, StreamRetention, Transaction};
use graven_test_support::isolated;
use tokio::task::block_in_place;

use crate::bare_cluster::Bare;
use crate::common::{SMALL_SEGMENTS, connect, finish};

/// Stops the node, runs `command` in the cluster's directory, and starts the node again.
fn while_stopped(cluster: &mut Bare, command: &str) {
    block_in_place(|| {
        cluster.kill(1);
        finish(isolated("sh").args(["-ec", command]).current_dir(&cluster.dir), b"").expect(0);
        cluster.start(1, &[]);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn all_writes_succeed_after_a_return_to_a_cold_copy() {
    let mut cluster = Bare::made(1, &[SMALL_SEGMENTS]);
    cluster.start(1, &[]);
    let client = connect(&cluster.dir.join("client.toml")).await;
    let jobs = client.stream("jobs");
    jobs.append(["kept"]).await.expect("appended");
    let mut work = jobs.work("workers").await.expect("a worker");
    client
        .stream("grown")
        .create_partitioned(StreamAttributes::default(), StreamRetention::default(), 2)
        .await
        .expect("made");
    while_stopped(&mut cluster, "cp -a n1/data copy");

    // Each start begins a term, so the client sees a later one than the copy will reach.
    let [appended, pipelined] = ["appended", "pipelined"].map(|name| client.stream(name));
    let topics = ["new", "grown"].map(|name| client.topic_writer(name));
    client.keys_revision().await.expect("a leader");
    while_stopped(&mut cluster, "true");
    client.stream("grown").set_partitions(3).await.expect("grown");
    for stream in [&jobs, &appended, &pipelined] {
        stream.append(["lost"]).await.expect("appended");
    }
    for topic in &topics {
        topic.append(["lost"]).await.expect("appended");
    }
    client.append(["lost"]).await.expect("appended");
    client.transact(Transaction::new().append("jobs", ["lost"])).await.expect("committed");
    work.next().await.expect("open").expect("a task").ack().await.expect("acknowledged");
    let revision = client.put("key", "lost", If::Any).await.expect("put");
    let mut watch = client.watch("", revision).await.expect("a watch");

    let graven = env!("CARGO_BIN_EXE_graven");
    let put_back = format!("rm -r n1/data; mv copy n1/data; '{graven}' recover --config n1/graven.toml --cold-copy");
    while_stopped(&mut cluster, &put_back);

    // The client gives up its dead connection here, on which an outcome would be unknown.
    assert_eq!(client.get("key").await.expect("a leader"), None);
    let ended = watch.next().await.expect("an error").expect_err("the watch has seen a lost change");
    assert_eq!(ended.code(), ErrorCode::Trimmed, "{ended}");

    assert_eq!(client.append(["new"]).await.expect("appended").first, 1);
    assert_eq!(jobs.append(["new"]).await.expect("appended").first, 1);
    assert_eq!(appended.append(["new"]).await.expect("the stream is created again").first, 0);
    let appender = pipelined.appender().await.expect("the stream is created again");
    appender.send(["new"]).await.expect("sent");
    assert_eq!(appender.finish().await.expect("stored").map(|ack| ack.first), Some(0));
    for topic in topics.iter().cycle().take(6) {
        topic.append(["new"]).await.expect("appended to a partition that exists");
    }

    client.put("key", "new", If::Revision(0)).await.expect("put");
    client
        .transact(Transaction::new().append("jobs", ["newer"]).change(Change::delete("key")))
        .await
        .expect("committed");
    let session = client.session(Duration::from_secs(60)).await.expect("a session");
    session.lock("lock").await.expect("held");
    for payload in ["kept", "new", "newer"] {
        let task = work.next().await.expect("open").expect("a task");
        assert_eq!(task.payload, payload.as_bytes());
        task.ack().await.expect("acknowledged");
    }

    // A drop is no loss, also in a cluster that has returned to a copy before.
    appended.remove().await.expect("dropped");
    assert_eq!(appended.append(["late"]).await.expect_err("a refusal").code(), ErrorCode::NotFound);
    client.stream("new").remove().await.expect("dropped");
    assert_eq!(topics[0].append(["late"]).await.expect_err("a refusal").code(), ErrorCode::NotFound);
}
