//! Dials a node over TCP, and falls back to QUIC if TCP makes no progress.
//!
//! | TCP | QUIC is dialled |
//! |---|---|
//! | fails | at once |
//! | is refused | after a probe; not if the UDP port is closed too, because the node is down |
//! | is not connected | when a probe sent [`HEAD_START`] later returns, or after [`QUIC_DELAY`] |
//! | is connected, and the other side is silent | after [`QUIC_DELAY`] and two round trips |
//! | waits in the node's queue of handshakes | when it times out |
//!
//! So neither distance nor load causes a second handshake, and a blocked port costs little time.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use graven_protocol::{HelloReply, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::{Connect, TlsConnector};

use super::dial::{BUSY_DIAL_TIMEOUT, DIAL_TIMEOUT, DialError, Greeted, Target, Unreachable, greet_over_quic, hello};
use super::link::Connection;
use super::probe;
use super::tcp::TcpConnection;
use crate::backoff::Backoff;
use crate::framing::append_io;
use crate::framing::tcp_frames::{HANDSHAKE_QUEUED, read_greeting};
use crate::tls::{ALPN_TCP, sentence, server_name};
use crate::wire;

/// How far a dial over TCP has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    Connected {
        round_trip: Duration,
    },
    /// The node has replied to the first message of TLS.
    Answered,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TcpError {
    #[error("its TCP port is closed")]
    PortClosed,
    #[error("no answer")]
    NoAnswer,
    #[error("{}", sentence(&.0.to_string()))]
    Io(io::Error),
}

/// Connects to the node and exchanges the hello messages, over TCP or else over QUIC.
///
/// # Errors
/// If both transports fail, returns QUIC's error, for two reasons. Only QUIC reports why a node
/// refused. And TCP's error can mislead: another program on the TCP port would look like a node
/// with a bad certificate.
pub(crate) async fn greet_over_tcp_or_quic(target: &Target) -> Result<Greeted, DialError> {
    let deadline = Instant::now() + DIAL_TIMEOUT;
    let mut backoff = Backoff::new(BACKOFF_MIN, DIAL_TIMEOUT);
    loop {
        let stage = watch::Sender::new(Stage::Connecting);
        let mut tcp = pin!(attempt(target, &stage));
        let ended = tokio::select! {
            biased;
            greeted = &mut tcp => Some(greeted),
            () = head_start(target, stage.subscribe()) => None,
        };

        match ended {
            None => return race(target, tcp, &stage).await,
            Some(Ok(greeted)) => return Ok(greeted),
            Some(Err(TcpError::PortClosed)) if is_udp_port_closed(target).await => {}
            Some(Err(cause)) => return greet_over_quic(target).await.map_err(|error| with_cause(error, cause)),
        }

        // The TCP and UDP ports are both closed, so the node is down. Retry only TCP. A QUIC dial
        // would connect first when the node is back, but appends prefer TCP, so the client would
        // need a second handshake.
        if Instant::now() >= deadline {
            return Err(DialError::Unreachable(Unreachable::NoAnswer { address: target.socket, waited: DIAL_TIMEOUT }));
        }
        let retry_at = Instant::now() + backoff.next_pause().mul_f32(rand::random_range(0.5..1.5));
        tokio::time::sleep_until(retry_at.min(deadline)).await;
    }
}

pub(crate) async fn greet_over_tcp(target: &Target) -> Result<Greeted, DialError> {
    let stage = watch::Sender::new(Stage::Connecting);
    attempt(target, &stage).await.map_err(|cause| DialError::Unreachable(cause.into()))
}

/// Resolves when the TCP dial is so slow that QUIC should be dialled too. The module's
/// documentation lists the cases.
async fn head_start(target: &Target, mut stages: watch::Receiver<Stage>) {
    let probed = async {
        sleep(HEAD_START).await;
        let _ = timeout(QUIC_DELAY - HEAD_START, probe::answers(&target.socket.to_string())).await;
    };
    tokio::select! {
        biased;
        _ = stages.changed() => {}
        () = probed => return,
    }

    let stage = *stages.borrow_and_update();
    if let Stage::Connected { round_trip } = stage
        && timeout(QUIC_DELAY + 2 * round_trip, stages.changed()).await.is_err()
    {
        return;
    }
    pending().await
}

/// Dials QUIC while the TCP dial continues, and returns whichever connection is ready first.
async fn race(
    target: &Target,
    mut tcp: impl Future<Output = Result<Greeted, TcpError>> + Unpin,
    stage: &watch::Sender<Stage>,
) -> Result<Greeted, DialError> {
    let mut quic = pin!(greet_over_quic(target));
    let error = tokio::select! {
        biased;
        greeted = &mut tcp => match greeted {
            Ok(greeted) => return Ok(greeted),
            Err(cause) => return quic.await.map_err(|error| with_cause(error, cause)),
        },
        greeted = &mut quic => match greeted {
            Ok(greeted) => return Ok(greeted),
            Err(error) => error,
        },
    };

    let is_answered = *stage.borrow() == Stage::Answered;
    if is_answered { tcp.await.map_err(|cause| with_cause(error, cause)) } else { Err(error) }
}

async fn is_udp_port_closed(target: &Target) -> bool {
    timeout(QUIC_DELAY, probe::answers(&target.socket.to_string())).await == Ok(false)
}

/// Appends the cause of the TCP failure to QUIC's error, if both errors are of the unspecific kind
/// `Other`.
fn with_cause(error: DialError, cause: TcpError) -> DialError {
    match (error, cause) {
        (DialError::Unreachable(quic), tcp @ (TcpError::NoAnswer | TcpError::Io(_))) => {
            DialError::Unreachable(Unreachable::Both { quic: Box::new(quic), tcp })
        }
        (error, _) => error,
    }
}

/// One dial over TCP, which reports its progress to `stage`.
async fn attempt(target: &Target, stage: &watch::Sender<Stage>) -> Result<Greeted, TcpError> {
    match timeout(BUSY_DIAL_TIMEOUT, Box::pin(greet(target, stage))).await {
        Ok(Ok(greeted)) => Ok(greeted),
        Ok(Err(cause)) if cause.kind() == io::ErrorKind::ConnectionRefused => Err(TcpError::PortClosed),
        Ok(Err(cause)) => Err(TcpError::Io(cause)),
        Err(_) => Err(TcpError::NoAnswer),
    }
}

async fn greet(target: &Target, stage: &watch::Sender<Stage>) -> io::Result<Greeted> {
    let begun = Instant::now();
    let socket = append_io::connect(target.socket).await?;
    stage.send_replace(Stage::Connected { round_trip: begun.elapsed() });

    let begun = Instant::now();
    let handshake = begin_handshake(target, socket).await?;
    let round_trip = begun.elapsed();
    stage.send_replace(Stage::Answered);

    let mut stream = handshake.await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let not_after = target.credentials.not_after_of(chain).min(target.credentials.not_after());

    stream.write_all(&wire::encode_prefixed::<MAX_REQUEST_BYTES>(&hello()).map_err(io::Error::other)?).await?;
    stream.flush().await?;
    let welcome = match read_greeting::<MAX_MESSAGE_BYTES, _>(&mut stream).await.map_err(io::Error::other)? {
        HelloReply::Welcome(welcome) => welcome,
        HelloReply::Refused(failure) => return Err(io::Error::other(failure.message)),
    };

    let (send, recv) = append_io::split(stream);
    let connection = Connection::Tcp(TcpConnection::start(send, recv, target.socket, round_trip));
    Ok(Greeted { connection, welcome, not_after })
}

/// Sends the TLS `ClientHello`, and waits for the node's first bytes. Returns the future that
/// completes the handshake.
async fn begin_handshake(target: &Target, socket: TcpStream) -> io::Result<Connect<TcpStream>> {
    let config = target.credentials.tcp_client(ALPN_TCP).map_err(io::Error::other)?;
    let name = ServerName::try_from(server_name(&target.name)).map_err(io::Error::other)?;

    let mut client_hello = Vec::new();
    let mut handshake = TlsConnector::from(config).connect_with(name, socket, |tls| {
        // Writing to memory cannot fail.
        let _ = tls.write_tls(&mut client_hello);
    });

    // `get_mut` returns `None` if the handshake has already failed. Awaiting the handshake then
    // returns the cause.
    if let Some(socket) = handshake.get_mut() {
        socket.write_all(&client_hello).await?;

        // Skips the TLS record by which the node says that it has queued the handshake. rustls does
        // not expect that record before the node's first handshake message.
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first[0] == HANDSHAKE_QUEUED[0] {
            socket.read_exact(&mut [0; HANDSHAKE_QUEUED.len()]).await?;
        }
    }
    Ok(handshake)
}

/// How long after TCP's SYN a liveness probe is sent over UDP. If the node answers the probe while
/// the SYN is still unanswered, TCP counts as blocked.
const HEAD_START: Duration = Duration::from_millis(25);
/// How long a TCP dial waits for a response before QUIC is dialled too. The value is from RFC 8305
/// ("Happy Eyeballs").
const QUIC_DELAY: Duration = Duration::from_millis(250);
/// First delay before a node that is down is dialled again. It doubles until [`DIAL_TIMEOUT`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
