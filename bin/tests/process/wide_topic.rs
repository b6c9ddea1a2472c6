//! Cursors of a topic with the most partitions and the longest name.

use graven::{ErrorCode, Start, SubscribeOptions, Transaction};
use graven_net::protocol::streams::STREAM_NAME_BYTES_MAX;
use graven_net::protocol::topics::{PARTITIONS_MAX, partition_name};

use crate::common::{Dev, connect};

#[tokio::test(flavor = "multi_thread")]
async fn a_cursor_works_in_all_partitions_of_the_widest_topic() {
    let dev = Dev::start(1, &[]);
    let topic = "t".repeat(STREAM_NAME_BYTES_MAX - "/1023".len());
    dev.run(&["stream", "create", &topic, "--partitions", &PARTITIONS_MAX.to_string()]).expect(0);
    dev.run(&["stream", "create", "outputs"]).expect(0);
    let client = connect(&dev.client).await;

    let mut fill = Transaction::new();
    for partition in 0..PARTITIONS_MAX {
        fill = fill.append(&partition_name(&topic, partition), ["x"]);
    }
    client.transact(fill).await.expect("appended");

    let name = "c".repeat(64);
    let mut consumer = client.topic_consumer(&topic).cursor(&name).manual().await.expect("opens");
    for _ in 0..PARTITIONS_MAX {
        consumer.next().await.expect("read").expect("a record");
    }
    consumer.commit_with(Transaction::new().append("outputs", ["sum"])).await.expect("committed");
    consumer.close().await.expect("closed");

    let cursor = client.topic_cursor(&topic, &name);
    assert_eq!(cursor.info().await.expect("answered").expect("exists").lag, 0);
    assert_eq!(cursor.set(Start::Beginning).await.expect("set"), [Some(0); PARTITIONS_MAX as usize]);
    assert_eq!(client.topic_cursors(&topic).await.expect("listed")[0].lag, u64::from(PARTITIONS_MAX));
    assert_eq!(client.stream_cursors(None).await.expect("listed").len(), PARTITIONS_MAX as usize);

    // The largest offsets have the longest encoding.
    let offsets = vec![u64::MAX; PARTITIONS_MAX as usize];
    client.subscribe_partitions(&topic, offsets, SubscribeOptions::new(Start::Beginning)).await.expect("accepted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_too_large_is_refused() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    let name = "n".repeat(20_000);

    let read = client.subscribe_prefix(&name, SubscribeOptions::new(Start::Beginning)).await;
    assert_eq!(read.expect_err("refused").code(), ErrorCode::TooLarge);
    assert_eq!(client.streams(&name).await.expect_err("refused").code(), ErrorCode::TooLarge);
}
