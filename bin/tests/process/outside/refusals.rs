//! An outside authority signs much else. None of that has rights, on any port.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;
use std::sync::Arc;

use graven_net::tls::{ALPN_CLIENT, ALPN_PEER};
use graven_protocol::{FEATURE_LEVEL, Hello, VERSION, wire};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::company::{AUTHORITY, CURRENT, Company, EXPIRED, ISSUING, P256, POLICY, extensions, node_names};
use super::{Site, curl, text, write};
use crate::attacker::{Attacker, crypto, exchange, host};
use crate::common::{PATIENCE, client_command, finish};

const BOTH: &str = "serverAuth,clientAuth";

/// A chain and its key, in PEM form.
struct Pair {
    chain: String,
    key: String,
}

impl Pair {
    fn certified(&self) -> SingleCertAndKey {
        let chain = CertificateDer::pem_slice_iter(self.chain.as_bytes()).collect::<Result<_, _>>().expect("a chain");
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).expect("a key");
        CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()).expect("a pair").into()
    }
}

/// A good pair with the URI `holder` of the site's cluster, then pairs that differ from it in one
/// way each.
fn pairs(site: &Site, stranger: &Company, holder: &str) -> (Pair, Vec<(&'static str, Pair)>) {
    let company = &site.company;
    let uri = format!("URI:graven://{}/{holder}", site.cluster());
    let good = extensions(&uri, BOTH);
    company.issue("holder", ISSUING, P256, &good, CURRENT);
    stranger.issue("holder", ISSUING, P256, &good, CURRENT);
    company.reissue("expired", ISSUING, POLICY, AUTHORITY, EXPIRED);
    company.reissue("last", POLICY, "root", &AUTHORITY.replace("TRUE", "TRUE,pathlen:0"), CURRENT);
    company.issue("employee", ISSUING, P256, &extensions("email:someone@example.org", BOTH), CURRENT);
    company.reissue("by-employee", "holder", "employee", &good, CURRENT);

    let with = |names: &[&str]| Pair { chain: company.chain(names), key: company.key("holder") };
    let variant = |extensions: &str, life: Range<i64>| {
        company.reissue("variant", "holder", ISSUING, extensions, life);
        with(&["variant", ISSUING, POLICY])
    };
    let named = |names: &str| variant(&extensions(names, BOTH), CURRENT);
    let wrong = vec![
        ("no URI", named("DNS:n2.node.graven.internal")),
        ("another cluster", named(&format!("URI:graven://{:032x}/{holder}", 7))),
        ("two URIs", named(&format!("{uri},URI:graven://{}/client/other/read", site.cluster()))),
        ("the URI of an authority", named(&format!("URI:graven://{}/authority", site.cluster()))),
        ("only for servers", variant(&extensions(&uri, "serverAuth"), CURRENT)),
        ("no usage", variant(&extensions(&uri, ""), CURRENT)),
        ("an authority", variant(&format!("{good}basicConstraints=CA:TRUE"), CURRENT)),
        ("expired", variant(&good, EXPIRED)),
        ("not valid yet", variant(&good, 3600..7200)),
        ("no intermediates", with(&["holder"])),
        ("an expired intermediate", with(&["holder", "expired", POLICY])),
        ("too many intermediates", with(&["holder", ISSUING, "last"])),
        ("signed by an employee", with(&["by-employee", "employee", ISSUING, POLICY])),
        (
            "another root of the same name",
            Pair { chain: stranger.chain(&["holder", ISSUING, POLICY, "root"]), key: stranger.key("holder") },
        ),
    ];
    (with(&["holder", ISSUING, POLICY]), wrong)
}

/// Whether n1 answers `request` on a TCP port.
fn answers_over_tcp(site: &Site, port: u16, pair: &Pair, request: &[u8]) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(site.company.root()).expect("a root")).expect("a root");
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("TLS 1.3").with_root_certificates(roots);
    let config = config.with_client_cert_resolver(Arc::new(pair.certified()));

    let socket = TcpStream::connect(site.address(1, port)).expect("the port is open");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().expect("a name")).expect("a client");
    let mut stream = StreamOwned::new(tls, socket);
    stream.write_all(request).and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

async fn connect_over_quic(site: &Site, pair: &Pair) -> Option<quinn::Connection> {
    let caller = Attacker::new(host(1), crypto(ALPN_CLIENT, Some((&pair.chain, &pair.key))));
    caller.client(site.address(1, 1).parse().expect("an address")).await.ok()
}

/// The ports of n1 that serve a client with this pair.
fn open_to_client(site: &Site, pair: &Pair, runtime: &tokio::runtime::Runtime) -> Vec<&'static str> {
    let quic = runtime.block_on(connect_over_quic(site, pair)).is_some();

    // Without ALPN, the node does not announce before its handshake that it has queued it.
    let hello = Hello { oldest: VERSION, newest: VERSION, feature_level: FEATURE_LEVEL, software: String::new() };
    let tcp = answers_over_tcp(site, 1, pair, &wire::encode_prefixed::<64>(&hello).expect("encodes"));

    let file = site.company.path("pair.pem");
    write(&file, &format!("{}{}", pair.chain, pair.key));
    let url = format!("https://{}/v1/status", site.address(1, 2));
    let http = curl(&site.company.root(), &["-f", "--cert", text(&file), &url]).status.success();

    // `Metadata` of version 1, for no topic.
    let kafka = answers_over_tcp(site, 3, pair, &[0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 0, 0xFF, 0xFF, 0, 0, 0, 0]);
    let ports = [("QUIC", quic), ("TCP", tcp), ("HTTP", http), ("Kafka", kafka)];
    ports.into_iter().filter_map(|(port, is_open)| is_open.then_some(port)).collect()
}

/// Whether n1 welcomes this pair as a node that has joined since, with the id 2.
async fn is_welcome_as_peer(site: &Site, pair: &Pair) -> bool {
    let caller = Attacker::new(host(1), crypto(ALPN_PEER, Some((&pair.chain, &pair.key))));
    let Ok(connection) = caller.dial(site.address(1, 0).parse().expect("an address")).await else { return false };
    let cluster = u128::from_str_radix(&site.cluster(), 16).expect("an id");
    let hello = (cluster, 2_u64, 1_u64, 5_u128, 77_u64, 0_u32, FEATURE_LEVEL, site.address(1, 8));
    let hello = wire::encode::<2048>(&hello).expect("encodes");
    let len = u32::try_from(hello.len()).expect("short").to_le_bytes();
    let reply = exchange(&connection, &[b"GRVPEER\0\x01\0\x01\0", &len[..], &hello].concat()).await;
    connection.close(0_u32.into(), b"");
    // After the length, the variant `Welcome`.
    reply.get(4) == Some(&0)
}

#[test]
fn certificates_without_rights_are_refused_on_every_port() {
    let Some(mut site) = Site::made(1, &[]) else { return };
    let stranger = Company::new().expect("the tools are installed");
    site.bare.start_all();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");

    let (admin, not_admins) = pairs(&site, &stranger, "client/someone/admin");
    let (node, not_nodes) = pairs(&site, &stranger, "node/2/n2");
    for (case, pair) in not_admins.iter().map(|(case, pair)| (*case, pair)).chain([("a node", &node)]) {
        assert_eq!(open_to_client(&site, pair, &runtime), [""; 0], "{case}");
    }
    assert_eq!(open_to_client(&site, &admin, &runtime), ["QUIC", "TCP", "HTTP", "Kafka"]);

    for (case, pair) in not_nodes.iter().map(|(case, pair)| (*case, pair)).chain([("a client", &admin)]) {
        assert!(!runtime.block_on(is_welcome_as_peer(&site, pair)), "{case}");
    }
    assert!(runtime.block_on(is_welcome_as_peer(&site, &node)));
}

#[test]
fn a_client_takes_only_the_dialled_node_for_that_node() {
    let Some(site) = Site::made(1, &[]) else { return };
    let cluster = site.cluster();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let _entered = runtime.enter();
    let endpoint = quinn::Endpoint::client(site.address(1, 1).parse().expect("an address")).expect("the port is free");
    let accepting = endpoint.clone();
    runtime.spawn(async move {
        while let Some(incoming) = accepting.accept().await {
            let _ = incoming.await;
        }
    });

    let impostors = [
        "DNS:n1.node.graven.internal".to_owned(),
        format!("URI:graven://{cluster}/client/someone/read,DNS:n1.node.graven.internal"),
        format!("URI:graven://{cluster}/node/2/n2,DNS:*.node.graven.internal"),
        node_names(&format!("{:032x}", 7), 1),
    ];
    for names in impostors {
        site.company.issue("impostor", ISSUING, P256, &extensions(&names, BOTH), CURRENT);
        let pair =
            Pair { chain: site.company.chain(&["impostor", ISSUING, POLICY]), key: site.company.key("impostor") };
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().expect("TLS 1.3").with_no_client_auth();
        let mut config = config.with_cert_resolver(Arc::new(pair.certified()));
        config.alpn_protocols = vec![ALPN_CLIENT.to_vec()];
        let config = quinn::crypto::rustls::QuicServerConfig::try_from(config).expect("a cipher suite for QUIC");
        endpoint.set_server_config(Some(quinn::ServerConfig::with_crypto(Arc::new(config))));

        let said = finish(&mut client_command(&site.bare.dir.join("client.toml"), &["read"]), b"").expect(5).stderr;
        assert!(said.contains("its certificate is refused"), "{names}: {said}");
    }
}
