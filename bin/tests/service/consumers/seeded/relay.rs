//! A relay for the datagrams between nodes, which cuts off or delays one node without root.
//!
//! The relay has a socket at each node's advertised address. It forwards a datagram from the
//! sender's advertised address, so the nodes do not notice it. Clients reach the nodes directly.

use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::findings::locked;

/// How often a silent socket's thread looks for delayed datagrams, and for its end.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// The number of delayed datagrams beyond which new ones are lost.
const DELAYED_MAX: usize = 10_000;

pub(super) struct Relay {
    state: Arc<Mutex<Network>>,
    threads: Vec<JoinHandle<()>>,
}

/// The state of the network. Nodes are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Network {
    Healthy,
    CutOff(u16),
    /// Datagrams to this node arrive late.
    Delayed(u16, Duration),
    Stopped,
}

/// The two addresses of a node's port for peers.
pub(super) struct Addresses {
    pub(super) advertised: SocketAddr,
    pub(super) listen: SocketAddr,
}

struct Port {
    node: u16,
    socket: UdpSocket,
    listen: SocketAddr,
}

struct Datagram<'a> {
    due: Instant,
    sender: &'a Port,
    bytes: Vec<u8>,
}

impl Relay {
    pub(super) fn start(nodes: Vec<Addresses>) -> Relay {
        let bind = |(node, Addresses { advertised, listen })| {
            let socket = UdpSocket::bind(advertised).expect("a reserved port");
            socket.set_read_timeout(Some(POLL_EVERY)).expect("a timeout");
            Port { node, socket, listen }
        };
        let ports: Arc<[Port]> = (1..).zip(nodes).map(bind).collect();

        let state = Arc::new(Mutex::new(Network::Healthy));
        let spawn = |index: usize| {
            let ports = ports.clone();
            let state = state.clone();
            thread::spawn(move || forward_to(&ports[index], &ports, &state))
        };
        let threads = (0..ports.len()).map(spawn).collect();
        Relay { state, threads }
    }

    pub(super) fn set(&self, network: Network) {
        *locked(&self.state) = network;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.set(Network::Stopped);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn forward_to(receiver: &Port, ports: &[Port], state: &Mutex<Network>) {
    let mut buffer = vec![0; 1 << 16];
    let mut queue = VecDeque::new();
    loop {
        let received = receiver.socket.recv_from(&mut buffer);
        let network = *locked(state);
        let delay = match network {
            Network::Stopped => return,
            Network::Delayed(node, delay) if node == receiver.node => delay,
            Network::Healthy | Network::CutOff(_) | Network::Delayed(..) => Duration::ZERO,
        };

        if let Ok((len, from)) = received
            && let Some(sender) = ports.iter().find(|port| port.listen == from)
            && network != Network::CutOff(sender.node)
            && network != Network::CutOff(receiver.node)
            && queue.len() < DELAYED_MAX
        {
            queue.push_back(Datagram { due: Instant::now() + delay, sender, bytes: buffer[..len].to_vec() });
        }

        while let Some(datagram) = queue.front().filter(|datagram| datagram.due <= Instant::now()) {
            let _lost = datagram.sender.socket.send_to(&datagram.bytes, receiver.listen);
            queue.pop_front();
        }
    }
}
