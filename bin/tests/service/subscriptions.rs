//! A subscription delivers all that it was asked for, or fails. The model test asks that of the
//! command; these are the cases that only a program can bring about.

use std::process::Command;

use graven::{Client, ErrorCode, Item, Start, StreamError, SubscribeOptions, Subscription};
use tokio::time::timeout;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, run};

async fn next_item(subscription: &mut Subscription) -> Result<Item, StreamError> {
    timeout(PATIENCE, subscription.next()).await.expect("in time").expect("no end")
}

/// The first record of the next item that has records.
async fn next_record(subscription: &mut Subscription) -> Result<String, ErrorCode> {
    loop {
        if let Item::Records(records) = next_item(subscription).await.map_err(|error| error.code())? {
            return Ok(String::from_utf8_lossy(&records.iter().next().expect("a record").payload).into_owned());
        }
    }
}

/// Reads until the subscription has passed all offsets before `end`.
async fn pass(mut subscription: Subscription, end: u64) -> Subscription {
    loop {
        if let Item::Progress { next_offset } | Item::CaughtUp { next_offset } =
            next_item(&mut subscription).await.expect("no error")
            && next_offset >= end
        {
            return subscription;
        }
    }
}

fn shell(dev: &Dev, script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).current_dir(&dev.dir).status().expect("sh runs").success());
}

async fn follow_topic(client: &Client, name: &str, start: Start) -> Subscription {
    client.subscribe_topic(name, SubscribeOptions::new(start)).await.expect("a subscription")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn after_a_cold_copy_only_readers_of_lost_records_fail() {
    let mut dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let mut config = graven::ClientConfig::load(&dev.client).unwrap();
    config.timeout = PATIENCE;
    let client = Client::connect(config).await.unwrap();
    for name in ["busy", "quiet"] {
        client.stream(name).append(["kept"]).await.unwrap();
    }
    dev.kill("n1");
    shell(&dev, "cp -a n1/data cold");
    dev.start_node("n1");

    client.stream("busy").append(vec!["lost"; 5]).await.unwrap();
    let busy = client.stream("busy");
    let last_lost = busy.consumer().start(Start::Offset(5)).await.unwrap().next().await.unwrap().unwrap().position();
    let mut losers = [
        pass(busy.subscribe(Start::Beginning).await.unwrap(), 6).await,
        pass(client.subscribe(Start::Beginning).await.unwrap(), 7).await,
        // These have received no record whose id could be checked.
        pass(busy.subscribe(Start::End).await.unwrap(), 6).await,
        pass(client.subscribe_partitions("busy", vec![6], SubscribeOptions::new(Start::Beginning)).await.unwrap(), 7)
            .await,
    ];
    // This reader has only passed the lost records of another stream.
    let mut unaffected = pass(follow_topic(&client, "quiet", Start::Beginning).await, 7).await;

    dev.kill("n1");
    shell(&dev, "rm -r n1/data; mv cold n1/data");
    run(["recover", "--cold-copy", "--config", dev.config("n1").to_str().unwrap()]).expect(0);
    dev.start_node("n1");
    let writer = connect(&dev.client).await;
    writer.stream("quiet").append(["new"]).await.unwrap();
    writer.stream("busy").append(vec!["new"; 10]).await.unwrap();

    for loser in &mut losers {
        assert_eq!(next_record(loser).await, Err(ErrorCode::Conflict));
    }
    assert_eq!(next_record(&mut unaffected).await.as_deref(), Ok("new"));

    // The record that has taken the lost one's offset is gone too.
    writer.stream("busy").trim(6).await.unwrap();
    assert_eq!(writer.stream("busy").consumer().after(last_lost).await.unwrap_err().code(), ErrorCode::Conflict);
}

#[tokio::test]
async fn the_name_of_a_topic_is_no_stream() {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    let orders = client.stream("orders");
    orders.append(["before"]).await.unwrap();
    let mut follower = orders.subscribe(Start::End).await.unwrap();
    let mut of_partition = client.partition("orders", 0).subscribe(Start::End).await.unwrap();

    orders.set_partitions(2).await.unwrap();
    assert_eq!(next_record(&mut follower).await, Err(ErrorCode::Conflict));
    assert_eq!(orders.subscribe(Start::End).await.unwrap_err().code(), ErrorCode::Usage);
    assert_eq!(orders.consumer().await.unwrap_err().code(), ErrorCode::Usage);
    let mut by_id = SubscribeOptions::new(Start::End);
    by_id.stream_id = follower.stream_id();
    assert_eq!(orders.subscribe_with(by_id).await.unwrap_err().code(), ErrorCode::Usage);

    orders.append(["after"]).await.unwrap();
    assert_eq!(next_record(&mut of_partition).await.as_deref(), Ok("after"));

    // A stream that only looks like a partition is none, and no call creates one.
    client.stream("orders/7").append(["foreign"]).await.unwrap();
    for missing in [client.partition("orders", 2), client.partition("orders", 7), client.partition("other", 0)] {
        assert_eq!(missing.append(["a"]).await.unwrap_err().code(), ErrorCode::NotFound);
        assert_eq!(missing.subscribe(Start::End).await.unwrap_err().code(), ErrorCode::NotFound);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_follower_gives_up_without_a_leader() {
    let dev = Dev::start(3, &[SMALL_SEGMENTS]);
    connect(&dev.client).await.append(["a"]).await.unwrap();
    let mut config = graven::ClientConfig::load(&dev.client).unwrap();
    config.timeout = std::time::Duration::from_secs(3);
    let client = Client::connect(config).await.unwrap();
    let mut follower = pass(client.subscribe(Start::Beginning).await.unwrap(), 1).await;

    dev.kill("n1");
    dev.kill("n2");
    let ended = timeout(PATIENCE, next_record(&mut follower)).await.expect("heartbeats are no progress");
    assert_eq!(ended, Err(ErrorCode::Unavailable));
}
