//! A scripted prefix, which brings a cluster to the state at which a search begins.
//!
//! Here a message arrives at most once. The messages that are in flight at the end of the script
//! are the search's first network.

use graven_raft::NodeId;

use crate::input::{Input, Members, Packet};
use crate::node::Node;

#[derive(Clone)]
pub(crate) struct Script {
    pub(crate) nodes: Vec<Node>,
    pub(crate) in_flight: Vec<Packet>,
}

impl Script {
    /// The nodes 1 to `size` with empty disks. An append carries up to `batch` entries.
    pub(crate) fn new(size: u64, members: Members, batch: u32) -> Script {
        let nodes = (1..=size).map(|id| Node::new(NodeId(id), members, batch)).collect();
        Script { nodes, in_flight: Vec::new() }
    }

    pub(crate) fn input(&mut self, node: u64, input: &Input) {
        let outcome = self.nodes[node as usize - 1].apply(input, &mut self.in_flight);
        assert_eq!(outcome, Ok(()), "in the script, when n{node} {input}");
    }

    pub(crate) fn sync(&mut self, node: u64) {
        while self.node(node).is_writing() {
            self.input(node, &Input::Sync);
        }
    }

    /// Delivers the messages from one node to another, and syncs the receiver.
    pub(crate) fn deliver(&mut self, from: u64, to: u64) {
        let is_due = |packet: &mut Packet| packet.from.0 == from && packet.to.0 == to;
        for packet in self.in_flight.extract_if(.., is_due).collect::<Vec<_>>() {
            self.input(to, &Input::Receive(packet));
        }
        self.sync(to);
    }

    /// Delivers the messages from `node` to each of `peers`, and then their answers.
    pub(crate) fn ask(&mut self, node: u64, peers: &[u64]) {
        for &peer in peers {
            self.deliver(node, peer);
            self.deliver(peer, node);
        }
    }

    /// Elects `node` by the votes of `voters`. Its first appends and heartbeats stay in flight.
    pub(crate) fn elect(&mut self, node: u64, voters: &[u64]) {
        for &voter in voters {
            self.input(voter, &Input::Pause);
        }

        // The first attempt may only teach the node the current term.
        for _ in 0..2 {
            self.input(node, &Input::Timeout);
            self.ask(node, voters);
            self.ask(node, voters);
            if self.node(node).is_leader() {
                return;
            }
        }
        panic!("in the script, n{node} is not elected");
    }

    /// Syncs `leader`, and exchanges messages with `followers` until none is left.
    pub(crate) fn replicate(&mut self, leader: u64, followers: &[u64]) {
        let is_due = |packet: &Packet| packet.from.0 == leader && followers.contains(&packet.to.0);

        self.sync(leader);
        while self.in_flight.iter().any(is_due) {
            self.ask(leader, followers);
        }
    }

    pub(crate) fn lose_messages(&mut self) {
        self.in_flight.clear();
    }

    pub(crate) fn node(&self, node: u64) -> &Node {
        &self.nodes[node as usize - 1]
    }
}
