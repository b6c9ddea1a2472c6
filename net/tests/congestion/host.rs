//! One end of a QUIC connection without sockets or clocks. The server sends without end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use graven_net::transport::WRITE_CHUNK_BYTES;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, EcnCodepoint, Endpoint, EndpointConfig, Event,
    ServerConfig, StreamId, TransportConfig,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

pub(crate) struct Datagram {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) ecn: Option<EcnCodepoint>,
    pub(crate) payload: BytesMut,
}

pub(crate) struct Host {
    pub(crate) address: SocketAddr,
    pub(crate) read_bytes: u64,
    /// Whether the server answers a client's first packet with a Retry.
    pub(crate) retries: bool,
    retry: Option<Datagram>,
    endpoint: Endpoint,
    connection: Option<(ConnectionHandle, Connection)>,
    stream: Option<StreamId>,
}

impl Host {
    /// The sender, and the receiver that has begun to dial it.
    pub(crate) fn pair(transport: &Arc<TransportConfig>, addresses: [SocketAddr; 2], now: Instant) -> [Host; 2] {
        // Signatures of this kind have a fixed length, which keeps runs equal.
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let certificate = rcgen::CertificateParams::new([NAME.to_owned()]).unwrap().self_signed(&key).unwrap();

        let private_key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut server = ServerConfig::with_single_cert(vec![certificate.der().clone()], private_key.into()).unwrap();
        server.transport_config(transport.clone());

        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        let mut client = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        client.transport_config(transport.clone());

        let sender = Host::new(addresses[0], Some(Arc::new(server)));
        let mut receiver = Host::new(addresses[1], None);
        receiver.connection = Some(receiver.endpoint.connect(now, client, sender.address, NAME).unwrap());
        [sender, receiver]
    }

    fn new(address: SocketAddr, server: Option<Arc<ServerConfig>>) -> Host {
        let endpoint = Endpoint::new(Arc::new(EndpointConfig::default()), server, true, Some([0; 32]));
        Host { address, read_bytes: 0, retries: false, retry: None, endpoint, connection: None, stream: None }
    }

    pub(crate) fn receive(&mut self, now: Instant, datagram: Datagram) {
        let mut reply = Vec::new();
        match self.endpoint.handle(now, datagram.from, None, datagram.ecn, datagram.payload, &mut reply) {
            Some(DatagramEvent::NewConnection(incoming)) if self.retries && incoming.may_retry() => {
                let transmit = self.endpoint.retry(incoming, &mut reply).unwrap();
                let payload = BytesMut::from(&reply[..transmit.size]);
                self.retry = Some(Datagram { from: self.address, to: transmit.destination, ecn: None, payload });
            }
            Some(DatagramEvent::NewConnection(incoming)) => {
                self.connection = Some(self.endpoint.accept(incoming, now, &mut reply, None).unwrap());
            }
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.as_mut().unwrap().1.handle_event(event),
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    pub(crate) fn initial_window(&self) -> u64 {
        self.connection.as_ref().unwrap().1.congestion_state().initial_window()
    }

    pub(crate) fn deadline(&mut self) -> Option<Instant> {
        self.connection.as_mut()?.1.poll_timeout()
    }

    /// Runs the timers and the application, and returns the datagrams to send.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<Datagram> {
        let Some((handle, connection)) = &mut self.connection else { return Vec::from_iter(self.retry.take()) };
        if connection.poll_timeout().is_some_and(|deadline| deadline <= now) {
            connection.handle_timeout(now);
        }
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(answer) = self.endpoint.handle_event(*handle, event) {
                connection.handle_event(answer);
            }
        }
        while let Some(event) = connection.poll() {
            assert!(!matches!(event, Event::ConnectionLost { .. }), "{event:?}");
        }

        if connection.side().is_server() {
            self.stream = self.stream.or_else(|| connection.streams().open(Dir::Uni));
            if let Some(stream) = self.stream {
                while connection.send_stream(stream).write_chunks(&mut [Bytes::from_static(&CHUNK)]).is_ok() {}
            }
        } else {
            self.stream = self.stream.or_else(|| connection.streams().accept(Dir::Uni));
            self.read_bytes += self.stream.map_or(0, |stream| read(connection, stream));
        }

        let mut datagrams = Vec::new();
        let mut buffer = Vec::new();
        while let Some(transmit) = connection.poll_transmit(now, 1, &mut buffer) {
            let payload = BytesMut::from(&buffer[..transmit.size]);
            datagrams.push(Datagram { from: self.address, to: transmit.destination, ecn: transmit.ecn, payload });
            buffer.clear();
        }
        datagrams
    }
}

fn read(connection: &mut Connection, stream: StreamId) -> u64 {
    let mut receiving = connection.recv_stream(stream);
    let mut chunks = receiving.read(true).unwrap();
    let mut bytes = 0;
    while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
        bytes += chunk.bytes.len() as u64;
    }
    // The caller polls for datagrams anyway.
    let _ = chunks.finalize();
    bytes
}

const NAME: &str = "sender";
static CHUNK: [u8; WRITE_CHUNK_BYTES] = [0; WRITE_CHUNK_BYTES];
