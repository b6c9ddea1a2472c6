//! Connections to a node that bypass the client library.

use graven_net::protocol::ALPN;
use graven_net::tls::{Authority, Role};

use crate::attacker::{Attacker, crypto, host};
use crate::common::Dev;

/// Connects to the leader without the client library, so that the test chooses every byte.
pub(crate) async fn connect_raw(dev: &Dev, role: Role) -> quinn::Connection {
    let leader = dev.leader();
    let status = dev.status();
    let node = status["nodes"].as_array().expect("nodes").iter().find(|node| node["name"] == leader.as_str());
    let address = node.and_then(|node| node["address"].as_str()?.parse().ok()).expect("an address");
    let authority = Authority::load(dev.dir.join("ca")).expect("the authority of the cluster");
    let issued = authority.issue_client("by-hand", role).expect("a certificate");
    let client = Attacker::new(host(1), crypto(ALPN, Some((&issued.certificate_pem, &issued.key_pem))));
    client.client(address).await.expect("welcome")
}
