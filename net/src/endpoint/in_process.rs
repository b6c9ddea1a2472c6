//! A QUIC endpoint that connects to itself through memory, for a client in a node's own process.
//!
//! The client works like any other, but no packet leaves the process, so nobody else can connect.
//! Both sides present the node's certificate. The client dials each member of the cluster at a
//! made-up address. That address tells the listener which member the client wants to reach.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use crate::lock::lock;

/// Maximum number of queued datagrams. Further ones are dropped, as by a socket with a full buffer.
#[cfg(feature = "peer")]
const DATAGRAMS_MAX: usize = 4096;

/// The endpoint of one client. Clones share it.
#[derive(Clone)]
pub struct InProcess {
    pub(crate) endpoint: quinn::Endpoint,
    /// The node that serves the client.
    pub(crate) node: Arc<str>,
    /// The members that the client has dialled. Each member's made-up port is its index plus one.
    members: Arc<Mutex<Vec<String>>>,
    /// Tells whether the node has learned of its removal from the cluster.
    pub(crate) is_removed: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl InProcess {
    #[cfg(feature = "peer")]
    pub(crate) fn new(node: &str, config: quinn::ServerConfig) -> io::Result<InProcess> {
        let (sender, receiver) = mpsc::channel(DATAGRAMS_MAX);
        let socket = Arc::new(EchoSocket { sender, receiver: Mutex::new(receiver) });
        let runtime = Arc::new(quinn::TokioRuntime);
        let endpoint =
            quinn::Endpoint::new_with_abstract_socket(quinn::EndpointConfig::default(), Some(config), socket, runtime)?;
        Ok(InProcess { endpoint, node: node.into(), members: Arc::default(), is_removed: Arc::new(|| false) })
    }

    /// Lets the client find out that its node was removed from the cluster. The leader's answer
    /// cannot reach such a node.
    #[must_use]
    pub fn with_removal(self, is_removed: impl Fn() -> bool + Send + Sync + 'static) -> InProcess {
        InProcess { is_removed: Arc::new(is_removed), ..self }
    }

    /// The made-up address at which the client dials `member`; `None` if all 65,535 ports are
    /// assigned to other members.
    pub(crate) fn address_of(&self, member: &str) -> Option<SocketAddr> {
        let mut members = lock(&self.members);
        let position = members.iter().position(|known| known == member).unwrap_or(members.len());
        let port = u16::try_from(position + 1).ok()?;
        if position == members.len() {
            members.push(member.to_owned());
        }
        Some((Ipv4Addr::LOCALHOST, port).into())
    }

    #[cfg(feature = "peer")]
    pub(crate) fn member_at(&self, address: SocketAddr) -> Option<String> {
        lock(&self.members).get(usize::from(address.port()).checked_sub(1)?).cloned()
    }
}

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcess").field("node", &self.node).finish_non_exhaustive()
    }
}

type Datagram = (SocketAddr, Vec<u8>);

/// An in-memory socket that receives each datagram that it sends. The datagram appears to come from
/// the address that it was sent to.
#[derive(Debug)]
#[cfg_attr(not(feature = "peer"), allow(dead_code, reason = "only a node makes such an endpoint"))]
struct EchoSocket {
    sender: mpsc::Sender<Datagram>,
    receiver: Mutex<mpsc::Receiver<Datagram>>,
}

impl AsyncUdpSocket for EchoSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let _ = self.sender.try_send((transmit.destination, transmit.contents.to_vec()));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (addr, bytes) = ready!(lock(&self.receiver).poll_recv(cx)).ok_or(io::ErrorKind::BrokenPipe)?;
        let len = bytes.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&bytes[..len]);
        metas[0] = RecvMeta { addr, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::LOCALHOST, 0).into())
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
