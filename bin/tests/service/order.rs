//! The order in which an appender stores its records.

use std::time::Duration;

use graven::{
    Client, ClientConfig, ErrorCode, Item, NamedStream, NewRecord, Outcome, Start, StreamAttributes, StreamRetention,
};
use rand::RngExt;
use tokio::time::timeout;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, seeded};

const PARTITIONS: u32 = 4;
const SENDS: usize = 2000;
const MALFORMED: &str = "{";

fn json() -> StreamAttributes {
    StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() }
}

#[tokio::test]
async fn a_topics_appender_stores_a_prefix_of_the_sends_in_each_partition() {
    let mut rng = seeded();
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;
    client.stream("shop").create_partitioned(json(), StreamRetention::default(), PARTITIONS).await.expect("created");
    let appender = client.topic_appender("shop").await.expect("an appender");

    let of_many_keys = Vec::from_iter((0..20).map(|key: u8| NewRecord::new("null").key([key])));
    assert_eq!(appender.send(of_many_keys).await.expect_err("not atomic").code(), ErrorCode::Usage);

    let guilty = rng.random_range(SENDS / 2..SENDS);
    let mut sends = Vec::new();
    for number in 0..SENDS {
        let payload = if number == guilty { MALFORMED.to_owned() } else { number.to_string() };
        let Ok(sent) = appender.send(NewRecord::new(&payload).key([rng.random::<u8>()])).await else { break };
        sends.push((payload, sent));
    }
    let error = appender.finish().await.expect_err("not JSON");
    assert_eq!((error.code(), error.outcome()), (ErrorCode::Conflict, Outcome::Refused));

    let guilty_partition = sends[guilty].1.partition();
    let mut acknowledged = vec![Vec::new(); PARTITIONS as usize];
    let mut has_failed = [false; PARTITIONS as usize];
    for (number, (payload, sent)) in sends.into_iter().enumerate() {
        let partition = sent.partition() as usize;
        match sent.await {
            Ok(ack) => {
                assert!(!has_failed[partition] && ack.first == acknowledged[partition].len() as u64, "send {number}");
                acknowledged[partition].push(payload);
            }
            Err(error) => {
                assert_eq!(error.outcome(), Outcome::Refused);
                assert!(number >= guilty || partition != guilty_partition as usize, "send {number} was innocent");
                has_failed[partition] = true;
            }
        }
    }

    for (number, expected) in (0..).zip(acknowledged) {
        assert_eq!(all_records(&client.partition("shop", number)).await, expected);
    }
}

#[tokio::test]
async fn a_send_that_finds_no_partitions_closes_the_appender() {
    let mut dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let mut config = ClientConfig::load(&dev.client).expect("a client's file");
    config.timeout = Duration::from_secs(3);
    let client = Client::connect(config).await.expect("connected");
    let appender = client.topic_writer("shop").lazy_appender().await.expect("an appender");

    dev.kill("n1");
    let error = appender.send(["lost"]).await.expect_err("no leader");
    assert_eq!(error.outcome(), Outcome::Refused);

    dev.start_node("n1");
    connect(&dev.client).await.append(["the cluster is back"]).await.expect("appended");
    appender.send(["behind a hole"]).await.expect_err("closed");
    assert_eq!(appender.finish().await.expect_err("not all is stored"), error);
}

async fn all_records(stream: &NamedStream) -> Vec<String> {
    let end = stream.append(["null"]).await.expect("appended").first;
    let mut items = stream.subscribe(Start::Beginning).await.expect("a subscription");

    let mut stored = Vec::new();
    while stored.len() as u64 <= end {
        let item = timeout(PATIENCE, items.next()).await.expect("an item in time").expect("an open subscription");
        if let Item::Records(records) = item.expect("an item") {
            stored.extend(records.iter().map(|record| String::from_utf8_lossy(&record.payload).into_owned()));
        }
    }
    stored.pop();
    stored
}
