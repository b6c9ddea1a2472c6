//! A client at a node's limit of subscriptions.

use std::time::Duration;

use graven::{Client, ClientConfig, If, Outcome, Start};

use crate::common::{Dev, SMALL_SEGMENTS, connect};

/// The timeout of the client that never gets room at the node.
const SHORT: Duration = Duration::from_secs(5);

#[tokio::test]
async fn a_subscription_beyond_a_low_limit_names_the_setting() {
    exceed_limit(8).await;
}

#[tokio::test]
async fn a_subscription_beyond_a_limit_that_spans_connections_names_the_setting() {
    exceed_limit(200).await;
}

async fn exceed_limit(connections: usize) {
    let dev = Dev::start(1, &[SMALL_SEGMENTS, &format!("limits.connections={connections}")]);
    let client = connect(&dev.client).await;

    // A node admits two subscriptions for each connection, and gives one client three quarters.
    let mut subscriptions = Vec::new();
    for number in 0..connections * 2 * 3 / 4 {
        match client.subscribe(Start::End).await {
            Ok(subscription) => subscriptions.push(subscription),
            Err(error) => panic!("subscription {number} is within the limit: {error}"),
        }
    }

    let mut config = ClientConfig::load(&dev.client).expect("a client's file");
    config.timeout = SHORT;
    let late = Client::lazy(config).expect("a client");
    let error = late.subscribe(Start::End).await.expect_err("a refusal");
    assert!(error.to_string().contains("limits.connections"), "{error}");
    assert_eq!(error.outcome(), Outcome::Refused);
    client.put("key", "value", If::Any).await.expect("requests still get through");
}
