//! A client at a node's limit of subscriptions.

use std::time::Duration;

use graven::{If, Outcome, Start};
use tokio::time::timeout;

use crate::common::{Dev, SMALL_SEGMENTS, connect};

/// Half of the client's timeout: a refusal must not wait for the timeout.
const PROMPTLY: Duration = Duration::from_secs(30);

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
        match timeout(PROMPTLY, client.subscribe(Start::End)).await {
            Ok(Ok(subscription)) => subscriptions.push(subscription),
            other => panic!("subscription {number} is within the limit: {other:?}"),
        }
    }

    let answer = timeout(PROMPTLY, client.subscribe(Start::End)).await.expect("a prompt answer");
    let error = answer.expect_err("a refusal");
    assert!(error.to_string().contains("limits.connections"), "{error}");
    assert_eq!(error.outcome(), Outcome::Refused);
    client.put("key", "value", If::Any).await.expect("requests still get through");
}
