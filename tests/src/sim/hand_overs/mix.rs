//! Lasting conditions of nodes and links, each of which can make a leader give way.

use graven_replica::Placement;

use crate::rng::Rng;

/// The conditions of a whole cluster.
#[derive(Debug, Clone)]
pub(super) struct Mix {
    /// Node 1 is at position 0.
    pub(super) nodes: Vec<Conditions>,
    pub(super) down: Option<u64>,
    /// The node that needs a checkpoint to catch up.
    pub(super) lagging: Option<u64>,
    pub(super) is_distant: bool,
    /// Pairs of nodes that do not reach each other.
    pub(super) cuts: Vec<(u64, u64)>,
    pub(super) loses_large_packets: Option<u64>,
    pub(super) turns_per_append: u64,
}

/// The conditions of one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Conditions {
    pub(super) sync_us: u64,
    pub(super) space: Space,
    pub(super) is_damaged: bool,
    /// Applies only if a node is [lagging](Mix::lagging).
    pub(super) loses_checkpoints: bool,
    pub(super) zone: Option<u64>,
    pub(super) leader_zones: Vec<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Space {
    #[default]
    Roomy,
    /// Tight after some dozen appends.
    Scarce,
    Tight,
    Full,
}

impl Mix {
    /// A cluster in which nothing is wrong.
    pub(super) fn healthy(nodes: u64) -> Mix {
        Mix {
            nodes: vec![Conditions::default(); nodes as usize],
            down: None,
            lagging: None,
            is_distant: false,
            cuts: Vec::new(),
            loses_large_packets: None,
            turns_per_append: 1,
        }
    }

    /// Draws each kind of condition independently of the others.
    pub(super) fn draw(rng: &mut Rng, nodes: u64) -> Mix {
        let mut mix = Mix::healthy(nodes);
        let slow_us = *rng.pick(&[100_000, 400_000, 900_000, 2_000_000]);
        for node in draw_nodes(rng, nodes, 650) {
            mix.node_mut(node).sync_us = rng.between(slow_us / 4 * 3, slow_us);
        }
        for node in draw_nodes(rng, nodes, 650) {
            mix.node_mut(node).space = *rng.pick(&[Space::Scarce, Space::Tight, Space::Full]);
        }
        for node in draw_nodes(rng, nodes, 250) {
            mix.node_mut(node).is_damaged = true;
        }
        for node in draw_nodes(rng, nodes, 1000) {
            mix.node_mut(node).loses_checkpoints = true;
        }

        mix.down = rng.chance(250).then(|| rng.between(1, nodes + 1));
        mix.lagging = (mix.down.is_none() && rng.chance(150)).then(|| rng.between(2, nodes + 1));
        mix.is_distant = rng.chance(300);
        mix.turns_per_append = *rng.pick(&[1, 5, 12]);

        // Each cut has an end in the same minority, so the other nodes all reach each other.
        if rng.chance(250) {
            for one in 1..=nodes / 2 {
                mix.cuts.extend((one + 1..=nodes).filter(|_| rng.chance(400)).map(|other| (one, other)));
            }
        }

        mix.loses_large_packets = rng.chance(300).then(|| rng.between(1, nodes + 1));

        if rng.chance(600) {
            mix.draw_zones(rng);
        }
        mix
    }

    /// Spreads the nodes over three zones. Some nodes disagree about the preferred ones.
    fn draw_zones(&mut self, rng: &mut Rng) {
        let draw_preferred = |rng: &mut Rng| Vec::from_iter((0..rng.between(1, 3)).map(|_| rng.below(3)));
        let common = draw_preferred(rng);
        for node in &mut self.nodes {
            node.zone = rng.chance(900).then(|| rng.below(3));
            node.leader_zones = if rng.chance(850) { common.clone() } else { draw_preferred(rng) };
        }
    }

    pub(super) fn node(&self, node: u64) -> &Conditions {
        &self.nodes[node as usize - 1]
    }

    pub(super) fn node_mut(&mut self, node: u64) -> &mut Conditions {
        &mut self.nodes[node as usize - 1]
    }

    /// Whether a leader cannot know if another node would do better, or would keep the leadership.
    /// A node that is down looks like one that is cut off, which matters if others lack room.
    pub(super) fn has_hidden_fault(&self) -> bool {
        let lacks_room = self.nodes.iter().any(|node| node.space != Space::Roomy);
        let has_bad_links = !self.cuts.is_empty() || self.loses_large_packets.is_some();
        has_bad_links || self.lagging.is_some() || (self.down.is_some() && lacks_room)
    }

    pub(super) fn has_majority_with_room(&self) -> bool {
        2 * (1..=self.nodes.len() as u64).filter(|node| self.has_room(*node)).count() > self.nodes.len()
    }

    fn has_room(&self, node: u64) -> bool {
        self.node(node).space == Space::Roomy && self.down != Some(node)
    }
}

impl Conditions {
    pub(super) fn placement(&self) -> Placement {
        Placement {
            zone: self.zone.map(|zone| zone.to_string()),
            leader_zones: self.leader_zones.iter().map(u64::to_string).collect(),
            write_us: self.sync_us,
        }
    }
}

/// Draws the nodes that have a condition, which occurs in `share` of a thousand runs. Mostly they
/// are the largest minority, so that the choice of a successor matters.
fn draw_nodes(rng: &mut Rng, nodes: u64, share: u64) -> Vec<u64> {
    if !rng.chance(share) {
        return Vec::new();
    }

    let count = if rng.chance(650) { nodes / 2 } else { rng.between(1, nodes + 1) };
    let mut drawn = Vec::from_iter(1..=nodes);
    while drawn.len() as u64 > count {
        drawn.remove(rng.below(drawn.len() as u64) as usize);
    }
    drawn
}

impl Space {
    pub(super) fn free_bytes(self) -> u64 {
        match self {
            Space::Roomy => 1 << 30,
            Space::Scarce => 128 << 10,
            // Less than a node sets aside for its own work.
            Space::Tight => 16 << 10,
            Space::Full => 0,
        }
    }
}
