//! Bulk flows that share a bottleneck, in simulated time.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::{EcnCodepoint, TransportConfig};

use crate::bottleneck::{Bottleneck, Fate, Path};
use crate::host::{Datagram, Host};

pub(crate) struct Network {
    pub(crate) bottleneck: Bottleneck,
    began: Instant,
    now: Instant,
    /// The sender and the receiver of each flow, in turns.
    pub(crate) hosts: Vec<Host>,
    /// By time of arrival, and then in the order of sending.
    in_transit: BTreeMap<(Instant, u64), Datagram>,
    datagrams: u64,
    forwarded: u64,
    dropped: u64,
}

#[derive(Debug)]
pub(crate) struct Figures {
    /// The share of the link that each flow's application has received. Headers leave 0.95.
    pub(crate) shares: Vec<f64>,
    /// The senders' packets that the full queue has dropped.
    pub(crate) dropped_percent: f64,
}

impl Network {
    pub(crate) fn new(path: Path, seed: u64) -> Network {
        println!("seed {seed}");
        let now = Instant::now();
        Network {
            bottleneck: Bottleneck::new(path, seed, now),
            began: now,
            now,
            hosts: Vec::new(),
            in_transit: BTreeMap::new(),
            datagrams: 0,
            forwarded: 0,
            dropped: 0,
        }
    }

    pub(crate) fn add_flow(&mut self, transport: &Arc<TransportConfig>) {
        let first = self.hosts.len();
        self.hosts.extend(Host::pair(transport, [address(first), address(first + 1)], self.now));
        self.poll(first + 1);
    }

    /// Gives the first flow's receiver another IP address. Datagrams to its old one are lost.
    pub(crate) fn move_receiver(&mut self) {
        self.hosts[1].address = address(200);
    }

    /// Runs for this time, and returns its figures.
    pub(crate) fn run(&mut self, seconds: f64) -> Figures {
        let end = self.now + Duration::from_secs_f64(seconds);
        self.forwarded = 0;
        self.dropped = 0;
        for host in &mut self.hosts {
            host.read_bytes = 0;
        }

        while self.now < end {
            self.step();
        }

        let link_bytes = seconds * self.bottleneck.path.megabits * 1e6 / 8.0;
        let shares = self.hosts.chunks(2).map(|flow| flow[1].read_bytes as f64 / link_bytes).collect();
        let figures = Figures { shares, dropped_percent: 100.0 * self.dropped as f64 / self.forwarded.max(1) as f64 };
        println!("{:?}, {seconds} s: {figures:.2?}", self.bottleneck.path);
        figures
    }

    /// Advances to the next timer or arrival.
    fn step(&mut self) {
        let timer = self.hosts.iter_mut().filter_map(Host::deadline).min().expect("a connection has its idle timer");
        // tokio's timers fire at whole milliseconds.
        let deadline = self.began + Duration::from_millis((timer.max(self.now) - self.began).as_millis() as u64 + 1);

        let Some(first) = self.in_transit.first_entry().filter(|first| first.key().0 < deadline) else {
            self.now = deadline;
            self.poll_due();
            return;
        };

        self.now = first.key().0;
        let datagram = first.remove();
        if let Some(index) = self.hosts.iter().position(|host| host.address == datagram.to) {
            self.hosts[index].receive(self.now, datagram);
            self.poll(index);
        }
    }

    fn poll_due(&mut self) {
        for index in 0..self.hosts.len() {
            if self.hosts[index].deadline().is_some_and(|deadline| deadline <= self.now) {
                self.poll(index);
            }
        }
    }

    fn poll(&mut self, index: usize) {
        for mut datagram in self.hosts[index].poll(self.now) {
            let fate = if index.is_multiple_of(2) {
                self.forwarded += 1;
                self.bottleneck.forward(self.now, datagram.payload.len())
            } else {
                self.bottleneck.back(self.now, datagram.payload.len())
            };

            let arrival = match fate {
                Fate::Arrives(arrival) => arrival,
                Fate::Marked(arrival) => {
                    datagram.ecn = datagram.ecn.and(Some(EcnCodepoint::Ce));
                    arrival
                }
                Fate::Dropped => {
                    self.dropped += 1;
                    continue;
                }
                Fate::Lost => continue,
            };
            self.datagrams += 1;
            self.in_transit.insert((arrival, self.datagrams), datagram);
        }
    }
}

fn address(number: usize) -> SocketAddr {
    (Ipv4Addr::new(192, 0, 2, number as u8 + 1), 5470).into()
}
