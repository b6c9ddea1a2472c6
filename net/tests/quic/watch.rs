//! Watches of keys that cannot go on.

use std::time::Duration;

use graven_net::client::{Client, ErrorCode};
use graven_net::tls::Role;

use crate::common::PATIENCE;
use crate::fake::Cluster;

/// The code of the error that ends a watch, whether at its start or later.
async fn end_of_watch(client: &Client, revision: u64) -> ErrorCode {
    let watched = async { client.watch("", revision).await?.next().await.expect("an error comes before the end") };
    tokio::time::timeout(PATIENCE, watched).await.expect("the watch does not give up").unwrap_err().code()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gives_up_on_nodes_that_accept_it_and_then_fail() {
    let cluster = Cluster::start(2).await;
    let mut config = cluster.config("impatient", Role::Read);
    config.timeout = Duration::from_millis(500);

    assert_eq!(end_of_watch(&Client::lazy(config).unwrap(), 7).await, ErrorCode::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_a_revision_that_the_cluster_lacks_is_a_conflict() {
    let cluster = Cluster::start(1).await;
    assert_eq!(end_of_watch(&cluster.client().await, 8).await, ErrorCode::Conflict);
}
