//! A cache of each node's reaction to each input.
//!
//! A few states of single nodes combine to very many states of the cluster. So nodes and inputs get
//! numbers, the core runs once for each pair of them, and the search handles only the numbers.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use graven_raft::invariants;

use crate::bounds::Bounds;
use crate::input::{Input, Packet};
use crate::node::Node;
use crate::safety::{Violation, catch_panic};

pub(crate) struct Transitions {
    bounds: Bounds,
    /// The first node that was seen with each fingerprint.
    nodes: Vec<Node>,
    node_keys: FastMap<u64, NodeKey>,
    inputs: Vec<Input>,
    input_ids: HashMap<Input, InputId>,
    outcomes: Vec<Result<Effect, Box<Violation>>>,
    outcome_at: FastMap<(NodeKey, InputId), u32>,
}

/// The number of a state of one node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct NodeKey(pub(crate) u32);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct InputId(pub(crate) u32);

pub(crate) struct Effect {
    pub(crate) next: NodeKey,
    /// The deliveries of the messages that the node has sent, as far as the bounds allow them.
    pub(crate) sent: Vec<InputId>,
}

impl Transitions {
    pub(crate) fn new(bounds: Bounds) -> Transitions {
        Transitions {
            bounds,
            nodes: Vec::new(),
            node_keys: FastMap::default(),
            inputs: Vec::new(),
            input_ids: HashMap::new(),
            outcomes: Vec::new(),
            outcome_at: FastMap::default(),
        }
    }

    pub(crate) fn node_key(&mut self, node: Node) -> NodeKey {
        let unused = NodeKey(self.nodes.len() as u32);
        let key = *self.node_keys.entry(node.fingerprint()).or_insert(unused);

        if key == unused {
            self.nodes.push(node);
        }
        key
    }

    pub(crate) fn input_id(&mut self, input: Input) -> InputId {
        *self.input_ids.entry(input).or_insert_with_key(|input| {
            self.inputs.push(input.clone());
            InputId(self.inputs.len() as u32 - 1)
        })
    }

    /// The inputs that deliver those of `packets` that the bounds allow.
    pub(crate) fn deliveries(&mut self, mut packets: Vec<Packet>) -> Vec<InputId> {
        packets.retain(|packet| self.bounds.can_arrive(packet));
        packets.into_iter().map(|packet| self.input_id(Input::Receive(packet))).collect()
    }

    pub(crate) fn outcome(&mut self, key: NodeKey, input: InputId) -> Result<&Effect, &Violation> {
        let unused = self.outcomes.len() as u32;
        let at = *self.outcome_at.entry((key, input)).or_insert(unused);

        if at == unused {
            let outcome = react(self.node(key), self.input(input))
                .map(|(next, sent)| Effect { next: self.node_key(next), sent: self.deliveries(sent) });
            self.outcomes.push(outcome.map_err(Box::new));
        }
        self.outcomes[at as usize].as_ref().map_err(Box::as_ref)
    }

    /// Checks the fingerprint on a sample of node states. All nodes that it has merged into one of
    /// them must react alike to each input. Otherwise the search would have missed states.
    pub(crate) fn check_merges(&self) {
        let spacing = self.nodes.len().div_ceil(MERGE_SAMPLE) as u32;
        let is_sampled = |key: NodeKey| key.0.is_multiple_of(spacing);

        let mut tried: FastMap<NodeKey, Vec<InputId>> = FastMap::default();
        for &(key, input) in self.outcome_at.keys().filter(|(key, _)| is_sampled(*key)) {
            tried.entry(key).or_default().push(input);
        }

        let mut compared = HashSet::new();
        for (&(before, input), &at) in &self.outcome_at {
            let Ok(effect) = &self.outcomes[at as usize] else { continue };
            let Some(inputs) = tried.get(&effect.next) else { continue };

            let (merged, _) = react(self.node(before), self.input(input)).expect("the core is deterministic");
            if compared.insert((effect.next, format!("{:?}", merged.core))) {
                self.check_reactions(effect.next, &merged, inputs);
            }
        }
    }

    fn check_reactions(&self, key: NodeKey, merged: &Node, inputs: &[InputId]) {
        for &input in inputs {
            let input = self.input(input);
            let reaction = |node| react(node, input).ok().map(|(next, sent)| (next.fingerprint(), sent));

            assert!(
                reaction(self.node(key)) == reaction(merged),
                "the fingerprint omits something that matters when a node {input}:\n{:?}\n{:?}",
                self.node(key).core,
                merged.core,
            );
        }
    }

    pub(crate) fn node(&self, key: NodeKey) -> &Node {
        &self.nodes[key.0 as usize]
    }

    pub(crate) fn input(&self, id: InputId) -> &Input {
        &self.inputs[id.0 as usize]
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// An estimate of the memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.nodes.len() * NODE_BYTES + self.outcomes.len() * OUTCOME_BYTES
    }
}

/// Runs the real core, and checks its invariants. Returns the new node and its messages.
fn react(node: &Node, input: &Input) -> Result<(Node, Vec<Packet>), Violation> {
    let broken = |detail: String| Violation::new("invariant", format!("n{}: {detail}", node.id()));
    let mut next = node.clone();
    let mut sent = Vec::new();

    catch_panic(|| next.apply(input, &mut sent))?;
    invariants::check_state(&next.core).map_err(broken)?;
    if *input != Input::Crash {
        invariants::check_step(&node.core, &next.core).map_err(broken)?;
    }
    Ok((next, sent))
}

/// A map for keys of a few integers. The standard hasher would take most of the search's time.
pub(crate) type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<Multiplier>>;

#[derive(Default)]
pub(crate) struct Multiplier(u64);

impl Hasher for Multiplier {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u32(byte.into());
        }
    }

    fn write_u32(&mut self, word: u32) {
        self.0 = (self.0.rotate_left(23) ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

/// The most node states of a search that are checked for wrong merges. No small search has more.
const MERGE_SAMPLE: usize = 1_000;
/// A node with its allocations, and its share of tables that have just doubled.
const NODE_BYTES: usize = 4_000;
/// An outcome with its messages, and its share of tables that have just doubled.
const OUTCOME_BYTES: usize = 100;
