//! The lowest feature level that a node accepts of a client, and a client of a node.

use std::net::SocketAddr;

use graven_net::client::{Client, ErrorCode};
use graven_net::protocol::levels::MIN_LEVEL;
use graven_net::protocol::{ALPN, Hello, HelloReply, StreamKind, VERSION, Welcome};
use graven_net::tls::{Role, TlsFiles, TlsIdentity, server_name};
use graven_net::wire;
use tokio::time::timeout;

use crate::attacker::exchange;
use crate::common::PATIENCE;
use crate::fake::{CLUSTER, Cluster};

/// Sends `hello` to n1 over QUIC.
async fn greet(cluster: &Cluster, hello: &Hello) -> HelloReply {
    let config = cluster.config(&format!("level-{}", hello.feature_level), Role::Read);
    let tls = TlsFiles { ca: config.ca, certificate: config.certificate, key: config.key };
    let config = quinn::ClientConfig::new(TlsIdentity::load(tls).unwrap().current().quic_client(ALPN).unwrap());
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = cluster.server("n1").local_address();
    let connection = endpoint.connect_with(config, address, &server_name("n1")).unwrap().await.unwrap();

    let hello = [vec![StreamKind::Hello as u8], wire::encode::<1024>(hello).unwrap()].concat();
    wire::decode::<4096, _>(&exchange(&connection, &hello).await).unwrap()
}

/// Starts a node with the certificate of n1, which only welcomes clients with this feature level.
fn start_welcoming(cluster: &Cluster, feature_level: u32) -> SocketAddr {
    let tls = TlsFiles { ca: cluster.path("ca.crt"), certificate: cluster.path("n1.crt"), key: cluster.path("n1.key") };
    let crypto = TlsIdentity::load(tls).unwrap().current().quic_server(ALPN).unwrap();
    let config = quinn::ServerConfig::with_crypto(crypto);
    let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
    let address = endpoint.local_addr().unwrap();

    let welcome = Welcome {
        version: VERSION,
        feature_level,
        cluster: CLUSTER,
        node: 1,
        name: "n1".to_owned(),
        software: String::new(),
        max_record_bytes: 1 << 20,
    };
    let reply = wire::encode::<1024>(&HelloReply::Welcome(welcome)).unwrap();
    tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Some(incoming) = endpoint.accept().await {
            let Ok(connection) = incoming.await else { continue };
            let Ok((mut send, mut recv)) = connection.accept_bi().await else { continue };
            let _ = recv.read_to_end(1024).await;
            let _ = send.write_all(&reply).await;
            connections.push(connection);
        }
    });
    address
}

#[tokio::test]
async fn a_node_tells_a_client_below_the_lowest_level_to_upgrade() {
    let cluster = Cluster::start(1).await;
    let hello = |newest, feature_level| Hello { oldest: 1, newest, feature_level, software: String::new() };

    for (newest, level) in [(1, 3), (VERSION, MIN_LEVEL - 1)] {
        let reply = greet(&cluster, &hello(newest, level)).await;
        let HelloReply::Refused(failure) = reply else { panic!("{reply:?}") };
        let expected = format!(
            "this client supports only feature level {level}, and at least 15 is needed; upgrade it to graven 0.1.8, \
             or see docs/operate/upgrade.md"
        );
        assert_eq!((failure.code, failure.message), (ErrorCode::Config, expected));
    }
    assert!(matches!(greet(&cluster, &hello(VERSION, MIN_LEVEL)).await, HelloReply::Welcome(_)));
}

#[tokio::test]
async fn a_client_refuses_a_node_below_the_lowest_level_without_waiting_for_its_timeout() {
    let cluster = Cluster::start(1).await;
    let connect = async |feature_level| {
        let mut config = cluster.config(&format!("level-{feature_level}"), Role::Read);
        config.endpoints = [("n1".to_owned(), start_welcoming(&cluster, feature_level).to_string())].into();
        config.timeout = 10 * PATIENCE;
        timeout(PATIENCE, Client::connect(config)).await.expect("the client keeps trying")
    };

    let refused = connect(MIN_LEVEL - 1).await.unwrap_err();
    assert_eq!(refused.code(), ErrorCode::Config);
    assert!(refused.to_string().contains("node n1 supports only feature level 14"), "{refused}");
    connect(MIN_LEVEL).await.unwrap();
}
