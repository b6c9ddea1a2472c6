//! The breadth-first search over states of the cluster.
//!
//! A state consists of the nodes, the network and the remaining budget. Two reductions keep the
//! number of states small. Neither loses a state of the nodes, because no message has to arrive:
//!
//! - A state is skipped if a known one *covers* it: that one has the same nodes, and at least the
//!   same messages and budget.
//! - A message that leaves its receiver unchanged is answered at once, which is not a step.

use std::fmt::{self, Write as _};
use std::time::{Duration, Instant};

use graven_raft::NodeId;

use crate::bounds::{Bounds, Budget};
use crate::input::{Input, last_id};
use crate::liveness;
use crate::network::Network;
use crate::node::{HEARTBEATS_MAX, Node};
use crate::safety::{self, Violation};
use crate::script::Script;
use crate::transitions::{FastMap, InputId, NodeKey, Transitions};

pub(crate) struct Search {
    bounds: Bounds,
    size: usize,
    transitions: Transitions,
    /// The inputs other than deliveries and installs.
    events: Vec<InputId>,
    /// All states in the order of their discovery, which is also the order of their expansion.
    states: Vec<State>,
    /// For each combination of nodes, the positions of its states that no other one covers.
    uncovered: FastMap<Nodes, Vec<u32>>,
    network_bytes: usize,
    recoveries: usize,
    /// The first failed run without faults. It is reported only if the search finds no other
    /// violation, because its trace does not show that run.
    failed_recovery: Option<Failure>,
}

/// Nodes that a cluster lacks have the default key.
type Nodes = [NodeKey; 5];

struct State {
    nodes: Nodes,
    network: Network,
    budget: Budget,
    depth: u16,
    origin: Option<Step>,
    /// Whether a state of the same depth covers this one, which then needs no expansion.
    is_redundant: bool,
}

#[derive(Clone, Copy)]
struct Step {
    /// The position of the state before the step.
    from: u32,
    /// The position of the node that gets the input.
    node: u8,
    input: InputId,
}

/// The resources after which a search stops, although states are left.
#[derive(Clone, Copy)]
pub(crate) struct Cap {
    pub(crate) states: usize,
    pub(crate) bytes: usize,
    pub(crate) time: Duration,
}

pub(crate) enum End {
    /// All states were searched. The farthest ones are `depth` steps from the start.
    Complete { depth: u16 },
    /// The search has reached its cap of `resource`. All runs of `depth` steps were searched.
    Capped { resource: &'static str, depth: u16 },
}

/// A violation, and the last step of a shortest run that ends with it.
pub(crate) struct Failure {
    violation: Violation,
    last_step: Option<Step>,
}

impl Search {
    pub(crate) fn new(script: Script, bounds: Bounds) -> Search {
        assert!(bounds.heartbeats <= HEARTBEATS_MAX);
        let size = script.nodes.len();
        let mut transitions = Transitions::new(bounds.clone());

        let mut events = vec![Input::Sync, Input::Timeout, Input::Pause, Input::Heartbeat, Input::Crash];
        events.extend((1..=size as u64).map(|to| Input::Transfer(NodeId(to))));
        events.extend(bounds.memberships.iter().map(|&members| Input::Propose(Some(members))));
        if bounds.memberships.is_empty() {
            events.push(Input::Propose(None));
        }
        let events = events.into_iter().map(|event| transitions.input_id(event)).collect();

        let mut nodes = Nodes::default();
        for (at, node) in script.nodes.into_iter().enumerate() {
            nodes[at] = transitions.node_key(node);
        }
        let mut network = Network::default();
        for delivery in transitions.deliveries(script.in_flight) {
            network.insert(delivery);
        }
        let start = State { nodes, network, budget: bounds.budget, depth: 0, origin: None, is_redundant: false };

        let uncovered = FastMap::default();
        let states = Vec::new();
        let mut search = Search {
            bounds,
            size,
            transitions,
            events,
            states,
            uncovered,
            network_bytes: 0,
            recoveries: 0,
            failed_recovery: None,
        };
        search.add(start);
        search
    }

    pub(crate) fn run(&mut self, cap: Cap) -> Result<End, Failure> {
        let began = Instant::now();
        self.check(self.states[0].nodes, None)?;

        let mut end = End::Complete { depth: 0 };
        let mut at = 0;
        while let Some(state) = self.states.get(at) {
            let depth = state.depth;
            if let Some(resource) = self.exhausted(cap, began) {
                end = End::Capped { resource, depth };
                break;
            }

            if !state.is_redundant {
                self.expand(at)?;
            }
            end = End::Complete { depth };
            at += 1;
        }

        if let Some(failure) = self.failed_recovery.take() {
            return Err(failure);
        }
        self.transitions.check_merges();
        Ok(end)
    }

    fn exhausted(&self, cap: Cap, began: Instant) -> Option<&'static str> {
        if self.states.len() >= cap.states {
            Some("states")
        } else if self.bytes() >= cap.bytes {
            Some("memory")
        } else {
            (began.elapsed() >= cap.time).then_some("time")
        }
    }

    /// Takes every step that is possible in `states[from]`.
    fn expand(&mut self, from: usize) -> Result<(), Failure> {
        let nodes = self.states[from].nodes;
        let step = |node: usize, input| Step { from: from as u32, node: node as u8, input };

        for delivery in self.states[from].network.deliveries() {
            self.take(step(self.receiver(delivery), delivery))?;
        }

        for (node, &key) in nodes[..self.size].iter().enumerate() {
            for at in 0..self.events.len() {
                if self.is_possible(key, self.events[at]) {
                    self.take(step(node, self.events[at]))?;
                }
            }
            if self.states[from].budget.installs > 0 {
                for install in self.installs(&nodes, key) {
                    self.take(step(node, install))?;
                }
            }
        }
        Ok(())
    }

    fn is_possible(&self, key: NodeKey, event: InputId) -> bool {
        let node = self.transitions.node(key);
        match self.transitions.input(event) {
            Input::Sync => node.is_writing(),
            Input::Timeout => self.bounds.timing_out.contains(&node.id().0),
            Input::Pause => !node.is_leader(),
            Input::Heartbeat => node.is_leader() && node.core.heartbeat_round() < self.bounds.heartbeats,
            Input::Propose(_) | Input::Transfer(_) => node.is_leader(),
            Input::Crash | Input::Receive(_) | Input::Install(_) | Input::Trim => true,
        }
    }

    /// The checkpoints that the node `key` can fetch from the others. It needs no offer, because a
    /// driver may finish a fetch long after the offer, and get a newer checkpoint.
    fn installs(&mut self, nodes: &Nodes, key: NodeKey) -> Vec<InputId> {
        let node = self.transitions.node(key);
        if node.is_leader() || node.is_writing() {
            return Vec::new();
        }

        let mut installs = Vec::new();
        for source in self.nodes(nodes) {
            let base = last_id(source.committed());
            if base.index > node.core.commit() && base.term <= node.core.term() {
                installs.push(Input::Install(source.committed().to_vec()));
            }
        }
        installs.into_iter().map(|install| self.transitions.input_id(install)).collect()
    }

    /// Takes one step, and adds the resulting state unless it is covered or out of bounds.
    fn take(&mut self, step: Step) -> Result<(), Failure> {
        let failure = |violation| Failure { violation, last_step: Some(step) };
        let before = &self.states[step.from as usize];
        let Some(budget) = before.budget.after(self.transitions.input(step.input)) else { return Ok(()) };

        let key = before.nodes[step.node as usize];
        let effect = self.transitions.outcome(key, step.input).map_err(|violation| failure(violation.clone()))?;
        if effect.next == key && effect.sent.iter().all(|&delivery| before.network.contains(delivery)) {
            return Ok(());
        }

        let mut nodes = before.nodes;
        let mut network = before.network.clone();
        nodes[step.node as usize] = effect.next;
        for &delivery in &effect.sent {
            network.insert(delivery);
        }
        if !self.bounds.admit(self.transitions.node(nodes[step.node as usize])) {
            return Ok(());
        }

        let after = State { nodes, network, budget, depth: before.depth + 1, origin: Some(step), is_redundant: false };
        match self.uncovered.get(&nodes) {
            Some(known) if known.iter().any(|&at| self.states[at as usize].covers(&after)) => return Ok(()),
            Some(_) => {}
            None => self.check(nodes, Some(step))?,
        }
        self.add(after);
        Ok(())
    }

    fn add(&mut self, mut state: State) {
        self.answer_at_once(&mut state);

        let known = self.uncovered.entry(state.nodes).or_default();
        let covered: Vec<u32> = known.extract_if(.., |at| state.covers(&self.states[*at as usize])).collect();
        for at in covered {
            let covered = &mut self.states[at as usize];
            // A state that is nearer to the start is still expanded, so that traces are shortest.
            covered.is_redundant = covered.depth == state.depth;
        }

        known.push(self.states.len() as u32);
        self.network_bytes += state.network.bytes();
        self.states.push(state);
    }

    /// Adds the answers to all messages that leave their receivers unchanged.
    fn answer_at_once(&mut self, state: &mut State) {
        let mut unanswered = state.network.deliveries();
        while let Some(delivery) = unanswered.pop() {
            let key = state.nodes[self.receiver(delivery)];
            let Ok(effect) = self.transitions.outcome(key, delivery) else { continue };
            if effect.next != key {
                continue;
            }

            for &answer in &effect.sent {
                if state.network.insert(answer) {
                    unanswered.push(answer);
                }
            }
        }
    }

    /// Checks a new combination of nodes. Liveness is checked once all writes are synced, because
    /// the search also reaches that state from each state with unsynced writes.
    fn check(&mut self, keys: Nodes, last_step: Option<Step>) -> Result<(), Failure> {
        let failure = |violation| Failure { violation, last_step };
        let nodes = self.nodes(&keys);
        safety::check(&nodes).map_err(failure)?;

        if self.failed_recovery.is_none() && !nodes.iter().any(|node| node.is_writing()) {
            self.failed_recovery = liveness::check(&nodes).err().map(failure);
            self.recoveries += 1;
        }
        Ok(())
    }

    fn receiver(&self, delivery: InputId) -> usize {
        match self.transitions.input(delivery) {
            Input::Receive(packet) => packet.to.0 as usize - 1,
            _ => unreachable!("the network holds only messages"),
        }
    }

    fn nodes(&self, keys: &Nodes) -> Vec<&Node> {
        keys[..self.size].iter().map(|&key| self.transitions.node(key)).collect()
    }

    /// Whether the search has seen a state whose nodes satisfy `condition`.
    pub(crate) fn has_reached(&self, condition: fn(&[&Node]) -> bool) -> bool {
        self.states.iter().any(|state| condition(&self.nodes(&state.nodes)))
    }

    /// An estimate of the memory in use.
    fn bytes(&self) -> usize {
        let states = self.states.len() * STATE_BYTES + self.uncovered.len() * COMBINATION_BYTES;
        states + self.network_bytes + self.transitions.bytes()
    }

    pub(crate) fn statistics(&self) -> String {
        format!(
            "{} states, {} combinations of {} node states, {} runs to a leader, about {} MB",
            self.states.len(),
            self.uncovered.len(),
            self.transitions.node_count(),
            self.recoveries,
            self.bytes() / 1_000_000,
        )
    }

    /// The violation, the nodes at the start, and each step with the new state of its node.
    pub(crate) fn describe(&mut self, failure: &Failure) -> String {
        let mut steps: Vec<Step> =
            std::iter::successors(failure.last_step, |step| self.states[step.from as usize].origin).collect();
        steps.reverse();

        let Violation { property, detail } = &failure.violation;
        let mut text = format!("{property} does not hold after {} steps: {detail}\n", steps.len());
        for node in self.nodes(&self.states[0].nodes) {
            let _ = writeln!(text, "start n{}: {node}", node.id());
        }

        for (step, number) in steps.iter().zip(1..) {
            let key = self.states[step.from as usize].nodes[step.node as usize];
            let _ = writeln!(text, "{number:4}. n{} {}", step.node + 1, self.transitions.input(step.input));
            if let Ok(next) = self.transitions.outcome(key, step.input).map(|effect| effect.next) {
                let _ = writeln!(text, "          {}", self.transitions.node(next));
            }
        }
        text
    }
}

impl State {
    /// Whether every run from `other`, which has the same nodes, is also possible from this state.
    fn covers(&self, other: &State) -> bool {
        self.budget.includes(other.budget) && self.network.includes(&other.network)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Complete { depth } => write!(f, "complete: no violation, and no state is beyond {depth} steps"),
            End::Capped { resource, depth } => {
                write!(f, "INCOMPLETE, at the cap of {resource}: no violation in any run of up to {depth} steps")
            }
        }
    }
}

/// A state, with the allocator's overhead for its network and its position in `uncovered`.
const STATE_BYTES: usize = size_of::<State>() + 24;
/// An entry of `uncovered` with its list, while the table doubles.
const COMBINATION_BYTES: usize = 200;
