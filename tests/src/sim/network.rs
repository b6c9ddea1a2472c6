//! The network between nodes: latency, loss by chance and by size, duplicates, reordering, and cuts
//! in one direction or both.

use graven_frame::Frame;
use graven_raft::{AppendHead, Message};

use crate::distant::links::Links;
use crate::lab::traffic::Traffic;
use crate::profile::Profile;
use crate::rng::Rng;

/// The largest cluster, with nodes that are added later, plus one because ids start at 1.
const PLACES: usize = 12;
/// The most bytes of entries that pass a link which loses large packets.
pub(crate) const SMALL_PACKET_BYTES: u64 = 1_000;

/// The network between all nodes.
#[derive(Debug)]
pub struct Network {
    rng: Rng,
    /// Whether messages are dropped: `cut[from][to]`.
    cut: [[bool; PLACES]; PLACES],
    /// Whether appends above [`SMALL_PACKET_BYTES`] are dropped: `narrow[from][to]`.
    narrow: [[bool; PLACES]; PLACES],
    /// Number of messages that still pass before the link is cut: `last_words[from][to]`.
    last_words: [[Option<u64>; PLACES]; PLACES],
    /// Arrival time of the last message on each link. The next one arrives later, unless it is
    /// reordered.
    arrives: [[u64; PLACES]; PLACES],
    latency_us: u64,
    loss: u64,
    doubling: u64,
    reordering: u64,
    /// Number of messages lost by chance or by cuts.
    pub lost: u64,
    /// The network of the Raft labs, which replaces the simulation above.
    pub(crate) traffic: Option<Traffic>,
    /// Long, slow and lossy links, which replace the latency and loss above. Cuts still apply.
    pub(crate) links: Option<Links>,
    /// Number of duplicated messages.
    pub doubled: u64,
    /// Number of reordered messages.
    pub reordered: u64,
}

/// The simulated times at which the copies of one message arrive.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Arrivals {
    /// The message, unless it is lost.
    pub first: Option<u64>,
    /// A second copy.
    pub second: Option<u64>,
}

impl Network {
    /// A network with the faults of `profile`.
    #[must_use]
    pub fn new(mut rng: Rng, profile: &Profile) -> Network {
        Network {
            links: profile.is_distant().then(|| Links::draw(rng.fork(), PLACES as u64)),
            rng,
            cut: [[false; PLACES]; PLACES],
            narrow: [[false; PLACES]; PLACES],
            last_words: [[None; PLACES]; PLACES],
            arrives: [[0; PLACES]; PLACES],
            latency_us: profile.latency_us,
            loss: profile.loss,
            doubling: profile.doubling,
            reordering: profile.reordering,
            lost: 0,
            doubled: 0,
            reordered: 0,
            traffic: None,
        }
    }

    /// Arrival times of `message`, sent now.
    pub fn send_message(&mut self, now_us: u64, from: u64, to: u64, message: &Message) -> Arrivals {
        if !self.is_cut(from, to)
            && let Some(links) = &mut self.links
        {
            return Arrivals { first: Some(links.send_message(now_us, from, to)), second: None };
        }

        match &mut self.traffic {
            Some(traffic) => Arrivals { first: traffic.message(now_us, from, to, message), second: None },
            None => self.send(now_us, from, to),
        }
    }

    /// Arrival times of an append, sent now.
    pub fn send_append(&mut self, now_us: u64, from: u64, to: u64, head: &AppendHead, frames: &[Frame]) -> Arrivals {
        let bytes = frames.iter().map(|frame| frame.encoded_len() as u64).sum();
        if self.narrow[from as usize][to as usize] && bytes > SMALL_PACKET_BYTES {
            self.lost += 1;
            return Arrivals::default();
        }

        if !self.is_cut(from, to)
            && let Some(links) = &mut self.links
        {
            return Arrivals { first: Some(links.send_append(now_us, from, to, bytes)), second: None };
        }

        match &mut self.traffic {
            Some(traffic) => Arrivals { first: traffic.append(now_us, from, to, head, frames), second: None },
            None => self.send(now_us, from, to),
        }
    }

    /// Arrival times of a message that is sent now.
    pub fn send(&mut self, now_us: u64, from: u64, to: u64) -> Arrivals {
        let (source, target) = (from as usize, to as usize);
        if self.cut[source][target] || self.is_muted(source, target) || self.rng.chance(self.loss) {
            self.lost += 1;
            return Arrivals::default();
        }
        let mut at = now_us + self.rng.between(40, self.latency_us);
        if self.rng.chance(self.reordering) {
            at += self.rng.below(20_000);
            self.reordered += 1;
        } else {
            at = at.max(self.arrives[source][target]);
            self.arrives[source][target] = at;
        }
        let second = self.rng.chance(self.doubling);
        self.doubled += u64::from(second);
        let second = second.then(|| at + self.rng.below(50_000));
        Arrivals { first: Some(at), second }
    }

    /// Cuts the direction from `from` to `to`.
    pub fn cut(&mut self, from: u64, to: u64) {
        self.cut[from as usize][to as usize] = true;
    }

    /// Whether the direction from `from` to `to` is cut.
    #[must_use]
    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut[from as usize][to as usize]
    }

    /// Cuts `node` off from all others, both ways.
    pub fn isolate(&mut self, node: u64) {
        for other in 1..PLACES as u64 {
            if other != node {
                self.cut(node, other);
                self.cut(other, node);
            }
        }
    }

    /// Drops the large appends from `from` to `to`, until the network heals.
    pub(crate) fn lose_large_packets(&mut self, from: u64, to: u64) {
        self.narrow[from as usize][to as usize] = true;
    }

    pub(crate) fn loses_large_packets(&self, from: u64) -> bool {
        self.narrow[from as usize].contains(&true)
    }

    /// Whether no direction between two nodes is cut, or about to be.
    pub(crate) fn connects(&self, one: u64, other: u64) -> bool {
        let directions = [(one as usize, other as usize), (other as usize, one as usize)];
        directions.into_iter().all(|(from, to)| !self.cut[from][to] && self.last_words[from][to].is_none())
    }

    /// Heals the cuts between two nodes, in both directions.
    pub(crate) fn mend(&mut self, one: u64, other: u64) {
        for (from, to) in [(one as usize, other as usize), (other as usize, one as usize)] {
            self.cut[from][to] = false;
            self.last_words[from][to] = None;
        }
    }

    /// Heals all cuts.
    pub fn heal(&mut self) {
        self.narrow = [[false; PLACES]; PLACES];
        self.cut = [[false; PLACES]; PLACES];
        self.last_words = [[None; PLACES]; PLACES];
    }

    /// Heals all cuts and ends all faults.
    pub fn calm(&mut self) {
        self.heal();
        self.end_random_faults();
    }

    /// Ends random loss, duplicates, reordering and long latencies. Cuts stay.
    pub(crate) fn end_random_faults(&mut self) {
        (self.loss, self.doubling, self.reordering) = (0, 0, 0);
        self.latency_us = Profile::CALM.latency_us;
    }

    /// Creates a cut that leaves a quorum of `nodes` nodes with equal logs. The `leader` then
    /// receives no messages, or reaches only one node, which the others reach too. Returns the name
    /// of the shape.
    pub fn lasting_cut(&mut self, nodes: u64, leader: u64) -> &'static str {
        let hub = leader % nodes + 1;
        let others = |of: u64| (1..=nodes).filter(move |node| *node != of);
        match self.rng.below(4) {
            0 => {
                self.isolate(leader);
                "the leader is alone"
            }
            1 => {
                others(leader).for_each(|peer| self.cut(peer, leader));
                "the leader receives nothing"
            }
            2 => {
                for from in others(hub) {
                    others(hub).filter(|to| *to != from).for_each(|to| self.cut(from, to));
                }
                "all reach a hub only"
            }
            _ => {
                for peer in others(leader).filter(|peer| *peer != hub) {
                    self.cut(peer, leader);
                    self.cut(leader, peer);
                }
                "the leader reaches a bridge only"
            }
        }
    }

    /// Cuts the links from `node` to each of `nodes` nodes after a few more messages, or at once.
    pub fn mute_after_few(&mut self, node: u64, nodes: u64) {
        for peer in (1..=nodes).filter(|peer| *peer != node) {
            let few = if self.rng.chance(500) { 0 } else { self.rng.below(7) };
            self.last_words[node as usize][peer as usize] = Some(few);
        }
    }

    /// Whether the link is muted. Counts a message that passes.
    fn is_muted(&mut self, from: usize, to: usize) -> bool {
        match &mut self.last_words[from][to] {
            None => false,
            Some(0) => true,
            Some(few) => {
                *few -= 1;
                false
            }
        }
    }

    /// Partitions `nodes` nodes in one of several shapes. Returns the name of the shape.
    pub fn partition(&mut self, nodes: u64) -> &'static str {
        let one = self.rng.between(1, nodes + 1);
        let other = self.rng.between(1, nodes + 1);
        match self.rng.below(5) {
            0 => {
                self.isolate(one);
                "isolate"
            }
            1 => {
                let side = self.rng.draw();
                for from in 1..=nodes {
                    for to in 1..=nodes {
                        if (side >> from) & 1 != (side >> to) & 1 {
                            self.cut(from, to);
                        }
                    }
                }
                "halves"
            }
            // One node only receives, or only sends.
            2 => {
                let deaf = self.rng.chance(500);
                for peer in (1..=nodes).filter(|peer| *peer != one) {
                    let (from, to) = if deaf { (peer, one) } else { (one, peer) };
                    self.cut(from, to);
                }
                "one-way"
            }
            3 => {
                self.cut(one, other);
                self.cut(other, one);
                "pair"
            }
            // All nodes reach the hub only.
            _ => {
                for from in (1..=nodes).filter(|node| *node != one) {
                    for to in (1..=nodes).filter(|node| *node != one && *node != from) {
                        self.cut(from, to);
                    }
                }
                "hub"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_is_one_way_and_is_healed() {
        let mut network = Network::new(Rng::new(1), &Profile::CALM);
        network.cut(1, 2);
        assert_eq!(network.send(0, 1, 2), Arrivals::default());
        assert!(network.send(0, 2, 1).first.is_some());
        network.heal();
        assert!(network.send(0, 1, 2).first.is_some());
    }

    #[test]
    fn a_calm_network_keeps_order() {
        let mut network = Network::new(Rng::new(2), &Profile::CALM);
        let mut last = 0;
        for now in 0..1000 {
            let at = network.send(now, 1, 2).first.expect("no message loss");
            assert!(at >= last);
            last = at;
        }
    }
}
