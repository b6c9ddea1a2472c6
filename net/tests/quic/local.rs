//! Requests of callers without a connection to the listener, and requests that must not be retried.

use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_net::client::Outcome;
use graven_net::server::{Caller, CallerLimits, ServerConfig};
use graven_net::tls::Role;

use crate::fake::Cluster;
use crate::long_path::until;

fn group(bytes: usize) -> Group {
    let mut builder = GroupBuilder::new();
    builder.push(&[], &vec![b'x'; bytes]).unwrap();
    builder.finish(GroupHeaderSpec::default())
}

#[tokio::test]
async fn a_caller_with_many_appends_in_flight_does_not_block_others() {
    let config = ServerConfig::new(([127, 0, 0, 1], 0).into());
    let limits = CallerLimits::new(&config);
    let large = group(1 << 20);
    let reserve = |name| {
        let caller = Caller::new(name, Role::Append);
        let permit = tokio::task::unconstrained(limits.reserve_appends(&caller, [&large].into_iter())).now_or_never();
        permit.map(|permit| permit.charges)
    };

    let held = Vec::from_iter(std::iter::from_fn(|| reserve("greedy")).take(200));
    assert_eq!(held.len(), (config.connection_bytes >> 20) - 1, "one caller may hold as much as one connection");
    assert!(reserve("other").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_not_idempotent_is_not_retried() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    let asked = |name: &str| cluster.nodes[name].0.faults.fences_lost.load(Ordering::SeqCst);
    let set = tokio::spawn(async move { client.set_fence(7).await });
    until("the leader receives the request", || asked("n1") == 1).await;
    cluster.elect(Some("n2"));
    let error = set.await.unwrap().unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert_eq!((asked("n1"), asked("n2")), (1, 0));
}
