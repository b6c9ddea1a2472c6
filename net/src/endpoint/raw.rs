//! Plain QUIC for measurements: graven's sockets, profiles and certificates without its protocols.
//!
//! The dialling side asks the listener to echo messages, to discard bytes or to generate them. The
//! measured speed is an upper bound for graven's own protocols. Benchmarks that process the bytes
//! themselves get a stream from [`RawConnection::open`] and [`RawListener::accept`]. [`tcp`] has
//! such streams over the transport of a client's appends.

pub mod tcp;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{RecvStream, SendStream};

use crate::framing::append_io::{StreamReader as _, StreamWriter as _, TcpReader, TcpWriter};
use crate::tls::{TlsIdentity, server_name};
use crate::transport::{self, Mtu, Profile, WRITE_CHUNK_BYTES};

const ALPN_RAW: &[u8] = b"graven-raw/1";
/// Maximum size of a message that the round-trip benchmark echoes. Larger messages would measure
/// copying, not network latency.
pub const ECHO_BYTES_MAX: usize = 1 << 10;
/// A benchmark fails if it makes no progress for this long.
const STALL: Duration = Duration::from_secs(10);

/// The request code for echoing messages. A request to the benchmark listener is one code byte,
/// then a byte count as a little-endian u64.
const ECHO: u8 = 1;
const DISCARD: u8 = 2;
const GENERATE: u8 = 3;

/// Selects the QUIC settings of a benchmark connection: the settings for peers, or the settings for
/// clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The QUIC settings of the connections on which nodes send Raft appends to each other.
    Peer,
    /// The QUIC settings of the connections between a client and a node.
    Client,
}

/// Settings of a benchmark connection. Both sides must use the same settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct RawSettings {
    pub lane: Lane,
    pub mtu: Mtu,
    /// Maximum bytes in flight. QUIC's flow-control windows are sized to match.
    pub window_bytes: u64,
}

impl RawSettings {
    fn profile(self) -> Profile {
        let profile = match self.lane {
            Lane::Peer => Profile::peer_append(self.window_bytes),
            Lane::Client => Profile::client(self.window_bytes),
        };
        let mut profile = Profile { mtu: self.mtu, ..profile };
        profile.streams.bidirectional = 4;
        profile.streams.unidirectional = 0;
        profile
    }
}

/// The serving side of a plain QUIC benchmark. It serves one connection at a time.
#[derive(Debug)]
pub struct RawListener {
    endpoint: quinn::Endpoint,
}

impl RawListener {
    /// Binds a free port on loopback.
    ///
    /// # Errors
    /// The port cannot be bound, or the certificate is not a node's.
    pub fn bind(settings: RawSettings, tls: &TlsIdentity) -> io::Result<RawListener> {
        let crypto = tls.current().quic_server(ALPN_RAW).map_err(io::Error::other)?;
        let mut config = quinn::ServerConfig::with_crypto(crypto);
        config.transport_config(settings.profile().build_bulk(Ipv4Addr::LOCALHOST.into()));

        let bound = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), transport::SOCKET_BUFFER_BYTES)?;
        let runtime = Arc::new(crate::endpoint::runtime::EndpointRuntime::default());
        let endpoint =
            quinn::Endpoint::new(transport::endpoint(bound.buffers, None), Some(config), bound.socket, runtime)?;
        Ok(RawListener { endpoint })
    }

    /// The loopback address and port to pass to [`RawConnection::dial`].
    ///
    /// # Errors
    /// The system's error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Serves one connection until the other side closes it or sends an unknown request.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn serve_one(&self) {
        let Some(incoming) = self.endpoint.accept().await else { return };
        let Ok(connection) = incoming.await else { return };
        while let Ok((send, recv)) = connection.accept_bi().await {
            if answer(send, recv).await.is_none() {
                connection.close(1_u32.into(), b"not understood");
            }
        }
    }
}

impl RawListener {
    /// Accepts the next connection and returns its first stream, once bytes have arrived on that
    /// stream. The connection stays open until both halves of the stream are dropped.
    ///
    /// # Errors
    /// The connection is lost, or this listener was closed.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn accept(&self) -> io::Result<(RawSender, RawReceiver)> {
        let incoming = self.endpoint.accept().await.ok_or(io::ErrorKind::ConnectionAborted)?;
        let (send, recv) = incoming.await?.accept_bi().await?;
        Ok((RawSender(Writer::Quic(send)), RawReceiver(Reader::Quic(recv))))
    }
}

/// The sending half of a benchmark's stream. It adds no framing to the bytes.
#[derive(Debug)]
pub struct RawSender(Writer);

#[derive(Debug)]
enum Writer {
    Quic(SendStream),
    Tcp(TcpWriter),
}

impl RawSender {
    /// Sends `chunks`, over QUIC without copying them. Waits while the flow-control window is full.
    ///
    /// # Errors
    /// The connection is lost.
    ///
    /// # Cancel safety
    /// Not cancel-safe: if the future is dropped, some of the bytes may have been sent.
    pub async fn send(&mut self, chunks: &mut [Bytes]) -> io::Result<()> {
        match &mut self.0 {
            Writer::Quic(stream) => Ok(stream.write_all_chunks(chunks).await?),
            Writer::Tcp(stream) => stream.write(chunks).await.then_some(()).ok_or(io::ErrorKind::BrokenPipe.into()),
        }
    }
}

/// The receiving half of a benchmark's stream. It returns quinn's chunks without copying them.
#[derive(Debug)]
pub struct RawReceiver(Reader);

#[derive(Debug)]
enum Reader {
    Quic(RecvStream),
    Tcp(TcpReader),
}

impl RawReceiver {
    /// Waits for the next chunks. Returns an empty list at the end of the stream.
    ///
    /// # Errors
    /// A QUIC connection is lost. The loss of a TCP connection counts as the end of the stream.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn receive(&mut self) -> io::Result<Vec<Bytes>> {
        let mut chunks: [Bytes; 32] = std::array::from_fn(|_| Bytes::new());
        let read = match &mut self.0 {
            Reader::Quic(stream) => stream.read_chunks(&mut chunks).await?.unwrap_or_default(),
            Reader::Tcp(stream) => stream.read(&mut chunks).await,
        };
        Ok(chunks.into_iter().take(read).collect())
    }
}

async fn answer(mut send: SendStream, mut recv: RecvStream) -> Option<()> {
    let mut head = [0; 9];
    recv.read_exact(&mut head).await.ok()?;
    let [what, count @ ..] = head;
    let count = u64::from_le_bytes(count);

    match what {
        ECHO => echo(&mut send, &mut recv, usize::try_from(count).ok().filter(|len| *len <= ECHO_BYTES_MAX)?).await,
        DISCARD => {
            discard(&mut recv, count).await?;
            send.write_all(&[1]).await.ok()?;
        }
        GENERATE => generate(&mut send, count).await?,
        _ => return None,
    }
    let _ = send.finish();
    Some(())
}

/// Sends back messages of `len` bytes until the stream ends.
async fn echo(send: &mut SendStream, recv: &mut RecvStream, len: usize) {
    let mut message = vec![0; len];
    while recv.read_exact(&mut message).await.is_ok() {
        if send.write_all(&message).await.is_err() {
            return;
        }
    }
}

async fn discard(recv: &mut RecvStream, count: u64) -> Option<()> {
    let mut left = count;
    let mut chunks: [Bytes; 32] = std::array::from_fn(|_| Bytes::new());
    while left > 0 {
        let read = recv.read_chunks(&mut chunks).await.ok()??;
        let bytes: usize = chunks[..read].iter().map(Bytes::len).sum();
        left = left.checked_sub(bytes as u64)?;
    }
    Some(())
}

async fn generate(send: &mut SendStream, count: u64) -> Option<()> {
    // Any filler byte will do: the receiver discards the data.
    let piece = Bytes::from(vec![0x5a; WRITE_CHUNK_BYTES]);
    let mut left = count;
    while left > 0 {
        let len = left.min(piece.len() as u64);
        send.write_chunk(piece.slice(..usize::try_from(len).ok()?)).await.ok()?;
        left -= len;
    }
    Some(())
}

/// The dialling side of a plain QUIC benchmark, connected to a [`RawListener`].
#[derive(Debug)]
pub struct RawConnection {
    connection: quinn::Connection,
    _endpoint: quinn::Endpoint,
}

impl RawConnection {
    /// Dials the listener of the node `name` at `address`.
    ///
    /// # Errors
    /// The socket cannot be opened, or the handshake fails or times out.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn dial(
        address: SocketAddr,
        name: &str,
        settings: RawSettings,
        tls: &TlsIdentity,
    ) -> io::Result<RawConnection> {
        let mut config = quinn::ClientConfig::new(tls.current().quic_client(ALPN_RAW).map_err(io::Error::other)?);
        config.transport_config(settings.profile().build_bulk(address.ip()));
        let endpoint = transport::dialling(address)?;
        let connecting = endpoint.connect_with(config, address, &server_name(name)).map_err(io::Error::other)?;
        let connection = tokio::time::timeout(STALL, connecting).await.map_err(io::Error::other)??;
        Ok(RawConnection { connection, _endpoint: endpoint })
    }

    /// Opens a stream, which [`RawListener::accept`] returns on the other side. The stream ends
    /// when this connection is closed.
    ///
    /// # Errors
    /// The connection is lost.
    ///
    /// # Cancel safety
    /// Dropping the future opens no stream.
    pub async fn open(&self) -> io::Result<(RawSender, RawReceiver)> {
        let (send, recv) = self.connection.open_bi().await?;
        Ok((RawSender(Writer::Quic(send)), RawReceiver(Reader::Quic(recv))))
    }

    async fn ask(&self, what: u8, count: u64) -> io::Result<(SendStream, RecvStream)> {
        let (mut send, recv) = self.connection.open_bi().await?;
        let mut head = [what; 9];
        head[1..].copy_from_slice(&count.to_le_bytes());
        send.write_all(&head).await?;
        Ok((send, recv))
    }

    /// Sends messages of `len` bytes, at most [`ECHO_BYTES_MAX`], one at a time, until `end`. Calls
    /// `seen` with the round-trip time of each.
    ///
    /// # Errors
    /// The connection is lost, or `len` is too large.
    ///
    /// # Cancel safety
    /// Dropping the future ends the stream.
    pub async fn echo(&self, len: usize, end: Instant, mut seen: impl FnMut(Duration)) -> io::Result<()> {
        let (mut send, mut recv) = self.ask(ECHO, len as u64).await?;
        let mut message = vec![0x5a; len];
        while Instant::now() < end {
            let begin = Instant::now();
            send.write_all(&message).await?;
            let back = tokio::time::timeout(STALL, recv.read_exact(&mut message)).await.map_err(io::Error::other)?;
            back.map_err(io::Error::other)?;
            seen(begin.elapsed());
        }
        let _ = send.finish();
        Ok(())
    }

    /// Sends `count` bytes. Returns the time until the other side has read all of them.
    ///
    /// # Errors
    /// The connection is lost.
    ///
    /// # Cancel safety
    /// Dropping the future ends the stream.
    pub async fn send(&self, count: u64) -> io::Result<Duration> {
        let begin = Instant::now();
        let (mut send, mut recv) = self.ask(DISCARD, count).await?;
        let lost = || io::Error::from(io::ErrorKind::ConnectionAborted);
        generate(&mut send, count).await.ok_or_else(lost)?;
        let mut done = [0];
        recv.read_exact(&mut done).await.map_err(io::Error::other)?;
        Ok(begin.elapsed())
    }

    /// Requests `count` bytes. Returns the time until all of them have arrived.
    ///
    /// # Errors
    /// The connection is lost.
    ///
    /// # Cancel safety
    /// Dropping the future ends the stream.
    pub async fn receive(&self, count: u64) -> io::Result<Duration> {
        let begin = Instant::now();
        let (_send, mut recv) = self.ask(GENERATE, count).await?;
        discard(&mut recv, count).await.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionAborted))?;
        Ok(begin.elapsed())
    }

    /// The largest datagram size, in bytes, that path MTU discovery has confirmed so far.
    #[must_use]
    pub fn datagram_bytes(&self) -> u16 {
        self.connection.stats().path.current_mtu
    }

    /// Closes the connection, after which the listener accepts the next one.
    pub fn close(self) {
        self.connection.close(0_u32.into(), b"");
    }
}
