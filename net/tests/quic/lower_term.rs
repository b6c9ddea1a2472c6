//! Nodes that announce an earlier term than the client has seen.

use graven_net::client::Client;

use crate::fake::Cluster;
use crate::long_path::until;

/// A cluster in term 5, and a client that has appended at its leader n2.
async fn in_term_5() -> (Cluster, Client) {
    let cluster = Cluster::start(2).await;
    cluster.return_to(5, "n2");
    let client = cluster.client().await;
    client.append(["before"]).await.unwrap();
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_follows_a_confirmed_leader_of_an_earlier_or_the_same_term() {
    let (cluster, client) = in_term_5().await;
    for (term, leader) in [(2, "n1"), (2, "n2")] {
        cluster.return_to(term, leader);
        assert_eq!(client.append(["after"]).await.unwrap().term, term);
        assert_eq!(client.leader().as_deref(), Some(leader));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_believe_a_deposed_leader() {
    let (mut cluster, client) = in_term_5().await;
    cluster.stop("n2").await;
    cluster.world.lock().unwrap().is_leader_deposed = true;
    cluster.return_to(2, "n1");

    until("a second check", || cluster.world.lock().unwrap().linearizable_reads >= 2).await;
    assert_eq!(client.leader().as_deref(), Some("n2"));
}

/// The node has heard of the later term, and so answers the read, but has not announced that yet.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_in_a_later_term_does_not_confirm_an_earlier_leader() {
    let (mut cluster, client) = in_term_5().await;
    cluster.stop("n2").await;
    cluster.world.lock().unwrap().is_leader_deposed = true;
    cluster.return_to(2, "n1");
    let reads = {
        let mut world = cluster.world.lock().unwrap();
        world.term = 5;
        world.is_leader_deposed = false;
        world.linearizable_reads
    };

    until("a second check", || cluster.world.lock().unwrap().linearizable_reads >= reads + 2).await;
    assert_eq!(client.leader().as_deref(), Some("n2"));
}
