//! Links with a round trip, a bandwidth and packet loss, as the nodes see them through QUIC.
//!
//! Each direction has two ordered lanes, for control messages and for appends. A lost packet is
//! retransmitted, so it delays its message and all later messages of that lane.

use std::collections::BTreeMap;

use crate::rng::Rng;

/// The links between all nodes. Nodes of one site are connected by a LAN.
#[derive(Debug)]
pub(crate) struct Links {
    rng: Rng,
    directions: BTreeMap<(u64, u64), Direction>,
}

/// The properties of a link, which are the same in both directions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    pub(crate) round_trip_us: u64,
    megabits: u64,
    /// Share of lost packets, in thousandths.
    loss: u64,
}

#[derive(Debug)]
struct Direction {
    link: Link,
    /// When the last queued append has left the sender.
    busy_until_us: u64,
    last_control_arrival_us: u64,
    last_append_arrival_us: u64,
}

impl Links {
    /// Spreads `nodes` nodes over two to five sites, and draws a link for each pair of sites.
    pub(crate) fn draw(mut rng: Rng, nodes: u64) -> Links {
        let site_count = rng.between(2, 6);
        let sites: Vec<u64> = (0..nodes).map(|_| rng.below(site_count)).collect();

        let mut between_sites = BTreeMap::new();
        let mut directions = BTreeMap::new();
        for (from, here) in (1..).zip(&sites) {
            for (to, there) in (1..).zip(&sites) {
                let pair = between_sites.entry((here.min(there), here.max(there)));
                let link = *pair.or_insert_with(|| if here == there { LAN } else { Link::draw(&mut rng) });
                directions.insert((from, to), Direction::idle(link));
            }
        }

        Links { rng, directions }
    }

    /// Equal links without loss between `nodes` nodes.
    #[cfg(test)]
    pub(crate) fn equal(rng: Rng, nodes: u64, round_trip_us: u64, megabits: u64) -> Links {
        let link = Link { round_trip_us, megabits, loss: 0 };
        let pairs = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to)));
        Links { rng, directions: pairs.map(|pair| (pair, Direction::idle(link))).collect() }
    }

    pub(crate) fn between(&self, from: u64, to: u64) -> Link {
        self.directions[&(from, to)].link
    }

    /// Whether bytes of an append are leaving `from` for `to`.
    pub(crate) fn is_sending(&self, now_us: u64, from: u64, to: u64) -> bool {
        self.directions[&(from, to)].busy_until_us > now_us
    }

    /// The arrival time of a control message that is sent now.
    pub(crate) fn send_message(&mut self, now_us: u64, from: u64, to: u64) -> u64 {
        let direction = self.directions.get_mut(&(from, to)).expect("all nodes are linked");

        let arrival_us = now_us + direction.link.delay_us(1, &mut self.rng);
        direction.last_control_arrival_us = direction.last_control_arrival_us.max(arrival_us);
        direction.last_control_arrival_us
    }

    /// The arrival time of an append of `bytes` that is sent now.
    pub(crate) fn send_append(&mut self, now_us: u64, from: u64, to: u64, bytes: u64) -> u64 {
        let direction = self.directions.get_mut(&(from, to)).expect("all nodes are linked");
        direction.busy_until_us = direction.busy_until_us.max(now_us) + direction.link.transmission_us(bytes);

        let arrival_us = direction.busy_until_us + direction.link.delay_us(1 + bytes / PACKET_BYTES, &mut self.rng);
        direction.last_append_arrival_us = direction.last_append_arrival_us.max(arrival_us);
        direction.last_append_arrival_us
    }
}

impl Direction {
    fn idle(link: Link) -> Direction {
        Direction { link, busy_until_us: 0, last_control_arrival_us: 0, last_append_arrival_us: 0 }
    }
}

impl Link {
    fn draw(rng: &mut Rng) -> Link {
        Link {
            round_trip_us: 1000 * *rng.pick(&[1, 20, 80, 170, 300, 600]),
            megabits: *rng.pick(&[5, 100, 100, 1000]),
            loss: *rng.pick(&[0, 0, 1, 10]),
        }
    }

    pub(crate) fn transmission_us(self, bytes: u64) -> u64 {
        8 * bytes / self.megabits
    }

    /// The window that a real node derives for this link: twice the bandwidth-delay product.
    pub(crate) fn window_bytes(self) -> u64 {
        (2 * self.round_trip_us * self.megabits / 8).min(WINDOW_BYTES_MAX)
    }

    /// The longest time from a request to its reply, if both are retransmitted.
    pub(crate) fn exchange_max_us(self) -> u64 {
        self.round_trip_us + if self.loss > 0 { 2 * self.retransmission_us() } else { 0 }
    }

    fn delay_us(self, packets: u64, rng: &mut Rng) -> u64 {
        let is_lost = rng.chance(self.loss * packets);
        self.round_trip_us / 2 + if is_lost { self.retransmission_us() } else { 0 }
    }

    fn retransmission_us(self) -> u64 {
        self.round_trip_us + ACK_DELAY_US
    }
}

/// The transport's limit on the bytes in flight to a follower.
pub(crate) const WINDOW_BYTES_MAX: u64 = 4 << 20;

const LAN: Link = Link { round_trip_us: 200, megabits: 10_000, loss: 0 };
const PACKET_BYTES: u64 = 1400;
/// QUIC's longest delay of an acknowledgement, for which a sender waits before it retransmits.
const ACK_DELAY_US: u64 = 25_000;
