//! The two directions of an append stream, over QUIC or over TCP.
//!
//! A client that does not share its connection sends one packet per append and receives one packet
//! per answer, so packet handling dominates the cost of an append. TCP packets cost less, because
//! the kernel does the work that quinn does for QUIC (`docs/decisions/transport.md`). So clients
//! append over a TCP connection to the same port number, and over QUIC where that fails.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::ready;
use std::time::Duration;

use bytes::Bytes;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsStream;

/// The receiving half of a client's append stream, over QUIC or TCP.
pub(crate) trait StreamReader: Send {
    /// Waits for more bytes and stores them as chunks at the start of `parts`. Returns the number
    /// of chunks; 0 when the stream has ended or was lost.
    fn read(&mut self, parts: &mut [Bytes]) -> impl Future<Output = usize> + Send;
}

/// The sending half of a client's append stream, over QUIC or TCP.
pub(crate) trait StreamWriter: Send {
    /// Writes all chunks. Returns `false` when the stream was lost.
    fn write(&mut self, chunks: &mut [Bytes]) -> impl Future<Output = bool> + Send;

    /// Ends the stream. Bytes written before still arrive.
    #[cfg(feature = "peer")]
    fn finish(&mut self) -> impl Future<Output = ()> + Send;

    /// Resolves when the other side stops reading.
    #[cfg(feature = "peer")]
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<Self>;

    /// Aborts the stream. The other side discards an incomplete append.
    fn reset(&mut self);
}

impl StreamReader for quinn::RecvStream {
    async fn read(&mut self, parts: &mut [Bytes]) -> usize {
        match self.read_chunks(parts).await {
            Ok(Some(count)) => count,
            Ok(None) | Err(_) => 0,
        }
    }
}

impl StreamWriter for quinn::SendStream {
    async fn write(&mut self, chunks: &mut [Bytes]) -> bool {
        self.write_all_chunks(chunks).await.is_ok()
    }

    #[cfg(feature = "peer")]
    async fn finish(&mut self) {
        // Wait until the receiver has all data: closing the connection earlier would discard the
        // bytes in flight.
        if quinn::SendStream::finish(self).is_ok() {
            let _ = quinn::SendStream::stopped(self).await;
        }
    }

    #[cfg(feature = "peer")]
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = quinn::SendStream::stopped(self);
        async { drop(stopped.await) }
    }

    fn reset(&mut self) {
        // The reset has no effect if the other side has already received the whole stream.
        let _ = quinn::SendStream::reset(self, 0u32.into());
    }
}

#[derive(Debug)]
pub(crate) struct TcpReader {
    stream: ReadHalf<TlsStream<TcpStream>>,
    /// Bytes read since the reading task last yielded to other tasks.
    turn_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct TcpWriter(pub(crate) WriteHalf<TlsStream<TcpStream>>);

pub(crate) fn split(stream: impl Into<TlsStream<TcpStream>>) -> (TcpWriter, TcpReader) {
    let (read, write) = tokio::io::split(stream.into());
    (TcpWriter(write), TcpReader { stream: read, turn_bytes: 0 })
}

/// Opens a TCP connection to `remote`. Except on loopback, packets are limited to QUIC's minimum
/// size, which every path must carry. Larger packets are unsafe: TCP relies on ICMP messages to
/// find the MTU, and hangs behind a tunnel that drops large packets silently.
pub(crate) async fn connect(remote: SocketAddr) -> io::Result<TcpStream> {
    let socket = if remote.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    #[cfg(target_os = "linux")]
    if !remote.ip().to_canonical().is_loopback() {
        /// How much longer TCP's header (20 bytes) is than UDP's (8 bytes).
        const LONGER_HEADER_BYTES: u16 = 12;
        SockRef::from(&socket).set_tcp_mss(u32::from(crate::transport::MTU_MIN - LONGER_HEADER_BYTES))?;
    }

    let stream = socket.connect(remote).await?;
    prepare(&stream)?;
    Ok(stream)
}

/// Disables Nagle's algorithm and enables keep-alive probes.
///
/// With `TCP_USER_TIMEOUT` set, Linux ignores the probe count: once nothing has arrived for that
/// timeout, a single unanswered probe closes the connection. So probing starts early enough for
/// several probes to fit into the timeout.
pub(crate) fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_INTERVAL);
    #[cfg(any(target_os = "linux", target_os = "macos", target_os = "freebsd"))]
    let keepalive = keepalive.with_retries(PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(PROBE_AFTER + PROBE_INTERVAL * PROBES))?;
    Ok(())
}

impl StreamReader for TcpReader {
    async fn read(&mut self, parts: &mut [Bytes]) -> usize {
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            tokio::task::yield_now().await;
        }

        let read = poll_fn(|context| {
            // The buffer lives only for this poll: one buffer for each connection would take 16 MiB
            // for a thousand connections.
            let mut buffer = Vec::with_capacity(TLS_RECORD_BYTES);
            let polled = pin!(self.stream.read_buf(&mut buffer)).poll(context);
            self.turn_bytes = if polled.is_ready() { self.turn_bytes + buffer.len() } else { 0 };
            ready!(polled)?;

            // A short read is copied, so that it does not keep the whole buffer allocated.
            let is_short = buffer.len() < TLS_RECORD_BYTES / 8 * 7;
            io::Result::Ok(if is_short { Bytes::copy_from_slice(&buffer) } else { Bytes::from(buffer) }).into()
        });

        match (read.await, parts.first_mut()) {
            (Ok(bytes), Some(part)) if !bytes.is_empty() => {
                *part = bytes;
                1
            }
            _ => 0,
        }
    }
}

impl StreamWriter for TcpWriter {
    async fn write(&mut self, chunks: &mut [Bytes]) -> bool {
        for chunk in chunks {
            if self.0.write_all(chunk).await.is_err() {
                return false;
            }
        }
        self.0.flush().await.is_ok()
    }

    #[cfg(feature = "peer")]
    async fn finish(&mut self) {
        let _ = self.0.shutdown().await;
    }

    #[cfg(feature = "peer")]
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        // Never resolves: over TCP, the reading task detects that the connection has ended.
        std::future::pending()
    }

    fn reset(&mut self) {
        // TCP needs no reset: an append begins with its length, so the receiver detects an
        // incomplete append.
    }
}

/// Idle time before the first TCP keep-alive probe.
const PROBE_AFTER: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unanswered keep-alive probes after which a TCP connection counts as lost. That happens
/// 8 s after the last received packet. Unacknowledged data times out after 8 s too.
const PROBES: u32 = 5;
/// Bytes read from one connection before its task yields to the thread's other connections.
/// Processing them takes about 100 us.
const TURN_BYTES: usize = 64 << 10;
/// The largest plaintext of a TLS record (RFC 8446, 5.1).
const TLS_RECORD_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_connection_survives_the_loss_of_some_probes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        prepare(&stream).unwrap();
        let socket = SockRef::from(&stream);
        let first = socket.tcp_keepalive_time().unwrap();
        let user_timeout = socket.tcp_user_timeout().unwrap().unwrap();
        assert!(user_timeout >= first + 4 * socket.tcp_keepalive_interval().unwrap());
        assert!(user_timeout < Duration::from_secs(10), "an append times out before the connection");
    }
}
