//! Sockets and QUIC settings that peers and clients share.
//!
//! quinn's defaults are made for 100 Mbit/s over 100 ms. Each constant here says why it differs;
//! measurements are in `docs/decisions/transport.md`. The receiver's settings matter as much as the
//! sender's: path MTU discovery finds large datagrams only when the receiving endpoint accepts them
//! ([`endpoint`]).

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use rustls::crypto::hmac;
use rustls::crypto::tls13::OkmBlock;

use crate::endpoint::congestion::CubicFactory;
#[cfg(feature = "peer")]
use crate::endpoint::runtime::EndpointRuntime;
use crate::endpoint::socket::datagram_max;
pub use crate::endpoint::socket::{
    BoundSocket, MTU_MAX, MTU_MAX_BETWEEN_HOSTS, SOCKET_BUFFER_BYTES, SocketBuffers, bind, listen,
};

/// Upper bound on the size of the UDP datagrams that this side sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mtu {
    /// Datagrams are as large as the network path allows. On loopback the system reports that size;
    /// elsewhere path MTU discovery finds it. The limit is [`MTU_MAX_BETWEEN_HOSTS`], or
    /// [`MTU_MAX`] for bulk data over loopback on Linux.
    #[default]
    Auto,
    /// At most this many bytes of UDP payload. Values below 1200 or above the limit of `Auto` are
    /// clamped.
    AtMost(u16),
}

impl Mtu {
    /// The maximum UDP payload in bytes: `max_bytes` for `Auto`, and no more than that for
    /// `AtMost`.
    fn bytes(self, max_bytes: u16) -> u16 {
        match self {
            Self::Auto => max_bytes,
            Self::AtMost(bytes) => bytes.clamp(MTU_MIN, max_bytes),
        }
    }
}

/// QUIC settings of one connection. Each kind of connection has a constructor; callers then adjust
/// individual fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// Upper bound for path MTU discovery.
    pub mtu: Mtu,
    /// Bytes that the connection must be able to keep in flight: the bandwidth times the sum of the
    /// round trip and the reader's pauses. QUIC's send and receive windows are derived from it.
    pub window_bytes: u64,
    /// The connection is lost after this time without a packet.
    pub idle_timeout: Duration,
    /// Interval of keep-alive packets on an idle connection. With `None`, only the other side sends
    /// keep-alives.
    pub keep_alive: Option<Duration>,
    /// Maximum time for which the other side may delay its acknowledgements. `None` means QUIC's
    /// default of 25 ms. A short delay frees the sender's window sooner.
    pub ack_delay: Option<Duration>,
    /// Limits on concurrent streams that the other side opens. At the limit, the other side must
    /// wait before it opens another stream.
    pub streams: Streams,
    /// Initial congestion window in bytes if the round trip shows that the other side is in another
    /// data centre. `None`: the window does not depend on the round trip.
    pub distant_window: Option<u64>,
}

/// How many streams the other side may have open at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Streams {
    pub bidirectional: u32,
    pub unidirectional: u32,
}

impl Profile {
    /// Settings for the connection that carries votes, heartbeats and replies between nodes.
    #[must_use]
    pub fn peer_control() -> Self {
        Self {
            mtu: Mtu::Auto,
            window_bytes: 256 << 10,
            idle_timeout: PEER_IDLE,
            keep_alive: Some(PEER_KEEP_ALIVE),
            ack_delay: None,
            streams: PEER_STREAMS,
            distant_window: None,
        }
    }

    /// Settings for the connection that carries Raft appends between nodes, with `window_bytes` in
    /// flight.
    #[must_use]
    pub fn peer_append(window_bytes: u64) -> Self {
        let streams = Streams { bidirectional: FORWARDED_STREAMS_MAX, ..PEER_STREAMS };
        Self { window_bytes, ack_delay: Some(BULK_ACK_DELAY), streams, ..Self::peer_control() }
    }

    /// Settings for either side of a client's connection to a node, with `window_bytes` in flight.
    #[must_use]
    pub fn client(window_bytes: u64) -> Self {
        Self {
            mtu: Mtu::Auto,
            window_bytes,
            idle_timeout: CLIENT_IDLE,
            keep_alive: Some(CLIENT_KEEP_ALIVE),
            ack_delay: Some(CLIENT_ACK_DELAY),
            streams: Streams { bidirectional: 256, unidirectional: 0 },
            distant_window: Some(DISTANT_CONGESTION_WINDOW),
        }
    }

    /// The connection's send window: the maximum number of sent and unacknowledged bytes, over all
    /// streams.
    #[must_use]
    pub(crate) fn send_window_bytes(&self) -> u64 {
        let window = self.window_bytes.max(WINDOW_MIN);
        // quinn counts a written chunk against the send window until all of it is acknowledged. So
        // the send window has room for `window` bytes in flight, another `window` bytes whose
        // acknowledgements are on the way, and one partly acknowledged chunk.
        window.saturating_mul(2).saturating_add(WRITE_CHUNK_BYTES as u64)
    }

    /// The maximum number of sent and unacknowledged bytes on one stream, if both sides use these
    /// settings.
    #[cfg(feature = "peer")]
    #[must_use]
    pub(crate) fn stream_bytes(&self) -> u64 {
        self.window_bytes.max(WINDOW_MIN).saturating_add(RECEIVE_RESERVE).saturating_add(WRITE_CHUNK_BYTES as u64)
    }

    /// The connection's receive window: the maximum number of received and unread bytes, over all
    /// streams.
    #[must_use]
    pub(crate) fn receive_window_bytes(&self) -> u64 {
        self.window_bytes.max(WINDOW_MIN).saturating_mul(2).saturating_add(RECEIVE_RESERVE)
    }

    /// Builds quinn's configuration for a connection with `remote`. `remote` is used only to detect
    /// a loopback path, so a listener can pass its own address.
    #[must_use]
    pub fn build(&self, remote: IpAddr) -> Arc<TransportConfig> {
        self.build_for(MTU_MAX_BETWEEN_HOSTS, loopback_payload(remote))
    }

    /// Like [`Profile::build`], but allows datagrams of up to [`MTU_MAX`] bytes over loopback. For
    /// connections on which this side sends much data.
    #[must_use]
    pub fn build_bulk(&self, remote: IpAddr) -> Arc<TransportConfig> {
        let carried = loopback_payload(remote);
        self.build_for(if carried.is_some() { MTU_MAX } else { MTU_MAX_BETWEEN_HOSTS }, carried)
    }

    /// Builds quinn's configuration. `largest` caps the datagram size. `carried` is the largest UDP
    /// payload that the network path supports, if that is known without probing.
    fn build_for(&self, largest: u16, carried: Option<u16>) -> Arc<TransportConfig> {
        let mtu = self.mtu.bytes(largest).min(carried.unwrap_or(u16::MAX)).max(MTU_MIN);
        let mut config = TransportConfig::default();
        let window = self.window_bytes.max(WINDOW_MIN);
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(mtu);

        config
            .send_window(self.send_window_bytes())
            .stream_receive_window(var_int(window.saturating_add(RECEIVE_RESERVE)))
            .receive_window(var_int(self.receive_window_bytes()))
            .max_concurrent_bidi_streams(VarInt::from_u32(self.streams.bidirectional))
            .max_concurrent_uni_streams(VarInt::from_u32(self.streams.unidirectional))
            .max_idle_timeout(IdleTimeout::try_from(self.idle_timeout).ok())
            .keep_alive_interval(self.keep_alive)
            .initial_rtt(INITIAL_RTT)
            .packet_threshold(REORDERED_PACKETS_MAX)
            .time_threshold(LOST_AFTER_ROUND_TRIPS)
            .initial_mtu(if carried.is_some() { mtu } else { MTU_INITIAL.min(mtu) })
            .mtu_discovery_config(Some(discovery))
            .congestion_controller_factory(Arc::new(CubicFactory::new(INITIAL_CONGESTION_WINDOW, self.distant_window)))
            .datagram_receive_buffer_size(None);

        let mut frequency = AckFrequencyConfig::default();
        frequency
            .ack_eliciting_threshold(VarInt::from_u32(ACK_EVERY))
            .reordering_threshold(VarInt::from_u32(1))
            .max_ack_delay(self.ack_delay);
        config.ack_frequency_config(Some(frequency));
        Arc::new(config)
    }
}

/// The largest UDP payload on the loopback path to `remote`. `None` if `remote` is not a loopback
/// address, or the system does not report the MTU.
///
/// Asking the system avoids MTU probes, which cost the receiver 0.5 ms each at this size.
///
/// A receiver with a small socket buffer accepts only small datagrams. On loopback the receiver
/// runs on this host, so its buffer is assumed to be as large as this process's, and the result is
/// capped accordingly. The cap matters because quinn sizes its congestion window by the initial
/// MTU, and does not shrink it later.
#[cfg(target_os = "linux")]
fn loopback_payload(remote: IpAddr) -> Option<u16> {
    use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
    let remote = remote.to_canonical();
    if !remote.is_loopback() {
        return None;
    }
    let BoundSocket { socket, buffers } = bind((wildcard_of(remote), 0).into(), SOCKET_BUFFER_BYTES).ok()?;
    // Connecting a UDP socket sends nothing, but makes the system look up the route.
    socket.connect((remote, DISCARD_PORT)).ok()?;
    let packet = if remote.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) }.ok()?;
    let carried = u16::try_from(packet.saturating_sub(HEADERS_BYTES)).unwrap_or(u16::MAX);
    Some(carried.min(datagram_max(buffers.receive)))
}

#[cfg(not(target_os = "linux"))]
fn loopback_payload(_: IpAddr) -> Option<u16> {
    None
}

/// Size of the IPv6 and UDP headers together. With IPv4 they are smaller.
#[cfg(target_os = "linux")]
const HEADERS_BYTES: u32 = 48;
/// The port to which a UDP socket is connected only to look up the route's MTU. Nothing is sent.
#[cfg(target_os = "linux")]
const DISCARD_PORT: u16 = 9;

#[cfg(any(target_os = "linux", feature = "peer"))]
fn wildcard_of(address: IpAddr) -> IpAddr {
    use std::net::{Ipv4Addr, Ipv6Addr};
    if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Settings of an endpoint: the largest datagram that it accepts, and the key for stateless resets.
///
/// Bursts of loopback-sized datagrams can exceed the receive buffer that Linux grants by default,
/// and packets that do not fit are lost. So only an endpoint with large `buffers` accepts such
/// datagrams.
///
/// With a `reset_key` that survives restarts, a restarted process can send valid stateless resets
/// for the connections of its predecessor. The other sides then reconnect without waiting for the
/// idle timeout.
#[must_use]
pub fn endpoint(buffers: SocketBuffers, reset_key: Option<&ResetKey>) -> EndpointConfig {
    let mut config = match reset_key {
        Some(key) => {
            let mut config = EndpointConfig::new(Arc::new(*key));
            // quinn sends a stateless reset only for connection ids that it could have generated.
            // So the connection id generator must get the same key after every restart.
            let seal = key.connection_id_seal();
            config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(seal)));
            // By default quinn sends at most 50 stateless resets a second, and the remaining
            // clients would have to wait for their idle timeout. Lifting the limit is safe, because
            // a reset is smaller than the packet that it answers.
            config.min_reset_interval(Duration::ZERO);
            config
        }
        None => EndpointConfig::default(),
    };

    let largest = datagram_max(buffers.receive);
    if config.max_udp_payload_size(largest).is_err() {
        // quinn refuses only datagram sizes below 1200, so this error should not occur.
        tracing::error!(largest, "quinn refused the datagram size; the default is used");
    }
    config
}

/// The secret key for stateless resets. A node keeps it in its data directory.
#[derive(Clone, Copy)]
pub struct ResetKey(pub [u8; 32]);

impl fmt::Debug for ResetKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetKey(..)")
    }
}

impl ResetKey {
    /// Derives a separate key for the listener labelled `port`. With a shared key, a stateless
    /// reset from one port could end a connection on another (RFC 9000, 21.11).
    #[cfg(feature = "peer")]
    pub(crate) fn derived(&self, port: &[u8]) -> ResetKey {
        let tag = self.tag(port);
        ResetKey(tag.and_then(|tag| tag.as_ref().first_chunk().copied()).unwrap_or(self.0))
    }

    fn connection_id_seal(&self) -> u64 {
        let tag = self.tag(b"graven connection ids");
        tag.and_then(|tag| tag.as_ref().first_chunk().map(|bytes| u64::from_le_bytes(*bytes))).unwrap_or_default()
    }

    fn tag(&self, data: &[u8]) -> Option<hmac::Tag> {
        let suite = rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13()?;
        Some(suite.hkdf_provider.hmac_sign(&OkmBlock::new(&self.0), data))
    }
}

impl quinn_proto::crypto::HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        if let Some(tag) = self.tag(data) {
            signature_out.copy_from_slice(tag.as_ref());
        }
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), quinn_proto::crypto::CryptoError> {
        // Compares in constant time, so that timing does not reveal how many bytes match.
        let tag = self.tag(data).ok_or(quinn_proto::crypto::CryptoError)?;
        let differs = tag.as_ref().iter().zip(signature).fold(0, |acc, (a, b)| acc | (a ^ b));
        if differs == 0 && tag.as_ref().len() == signature.len() {
            Ok(())
        } else {
            Err(quinn_proto::crypto::CryptoError)
        }
    }
}

/// Creates a client-only QUIC endpoint on a new socket. The socket has the same address family as
/// `address`.
///
/// # Errors
/// The system's error.
#[cfg(feature = "peer")]
pub(crate) fn dialling(address: std::net::SocketAddr) -> std::io::Result<quinn::Endpoint> {
    let bound = bind((wildcard_of(address.ip()), 0).into(), SOCKET_BUFFER_BYTES)?;
    quinn::Endpoint::new(endpoint(bound.buffers, None), None, bound.socket, Arc::new(EndpointRuntime::default()))
}

/// The smallest datagram size that QUIC allows.
pub(crate) const MTU_MIN: u16 = 1200;
/// Size of the first datagrams on a network path whose MTU is unknown. Every path on the internet
/// and in data centres supports this size.
const MTU_INITIAL: u16 = 1200;
/// Largest chunk handed to quinn. quinn keeps a chunk until all of it is acknowledged, and searches
/// its chunks linearly for every packet: much larger chunks waste send window, and much smaller
/// chunks waste CPU time.
pub const WRITE_CHUNK_BYTES: usize = 64 << 10;
/// Largest flow-control window, used for distant hosts. It allows 80 MB/s at a round trip of 50 ms.
/// A leader never has more than this many uncommitted bytes, so a larger window would only help
/// followers that catch up.
pub const WINDOW_BYTES_MAX: u64 = 4 << 20;
/// If a path's bandwidth-delay product is at least this large, reconnecting with larger
/// flow-control windows is worthwhile. The value corresponds to a round trip of 5 ms.
pub(crate) const LONG_PATH_BYTES: u64 = 1 << 20;
/// A subscriber counts as catching up once it has received this many bytes without reaching the end
/// of the log. If the serving node is far away, the subscriber then reconnects with larger
/// flow-control windows.
pub(crate) const CATCH_UP_BYTES: usize = 4 << 20;
/// Round trip assumed before the first measurement. A lost handshake packet is retransmitted after
/// three times this value. With quinn's default of 333 ms, a restarted node would wait a second for
/// its peers.
const INITIAL_RTT: Duration = Duration::from_millis(30);
/// A packet counts as lost when this many later ones are acknowledged. With quinn's default of 3,
/// each reordered packet shrinks the congestion window. quinn discards packets that are more than
/// 128 behind, so a much higher value would gain nothing.
const REORDERED_PACKETS_MAX: u32 = 100;
/// A packet also counts as lost after this many round trips, once a later packet is acknowledged.
/// quinn's default of 9/8 is too tight for a packet that is 2 ms late at a round trip of 20 ms.
const LOST_AFTER_ROUND_TRIPS: f32 = 1.25;
/// Initial congestion window for distant clients. It is the conservative default, because their
/// network's capacity is unknown (RFC 9002, 7.2).
const DISTANT_CONGESTION_WINDOW: u64 = 14_720;
/// Initial congestion window in bytes. The network within a cluster can take a burst of this size.
const INITIAL_CONGESTION_WINDOW: u64 = 256 << 10;
/// Lower bound of flow-control windows. With less, every packet would wait for an acknowledgement.
const WINDOW_MIN: u64 = 64 << 10;
/// Extra room in receive windows, for bytes that arrive while the reader processes earlier ones.
const RECEIVE_RESERVE: u64 = 256 << 10;
/// Idle timeout between nodes. It detects a dead peer even when there is nothing to send. Raft's
/// own timeouts are shorter.
const PEER_IDLE: Duration = Duration::from_secs(3);
const PEER_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Stream limits between nodes. Raft traffic uses one unidirectional stream, or briefly two when
/// that stream is reset and replaced. Bidirectional streams carry the opening handshake and client
/// traffic that a follower forwards to the leader: one stream for a client's appends, and one for
/// each request.
const PEER_STREAMS: Streams = Streams { bidirectional: 64, unidirectional: 4 };
/// Maximum number of concurrent QUIC streams on which a follower forwards client traffic to the
/// leader. That is one for each connection within the default `limits.connections`, and as many
/// again for HTTP requests that wait for a lock. The connection's flow-control window bounds the
/// bytes of all streams together.
pub const FORWARDED_STREAMS_MAX: u32 = 4096;
const CLIENT_IDLE: Duration = Duration::from_secs(5);
const CLIENT_KEEP_ALIVE: Duration = Duration::from_millis(1500);
/// A receiver acknowledges after this many packets, and at once after a gap. QUIC's default, an
/// acknowledgement for every second packet, costs more: each acknowledgement wakes the sender,
/// which then scans its packets in flight.
const ACK_EVERY: u32 = 10;
/// Maximum acknowledgement delay for bulk data between nodes. A longer delay also slows the
/// retransmission of a lost final packet. With 2 ms, every small append got its own
/// acknowledgement, which cost a packet, a timer and two wake-ups.
const BULK_ACK_DELAY: Duration = Duration::from_millis(8);
/// Maximum time for which a client delays its QUIC ACKs. An ACK is sent after [`ACK_EVERY`]
/// packets, or after this delay. On a bad network fewer packets may be in flight, and then every
/// ACK waits for the whole delay. So the delay is short.
const CLIENT_ACK_DELAY: Duration = Duration::from_millis(5);

/// The bandwidth-delay product of a path in bytes, at most [`WINDOW_BYTES_MAX`].
pub(crate) fn bandwidth_delay_bytes(round_trip: Duration) -> u64 {
    let micros = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX);
    micros.saturating_mul(BYTES_PER_MICROSECOND).min(WINDOW_BYTES_MAX)
}

/// Assumed bandwidth for sizing flow-control windows: 200 MB/s, about what one connection achieves
/// between hosts.
const BYTES_PER_MICROSECOND: u64 = 200;

pub(crate) fn var_int(value: u64) -> VarInt {
    VarInt::from_u64(value).unwrap_or(VarInt::MAX)
}

#[cfg(test)]
mod tests {
    use quinn_proto::crypto::HmacKey;

    use super::*;

    #[test]
    fn reset_key_verifies_only_what_it_signed() {
        let (ours, other) = (ResetKey([7; 32]), ResetKey([8; 32]));
        let mut tag = [0; 32];
        ours.sign(b"connection", &mut tag);
        assert_ne!(tag, [0; 32]);
        assert!(ours.verify(b"connection", &tag).is_ok());
        assert!(ours.verify(b"another", &tag).is_err());
        assert!(ours.verify(b"connection", &tag[..31]).is_err());
        assert!(other.verify(b"connection", &tag).is_err());
    }

    #[test]
    fn datagram_sizes_are_clamped() {
        assert_eq!(Mtu::AtMost(u16::MAX).bytes(MTU_MAX), MTU_MAX);
        assert_eq!(Mtu::AtMost(10).bytes(MTU_MAX), MTU_MIN);
        assert_eq!(Mtu::AtMost(1452).bytes(MTU_MAX), 1452);
    }
}
