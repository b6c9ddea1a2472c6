//! Finds out which authority has signed a node's certificate, without trusting that node.
//!
//! A failed connection does not tell whether the node's certificate has expired, is of another
//! cluster, or is signed by a newer authority. The handshake here ends as soon as the node has sent
//! its chain, so the chain is no proof of anything: it may only be a reason to refuse a command.

use std::io::{self, Read as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};

use super::check::has_vouched;
use super::credentials::parse_certificates;
use super::{ALPN_TCP, Identity, server_name, verifier};
use crate::framing::tcp_frames::HANDSHAKE_QUEUED;

/// More reads than the first flight of a handshake needs.
const READS_MAX: usize = 64;

/// The certificate chain that a node has presented.
#[derive(Debug, Clone)]
pub struct PresentedChain(Vec<CertificateDer<'static>>);

impl PresentedChain {
    /// Fetches the certificate chain of the node `name` from its client `address`. Blocks for up to
    /// `timeout` in each step.
    ///
    /// # Errors
    /// The node does not answer over TCP, or presents no certificate.
    pub fn fetch(name: &str, address: &str, timeout: Duration) -> io::Result<PresentedChain> {
        let recorder = Arc::new(Recorder::default());
        let mut config = ClientConfig::builder_with_provider(verifier::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(recorder.clone())
            .with_no_client_auth();
        config.alpn_protocols = vec![ALPN_TCP.to_vec()];
        let name = ServerName::try_from(server_name(name)).map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;

        let connect = |address| TcpStream::connect_timeout(&address, timeout).ok();
        let mut socket = address.to_socket_addrs()?.find_map(connect).ok_or(io::ErrorKind::NotConnected)?;
        socket.set_read_timeout(Some(timeout))?;
        tls.write_tls(&mut socket)?;

        let mut first = [0];
        socket.peek(&mut first)?;
        if first[0] == HANDSHAKE_QUEUED[0] {
            socket.read_exact(&mut [0; HANDSHAKE_QUEUED.len()])?;
        }

        // Sends no alert, for which the node would list this host as one that lacks its authority.
        for _ in 0..READS_MAX {
            if tls.read_tls(&mut socket)? == 0 || tls.process_new_packets().is_err() {
                break;
            }
        }
        recorder.chain.get().cloned().ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// The id of the cluster that the certificate names.
    #[must_use]
    pub fn cluster(&self) -> Option<u128> {
        Some(Identity::of_certificate(self.0.first()?).ok()?.cluster())
    }

    /// Like [`was_issued_by`](super::was_issued_by).
    #[must_use]
    pub fn was_issued_by(&self, authorities: &str) -> bool {
        parse_certificates(Path::new(""), authorities.as_bytes()).is_ok_and(|roots| has_vouched(&roots, &self.0))
    }
}

/// A verifier that keeps the chain, and accepts nothing.
#[derive(Debug, Default)]
struct Recorder {
    chain: OnceLock<PresentedChain>,
}

impl ServerCertVerifier for Recorder {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let links = [end_entity].into_iter().chain(intermediates).map(|link| link.clone().into_owned());
        self.chain.get_or_init(|| PresentedChain(links.collect()));
        Err(Error::HandshakeNotComplete)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::HandshakeNotComplete)
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::HandshakeNotComplete)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        verifier::provider().signature_verification_algorithms.supported_schemes()
    }
}
