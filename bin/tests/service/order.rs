//! The order in which the log stores one client's plain appends to different streams.

use futures_util::future::try_join_all;
use graven::{Client, Item, Start, StreamAttributes, SubscribeOptions};
use rand::RngExt;
use tokio::time::timeout;

use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, seeded};

const ROUNDS: usize = 10;
const CALLS_PER_ROUND: usize = 20;

#[tokio::test]
async fn a_refusal_without_other_appends_in_flight_keeps_the_order_across_streams() {
    let mut rng = seeded();
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let client = connect(&dev.client).await;

    let json = StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() };
    let streams = ["shop/orders", "shop/payments", "shop/parcels"].map(|name| client.stream(name));
    let mut sent = Vec::new();
    for stream in &streams {
        stream.create(json.clone()).await.expect("created");
        stream.append(["null"]).await.expect("appended");
        sent.push("null".to_owned());
    }

    for _ in 0..ROUNDS {
        let mut any_stream = || &streams[rng.random_range(0..streams.len())];
        any_stream().append(["{"]).await.expect_err("not JSON");

        let records: Vec<_> = (sent.len()..).take(CALLS_PER_ROUND).map(|number| number.to_string()).collect();
        try_join_all(records.iter().map(|record| any_stream().append([record]))).await.expect("appended");
        sent.extend(records);
    }

    assert_eq!(first_records(&client, sent.len()).await, sent);
}

/// The first `count` records of all the shop's streams, in the order of the log.
async fn first_records(client: &Client, count: usize) -> Vec<String> {
    let options = SubscribeOptions::new(Start::Beginning);
    let mut items = client.subscribe_prefix("shop/", options).await.expect("a subscription");

    let mut stored = Vec::new();
    while stored.len() < count {
        let item = timeout(PATIENCE, items.next()).await.expect("an item in time").expect("an open subscription");
        if let Item::Records(records) = item.expect("an item") {
            stored.extend(records.iter().map(|record| String::from_utf8_lossy(&record.payload).into_owned()));
        }
    }
    stored
}
