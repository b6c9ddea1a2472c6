//! A benchmark's stream over TLS and TCP, with the sockets and buffers that a client's appends use.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use rustls::pki_types::ServerName;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{ALPN_RAW, RawReceiver, RawSender, Reader, STALL, Writer};
use crate::framing::append_io;
use crate::tls::{TlsIdentity, server_name};

/// The serving side of a benchmark's TCP connection.
#[derive(Debug)]
pub struct RawTcpListener {
    listener: TcpListener,
    tls: TlsIdentity,
}

impl RawTcpListener {
    /// Binds a free port on loopback.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub async fn bind(tls: &TlsIdentity) -> io::Result<RawTcpListener> {
        Ok(RawTcpListener { listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?, tls: tls.clone() })
    }

    /// The loopback address and port to pass to [`dial`].
    ///
    /// # Errors
    /// The system's error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts the next connection.
    ///
    /// # Errors
    /// The handshake fails or times out.
    pub async fn accept(&self) -> io::Result<(RawSender, RawReceiver)> {
        let config = self.tls.current().tcp_server(&[ALPN_RAW]).map_err(io::Error::other)?;
        let (socket, _) = self.listener.accept().await?;
        append_io::prepare(&socket)?;
        Ok(halves(timeout(STALL, TlsAcceptor::from(config).accept(socket)).await??.into()))
    }
}

/// Dials the listener of the node `name` at `address`.
///
/// # Errors
/// The connection is refused, or the handshake fails or times out.
pub async fn dial(address: SocketAddr, name: &str, tls: &TlsIdentity) -> io::Result<(RawSender, RawReceiver)> {
    let config = tls.current().tcp_client(ALPN_RAW).map_err(io::Error::other)?;
    let name = ServerName::try_from(server_name(name)).map_err(io::Error::other)?;
    let socket = append_io::connect(address).await?;
    Ok(halves(timeout(STALL, TlsConnector::from(config).connect(name, socket)).await??.into()))
}

fn halves(stream: TlsStream<TcpStream>) -> (RawSender, RawReceiver) {
    let (writer, reader) = append_io::split(stream);
    (RawSender(Writer::Tcp(writer)), RawReceiver(Reader::Tcp(reader)))
}
