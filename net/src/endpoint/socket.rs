//! Opens the node's and the client's sockets, and implements quinn's UDP socket on tokio.
//!
//! [`QuicSocket`] saves one system call for each wake-up. quinn's own socket reads until a read
//! finds nothing, so half of its reads are wasted. [`QuicSocket`] stops after a read that did not
//! fill all its packet buffers. It also splits outgoing batches that are too large for one system
//! call.

use std::fmt;
use std::future::Future;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::{Domain, Protocol, SockRef, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;

/// The result of [`bind`]: a non-blocking UDP socket, and the buffer sizes that the system granted.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct BoundSocket {
    pub socket: std::net::UdpSocket,
    pub buffers: SocketBuffers,
}

/// Socket buffer sizes in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SocketBuffers {
    /// The size requested for both the receive buffer and the send buffer.
    pub wanted: usize,
    pub receive: usize,
    pub send: usize,
}

impl SocketBuffers {
    /// Whether the system granted smaller buffers than requested. Small buffers drop bursts of
    /// packets, which looks like a lossy network.
    #[must_use]
    pub fn capped(&self) -> bool {
        self.receive < self.wanted || self.send < self.wanted
    }
}

/// Binds a UDP socket at `address` and requests buffers of `buffer_bytes`.
///
/// A socket at the IPv6 wildcard address accepts IPv4, too. On a host without IPv6 the IPv4
/// wildcard address is bound instead.
///
/// # Errors
/// The address cannot be bound. Smaller buffers than requested are no error: see
/// [`BoundSocket::buffers`].
pub fn bind(address: SocketAddr, buffer_bytes: usize) -> io::Result<BoundSocket> {
    let socket = open_or_ipv4(address, |address| {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if is_ipv6_wildcard(address) {
            socket.set_only_v6(false)?;
        }

        // Errors are ignored, because the granted sizes are read back afterwards. If the requested
        // size is too large, Linux silently grants its maximum, and other systems return an error.
        let _refused_receive = socket.set_recv_buffer_size(buffer_bytes);
        let _refused_send = socket.set_send_buffer_size(buffer_bytes);
        socket.bind(&address.into())?;
        Ok(socket)
    })?;
    socket.set_nonblocking(true)?;

    let buffers = SocketBuffers {
        wanted: buffer_bytes,
        receive: receive_buffer(&socket)?,
        send: socket.send_buffer_size()? / DOUBLED,
    };
    Ok(BoundSocket { socket: socket.into(), buffers })
}

/// Listens on `address` over TCP. The listener is non-blocking.
///
/// As with [`bind`], a listener at the IPv6 wildcard address accepts IPv4, too, whatever
/// `net.ipv6.bindv6only` says. On a host without IPv6 it uses the IPv4 wildcard address.
///
/// # Errors
/// The address cannot be bound.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = open_or_ipv4(address, |address| {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        if is_ipv6_wildcard(address) {
            socket.set_only_v6(false)?;
        }
        // Allows binding while connections of an earlier process linger. The bind still fails if
        // another process listens on the port.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(TCP_BACKLOG)?;
        Ok(socket)
    })?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Length of the accept queue, large enough for a burst of reconnecting clients.
const TCP_BACKLOG: i32 = 1024;

fn is_ipv6_wildcard(address: SocketAddr) -> bool {
    address.is_ipv6() && address.ip().is_unspecified()
}

/// Calls `open` with `address`. If that is the IPv6 wildcard and fails, tries the IPv4 wildcard.
///
/// The fallback is for systems without IPv6, which fail with various errors. There is no fallback
/// after `AddrInUse`: an IPv4 socket would share the port with another process and receive only
/// some of the packets.
fn open_or_ipv4<T>(address: SocketAddr, open: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    open(address).or_else(|cause| {
        if !is_ipv6_wildcard(address) || cause.kind() == ErrorKind::AddrInUse {
            return Err(cause);
        }
        open((Ipv4Addr::UNSPECIFIED, address.port()).into()).map_err(|_| cause)
    })
}

/// Usable size of a socket's receive buffer in bytes.
pub(crate) fn receive_buffer(socket: &socket2::Socket) -> io::Result<usize> {
    Ok(socket.recv_buffer_size()? / DOUBLED)
}

/// Divisor for reported socket buffer sizes. Linux reports twice the usable size, because it counts
/// its own bookkeeping.
const DOUBLED: usize = if cfg!(target_os = "linux") { 2 } else { 1 };

/// The largest UDP payload that an endpoint with a receive buffer of this size accepts.
pub(crate) fn datagram_max(receive_buffer: usize) -> u16 {
    if receive_buffer < ROOM_FOR_LARGE { MTU_MAX_BETWEEN_HOSTS } else { UDP_PAYLOAD_MAX }
}

#[derive(Debug)]
pub(crate) struct QuicSocket {
    io: UdpSocket,
    state: UdpSocketState,
    /// The largest datagram that the QUIC endpoint on this socket accepts.
    datagram_max: u16,
    /// Closing this channel signals that the port is free. This field is declared after `io`, so
    /// that it is dropped after the socket.
    _open: watch::Sender<()>,
}

impl QuicSocket {
    /// Takes over a bound socket. Must be called inside a tokio runtime. `open` is dropped when the
    /// socket is closed.
    ///
    /// # Errors
    /// The system refuses a socket option that QUIC needs.
    pub(crate) fn wrap(socket: std::net::UdpSocket, open: watch::Sender<()>) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let state = UdpSocketState::new((&socket).into())?;
        let datagram_max = datagram_max(receive_buffer(&SockRef::from(&socket))?);
        Ok(Arc::new(QuicSocket { io: UdpSocket::from_std(socket)?, state, datagram_max, _open: open }))
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let contents = transmit.contents;
        let datagram = transmit.segment_size.unwrap_or(contents.len()).max(1);
        // Split the batch into parts that fit into one system call. Only batches of large loopback
        // datagrams need several parts. On loopback a send never blocks halfway through a batch, so
        // quinn never retries parts that were already sent.
        for contents in contents.chunks((SEND_MAX / datagram).max(1) * datagram) {
            let part = Transmit { contents, ..transmit.clone() };
            self.io.try_io(Interest::WRITABLE, || self.state.send((&self.io).into(), &part))?;
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let mut final_count = 0;
            let read = self.io.try_io(Interest::READABLE, || {
                let count = self.state.recv((&self.io).into(), buffers, metas)?;
                let is_burst = metas[..count].iter().map(|meta| meta.len).sum::<usize>() >= BURST_BYTES;
                if count == buffers.len().min(BATCH_SIZE) || is_burst || !cfg!(target_os = "linux") {
                    return Ok(count);
                }

                // On Linux, a read that does not fill all its packet buffers has emptied the
                // socket. Report `WouldBlock`, so that tokio waits for readiness instead of reading
                // again. A socket error could also cut a read short, but unconnected sockets report
                // none.
                final_count = count;
                Err(ErrorKind::WouldBlock.into())
            });

            match read {
                Err(_) if final_count > 0 => return Poll::Ready(Ok(final_count)),
                Err(cause) if cause.kind() == ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        // quinn multiplies the returned segment count by the largest accepted datagram to size each
        // read buffer. The kernel coalesces (GRO) at most 64 KiB of datagrams into one read, so a
        // larger count would only waste memory.
        self.state.gro_segments().min(usize::from(UDP_PAYLOAD_MAX.div_ceil(self.datagram_max)))
    }
}

/// The largest UDP payload sent over loopback: the maximum size of an IP packet, minus room for
/// headers.
pub const MTU_MAX: u16 = 65_000;
/// The largest UDP payload that IP allows.
pub(crate) const UDP_PAYLOAD_MAX: u16 = 65_527;
/// The largest UDP payload sent between hosts. quinn sends up to ten datagrams at once, and ten
/// datagrams of this size fit into one system call. If a batch took two calls, the socket could
/// fill up between them.
pub const MTU_MAX_BETWEEN_HOSTS: u16 = 6500;
/// Minimum socket receive buffer for accepting datagrams of [`MTU_MAX`] bytes. A buffer of this
/// size holds bursts from a few senders, each of which sends ten or more datagrams at once.
const ROOM_FOR_LARGE: usize = 2 << 20;
/// Requested size of socket buffers. A buffer of this size holds what all peers send in a few round
/// trips. With the Linux default of 208 KiB, even a single burst loses packets.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Maximum bytes sent with one system call. With segmentation offload the kernel first treats a
/// batch as one datagram, so the batch must fit into an IP packet.
const SEND_MAX: usize = MTU_MAX as usize;

/// After a read of at least this many bytes the socket is read again at once. More packets are
/// likely, and an extra read costs less than an extra wake-up.
const BURST_BYTES: usize = 32 << 10;

/// Waits until the socket is writable. Each connection has its own waiter, because
/// [`UdpSocket::poll_send_ready`] would wake only one of the waiting tasks.
struct Writable {
    socket: Arc<QuicSocket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = Arc::clone(&self.socket);
        let wait = self.wait.get_or_insert_with(|| Box::pin(async move { socket.io.writable().await }));
        let writable = ready!(wait.as_mut().poll(cx));
        self.wait = None;
        Poll::Ready(writable)
    }
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writable").field("socket", &self.socket).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    const ROOM: usize = 8;

    fn poll_once(socket: &dyn AsyncUdpSocket, cx: &mut Context<'_>) -> Poll<usize> {
        let mut bytes = [[0; 64]; ROOM];
        let mut buffers = bytes.each_mut().map(|bytes| IoSliceMut::new(bytes));
        let mut metas = [RecvMeta::default(); ROOM];
        socket.poll_recv(cx, &mut buffers, &mut metas).map(|read| {
            let count = read.expect("cannot read from loopback");
            // The kernel may coalesce datagrams that arrived together, so the datagrams in each
            // buffer are counted.
            metas[..count].iter().map(|meta| meta.len.div_ceil(meta.stride)).sum()
        })
    }

    #[test]
    fn bind_reports_the_granted_buffer_sizes() {
        let bound = bind("127.0.0.1:0".parse().unwrap(), 64 << 10).unwrap();
        assert!(bound.buffers.receive >= 64 << 10 && !bound.buffers.capped());
        assert_ne!(bound.socket.local_addr().unwrap().port(), 0);
        let greedy = bind("127.0.0.1:0".parse().unwrap(), 1 << 30).unwrap();
        assert!(greedy.buffers.capped());
    }

    #[test]
    fn without_ipv6_the_ipv4_wildcard_is_used() {
        let any: SocketAddr = "[::]:5470".parse().unwrap();
        let open = |refused: ErrorKind| {
            move |address: SocketAddr| if address.is_ipv6() { Err(refused.into()) } else { Ok(address.to_string()) }
        };
        assert_eq!(open_or_ipv4(any, open(ErrorKind::Unsupported)).unwrap(), "0.0.0.0:5470");
        assert_eq!(open_or_ipv4(any, open(ErrorKind::AddrNotAvailable)).unwrap(), "0.0.0.0:5470");
        assert!(open_or_ipv4(any, open(ErrorKind::AddrInUse)).is_err());
        assert!(open_or_ipv4("[::1]:5470".parse().unwrap(), open(ErrorKind::Unsupported)).is_err());
    }

    #[test]
    fn a_socket_at_the_wildcard_address_receives_ipv4() {
        let bound = bind("[::]:0".parse().unwrap(), 64 << 10).unwrap();
        let port = bound.socket.local_addr().unwrap().port();
        bound.socket.set_nonblocking(false).unwrap();
        bound.socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let sender = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        sender.send_to(b"over IPv4", (Ipv4Addr::LOCALHOST, port)).unwrap();
        assert_eq!(bound.socket.recv(&mut [0; 64]).unwrap(), 9);
    }

    #[test]
    fn a_listener_at_the_wildcard_address_accepts_ipv4_and_frees_its_port() {
        let listener = listen("[::]:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        if address.is_ipv6() {
            assert!(!SockRef::from(&listener).only_v6().unwrap(), "whatever the system's default is");
        }
        let client = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).unwrap();
        assert_eq!(listen(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        listener.set_nonblocking(false).unwrap();
        let accepted = listener.accept().unwrap();
        drop(listener);
        listen(address).expect("an open connection holds the port");
        drop((client, accepted));
    }

    /// A packet must wake the reader even if it arrives after the reader's last read and before the
    /// reader waits for readiness. The test's sender never retransmits, so a missed wake-up makes
    /// the test time out.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_packet_after_a_short_read_wakes_the_reader() {
        let receiver = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let sender = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = receiver.local_addr().unwrap();
        let socket = QuicSocket::wrap(receiver, watch::Sender::new(())).unwrap();
        let (sent, read) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let rounds = if graven_test_support::is_long() { 500_000 } else { 20_000 };
        let sending = {
            let (sent, read) = (sent.clone(), read.clone());
            std::thread::spawn(move || {
                for round in 0..rounds {
                    // Each burst has 1 to `ROOM + 3` packets: usually fewer than one read can
                    // return, sometimes more. The socket buffer never overflows.
                    for _ in 0..=round % (ROOM + 3) {
                        sent.fetch_add(1, Ordering::SeqCst);
                        sender.send_to(&[7; 32], address).unwrap();
                    }
                    while sent.load(Ordering::SeqCst) > read.load(Ordering::SeqCst) + ROOM {
                        std::thread::yield_now();
                    }
                }
            })
        };
        let total: usize = (0..rounds).map(|round| round % (ROOM + 3) + 1).sum();
        while read.load(Ordering::SeqCst) < total {
            let next = poll_fn(|cx| poll_once(&*socket, cx));
            let count = tokio::time::timeout(Duration::from_secs(20), next).await;
            read.fetch_add(count.expect("no reader was woken although the socket has a packet"), Ordering::SeqCst);
        }
        sending.join().unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_short_read_saves_the_read_of_an_empty_socket() {
        let receiver = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let sender = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        sender.connect(receiver.local_addr().unwrap()).unwrap();
        let direct = receiver.try_clone().unwrap();
        let socket = QuicSocket::wrap(receiver, watch::Sender::new(())).unwrap();
        sender.send(&[7; 32]).unwrap();
        assert_eq!(poll_fn(|cx| poll_once(&*socket, cx)).await, 1);
        sender.send(&[7; 32]).unwrap();
        // The previous read did not fill its buffers, which cleared tokio's readiness flag. So this
        // poll returns `Pending` without a system call, although a packet is waiting.
        assert!(poll_fn(|cx| Poll::Ready(poll_once(&*socket, cx))).await.is_pending());
        assert_eq!(direct.peek(&mut [0; 64]).unwrap(), 32);
        assert_eq!(poll_fn(|cx| poll_once(&*socket, cx)).await, 1);
    }

    /// The kernel coalesces datagrams into reads of up to 64 KiB. A smaller read buffer would
    /// truncate such reads. A much larger buffer wastes memory, because quinn allocates 32 buffers.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_read_has_room_for_coalesced_datagrams() {
        for wanted in [64 << 10, SOCKET_BUFFER_BYTES] {
            let bound = bind((Ipv4Addr::LOCALHOST, 0).into(), wanted).unwrap();
            let taken = crate::transport::endpoint(bound.buffers, None).get_max_udp_payload_size() as usize;
            let room = QuicSocket::wrap(bound.socket, watch::Sender::new(())).unwrap().max_receive_segments() * taken;
            assert!((usize::from(UDP_PAYLOAD_MAX)..100_000).contains(&room), "{room} for {taken}");
        }
    }

    /// quinn sends up to ten datagrams in one batch. With large loopback datagrams the batch
    /// exceeds what one system call takes, so the whole batch would be dropped unless it is split.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_batch_beyond_one_system_call_is_split() {
        let receiver = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let socket =
            QuicSocket::wrap(std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), watch::Sender::new(()))
                .unwrap();
        let destination = receiver.local_addr().unwrap();
        let mut writable = socket.clone().create_io_poller();
        poll_fn(|cx| writable.as_mut().poll_writable(cx)).await.unwrap();
        for (datagram, count) in [(1200, 10), (6500, 10), (20_000, 4), (usize::from(MTU_MAX), 2)] {
            // The last datagram of a batch may be shorter.
            let contents: Vec<u8> = (0..datagram * count - 100).map(|at| (at / datagram) as u8).collect();
            let batch =
                Transmit { destination, ecn: None, contents: &contents, segment_size: Some(datagram), src_ip: None };
            socket.try_send(&batch).unwrap();
            // Every kernel with segmentation takes the first batch. After a refusal, quinn stops
            // sending batches.
            if datagram == 1200 && socket.max_transmit_segments() == 1 {
                return graven_test_support::skipped("this kernel has no UDP segmentation");
            }

            for sent in contents.chunks(datagram) {
                let mut buffer = vec![0; usize::from(MTU_MAX) + 1];
                let len = receiver.recv(&mut buffer).expect("the datagram did not arrive");
                assert!(buffer[..len] == *sent, "{count} of {datagram} bytes");
            }
        }
    }
}
