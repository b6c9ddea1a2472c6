//! Requests of callers without a connection to the listener, and requests that must not be retried.

use std::sync::atomic::Ordering;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_net::client::Outcome;
use graven_net::server::{Caller, ListenerHandle};
use graven_net::tls::Role;
use tokio::task::JoinSet;

use crate::fake::Cluster;
use crate::long_path::until;

fn group(bytes: usize) -> Group {
    let mut builder = GroupBuilder::new();
    builder.push(&[], &vec![b'x'; bytes]).unwrap();
    builder.finish(GroupHeaderSpec::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_with_many_appends_in_flight_does_not_block_others() {
    let cluster = Cluster::start(1).await;
    let clients = ListenerHandle::default();
    cluster.server("n1").serve_forwarded(&clients);
    let faults = &cluster.nodes["n1"].0.faults;
    // No append is answered, so all of them stay in flight.
    faults.ignore_appends.store(true, Ordering::SeqCst);
    let mut appends = JoinSet::new();
    let mut append = |name: &str, group: &Group| {
        let (clients, group) = (clients.clone(), group.clone());
        let caller = Caller::new(name, Role::Append);
        appends.spawn(async move { clients.append(&caller, &group).await });
    };
    // Exceeds the budget of all callers together.
    let large = group(1 << 20);
    (0..200).for_each(|_| append("greedy", &large));
    until("the first appends arrive", || faults.unanswered() >= 3).await;
    append("other", &group(10));
    until("the append of the other caller arrives", || faults.unanswered() > 3).await;
    assert_eq!(faults.unanswered(), 4, "one caller has more in flight than one connection may");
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
