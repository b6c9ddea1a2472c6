//! The node's TCP port, as seen by a client that writes the protocol's bytes itself.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::protocol::append::encode_prefix;
use graven_net::protocol::levels::MIN_LEVEL;
use graven_net::protocol::{ErrorCode, Hello, HelloReply, Request, Response, VERSION};
use graven_net::tls::{ALPN_TCP, Authority, Issued, Role, Validity, server_name};
use graven_net::wire;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::common::PATIENCE;
use crate::fake::{self, Cluster};

const APPENDS: u8 = 1;
const REQUEST: u8 = 3;
const LEADER: u8 = 5;
/// The code of an acknowledgement, and of `forbidden`.
const ACK: u8 = 0;
const FORBIDDEN: u8 = 13;

struct Raw(TlsStream<TcpStream>);

impl Raw {
    async fn connect(cluster: &Cluster, issued: &Issued) -> io::Result<Raw> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(cluster.path("ca.crt")).unwrap()).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let mut config = config.with_client_auth_cert(chain, key).unwrap();
        config.alpn_protocols = vec![ALPN_TCP.to_vec()];

        let socket = TcpStream::connect(cluster.server("n1").local_address()).await?;
        let mut client_hello = Vec::new();
        let name = server_name("n1").try_into().unwrap();
        let mut handshake = TlsConnector::from(Arc::new(config)).connect_with(name, socket, |tls| {
            tls.write_tls(&mut client_hello).unwrap();
        });

        let socket = handshake.get_mut().unwrap();
        socket.write_all(&client_hello).await?;
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first == [20] {
            socket.read_exact(&mut [0; 6]).await?;
        }
        Ok(Raw(handshake.await?))
    }

    /// Connects, and sends `hello`.
    async fn greet(cluster: &Cluster, issued: &Issued, hello: Hello) -> io::Result<(Raw, HelloReply)> {
        let mut raw = Raw::connect(cluster, issued).await?;
        let hello = wire::encode::<64>(&hello).unwrap();
        raw.0.write_all(&[&(hello.len() as u32).to_le_bytes()[..], &hello].concat()).await?;
        let reply = raw.read_prefixed().await?;
        Ok((raw, wire::decode::<4096, _>(&reply).unwrap()))
    }

    async fn welcomed(cluster: &Cluster, issued: &Issued) -> Raw {
        let (raw, reply) = Raw::greet(cluster, issued, hello()).await.unwrap();
        assert!(matches!(reply, HelloReply::Welcome(_)), "{reply:?}");
        raw
    }

    async fn read_prefixed(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.0.read_u32_le().await? as usize];
        self.0.read_exact(&mut bytes).await?;
        Ok(bytes)
    }

    async fn send(&mut self, kind: u8, id: u32, body: &[u8]) {
        let frame = [&[kind][..], &id.to_le_bytes(), &(body.len() as u32).to_le_bytes(), body].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// The id and the body of the next frame of this kind.
    async fn receive(&mut self, kind: u8) -> (u32, Vec<u8>) {
        loop {
            let found = self.0.read_u8().await.unwrap();
            let id = self.0.read_u32_le().await.unwrap();
            let body = self.read_prefixed().await.unwrap();
            if found == kind {
                return (id, body);
            }
        }
    }

    async fn ask(&mut self, request: &Request) -> Response {
        self.send(REQUEST, 9, &wire::encode::<64>(request).unwrap()).await;
        wire::decode::<4096, _>(&self.receive(REQUEST).await.1).unwrap()
    }

    async fn until_closed(mut self) {
        let _ = timeout(PATIENCE, self.0.read_to_end(&mut Vec::new())).await.expect("the connection stays open");
    }
}

fn hello() -> Hello {
    Hello { oldest: VERSION, newest: VERSION, feature_level: MIN_LEVEL, software: String::new() }
}

/// The first append of a new session, as on an append stream.
fn append(cluster: &Cluster, session: u64, record: &str) -> Vec<u8> {
    cluster.world.lock().unwrap().sessions.entry(session).or_default();
    let mut builder = GroupBuilder::new();
    builder.push(b"", record.as_bytes()).unwrap();
    let group = builder.finish(GroupHeaderSpec { session: Some(session), sequence: Some(1), ..Default::default() });
    [&encode_prefix(group.body().len(), group.crc())[..], &group.body().concat()].concat()
}

#[tokio::test]
async fn only_valid_client_certificates_of_this_cluster_are_welcome() {
    let cluster = Cluster::start(1).await;
    let day = Duration::from_secs(86_400);
    let past = Validity { not_before: SystemTime::now() - 2 * day, not_after: SystemTime::now() - day };
    let client = |authority: Authority| authority.issue_client("c", Role::Admin).unwrap();
    let cases = [
        ("another authority", client(Authority::create(fake::CLUSTER).unwrap())),
        ("expired", client(Authority::load(cluster.path("")).unwrap().with_validity(past))),
        ("a node's", cluster.authority.issue_node("n1", 1, ["127.0.0.1"]).unwrap()),
    ];
    for (case, issued) in cases {
        assert!(Raw::greet(&cluster, &issued, hello()).await.is_err(), "{case}");
    }

    let valid = cluster.authority.issue_client("c", Role::Admin).unwrap();
    Raw::welcomed(&cluster, &valid).await.receive(LEADER).await;
}

#[tokio::test]
async fn an_incompatible_client_is_told_what_to_upgrade() {
    let cluster = Cluster::start(1).await;
    let issued = cluster.authority.issue_client("c", Role::Admin).unwrap();
    for (hello, advice) in [
        (Hello { feature_level: MIN_LEVEL - 1, ..hello() }, "this client supports only feature level 14"),
        (Hello { oldest: u16::MAX, newest: u16::MAX, ..hello() }, "upgrade the older one"),
    ] {
        let (raw, reply) = Raw::greet(&cluster, &issued, hello).await.unwrap();
        let HelloReply::Refused(failure) = reply else { panic!("{reply:?}") };
        assert!(failure.code == ErrorCode::Config && failure.message.contains(advice), "{failure}");
        raw.until_closed().await;
    }
}

#[tokio::test]
async fn a_connection_ends_with_its_certificate() {
    let cluster = Cluster::start(1).await;
    let not_after = SystemTime::now() + Duration::from_secs(3);
    let validity = Validity { not_before: not_after - Duration::from_secs(60), not_after };
    let brief = Authority::load(cluster.path("")).unwrap().with_validity(validity);
    Raw::welcomed(&cluster, &brief.issue_client("c", Role::Admin).unwrap()).await.until_closed().await;
    assert!(SystemTime::now() + Duration::from_secs(1) > not_after, "closed early");
}

#[tokio::test]
async fn a_reader_gets_no_session_and_cannot_append() {
    let cluster = Cluster::start(1).await;
    let mut raw = Raw::welcomed(&cluster, &cluster.authority.issue_client("c", Role::Read).unwrap()).await;
    raw.send(APPENDS, 1, &append(&cluster, 1, "no")).await;
    assert_eq!(raw.receive(APPENDS).await.1[0], FORBIDDEN);

    let response = raw.ask(&Request::OpenSession).await;
    assert!(matches!(response, Response::Failed(failure) if failure.code == ErrorCode::Forbidden));
    assert_eq!(cluster.stored(), [""; 0]);
}

#[tokio::test]
async fn a_new_append_stream_discards_the_incomplete_append_of_the_old_one() {
    let cluster = Cluster::start(1).await;
    let mut raw = Raw::welcomed(&cluster, &cluster.authority.issue_client("c", Role::Append).unwrap()).await;
    raw.send(APPENDS, 1, &append(&cluster, 1, "incomplete")[..20]).await;
    raw.send(APPENDS, 2, &append(&cluster, 2, "whole")).await;

    let (id, answer) = raw.receive(APPENDS).await;
    assert_eq!((id, answer[0]), (2, ACK));
    assert_eq!(cluster.stored(), ["whole"]);
}

#[tokio::test]
async fn a_malformed_frame_closes_the_connection() {
    let cluster = Cluster::start(1).await;
    let issued = cluster.authority.issue_client("c", Role::Append).unwrap();
    for (kind, body) in [(0, &[][..]), (LEADER, &[]), (REQUEST, &[]), (REQUEST, &[0; 4097]), (APPENDS, &[0xFF; 8])] {
        let mut raw = Raw::welcomed(&cluster, &issued).await;
        raw.send(kind, 1, body).await;
        raw.until_closed().await;
    }
}
