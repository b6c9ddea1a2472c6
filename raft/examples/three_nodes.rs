//! Three Raft cores in one process: an election, a commit, a partition, and the repair of a log.
//!
//! `cargo run -p graven-raft --example three_nodes`
//!
//! [`Node`] is the driver. Its disk is a vector, its network a queue and its clock a counter.

use std::collections::{BTreeMap, VecDeque};

use graven_raft::{
    AppendHead, Config, Core, Entry, EntryKind, EntryMeta, HardState, Index, Membership, Message, NodeId, Output,
    ProposeError, Restored, Role, Tick, Write,
};

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn main() -> Result<(), ProposeError> {
    let mut cluster = Cluster { nodes: MEMBERS.map(|id| (id, Node::new(id))).into(), now: Tick(0), isolated: None };

    let first = cluster.elect();
    cluster.propose(first, "x = 1")?;
    cluster.run_until(|cluster| cluster.all_have(&["x = 1"]));

    // Without a majority, the leader can log a command but not commit it.
    println!("node {first} is cut off");
    cluster.isolated = Some(first);
    cluster.propose(first, "x = 2")?;

    let second = cluster.elect();
    cluster.propose(second, "x = 3")?;
    cluster.run_until(|cluster| cluster.nodes[&second].state.len() == 2);

    println!("node {first} is back");
    cluster.isolated = None;
    cluster.run_until(|cluster| cluster.all_have(&["x = 1", "x = 3"]));
    Ok(())
}

/// A log entry: the part that the core sees, and the command, which only the driver knows.
#[derive(Clone)]
struct Logged {
    entry: Entry,
    command: Option<String>,
}

struct Packet {
    to: NodeId,
    content: Content,
}

enum Content {
    Message(Message),
    Append(AppendHead, Vec<Logged>),
}

/// Completed work that the driver reports to the core.
enum Done {
    Synced(Write),
    Sent { to: NodeId, request: u64, last: Index, bytes: u64, epoch: u64 },
    Applied(Index),
}

struct Node {
    core: Core,
    /// With `log`, what a real node keeps on disk and passes to `Core::new` after a restart.
    hard_state: HardState,
    /// Entry 1 is at position 0.
    log: Vec<Logged>,
    /// The entries of the current input. The core decides which of them are written.
    offered: Vec<Logged>,
    outbox: Vec<Packet>,
    /// The state machine: all committed commands up to the entry `applied`.
    state: Vec<String>,
    applied: Index,
}

impl Node {
    fn new(id: NodeId) -> Node {
        let memberships = vec![(Index(0), Membership::of_voters(MEMBERS))];
        let empty = Restored { first: Index(1), memberships, ..Restored::default() };
        // A real node draws a random seed at each start.
        let config = Config::new(id, id.0);

        Node {
            core: Core::new(config, empty, Tick(0)),
            hard_state: HardState::default(),
            log: Vec::new(),
            offered: Vec::new(),
            outbox: Vec::new(),
            state: Vec::new(),
            applied: Index(0),
        }
    }

    fn tick(&mut self, now: Tick) {
        if self.core.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.core.tick(now);
            self.drive(now);
        }
    }

    fn propose(&mut self, now: Tick, command: &str) -> Result<(), ProposeError> {
        let meta = EntryMeta::plain(EntryKind::Records, command.len() as u32);
        let id = self.core.propose(now, meta.clone())?;
        self.offered.push(Logged { entry: Entry { id, meta }, command: Some(command.to_owned()) });
        self.drive(now);
        Ok(())
    }

    fn receive(&mut self, now: Tick, from: NodeId, content: Content) {
        match content {
            Content::Message(message) => self.core.receive(now, from, message),
            Content::Append(head, entries) => {
                self.core.receive_append(now, from, head, entries.iter().map(|logged| logged.entry.clone()).collect());
                self.offered = entries;
            }
        }
        self.drive(now);
    }

    /// The driver loop, which follows every input. Reports are inputs too, so each waits until the
    /// earlier outputs are drained.
    fn drive(&mut self, now: Tick) {
        let mut reports = VecDeque::new();
        loop {
            while let Some(output) = self.core.poll() {
                self.perform(output, &mut reports);
            }
            self.offered.clear();

            match reports.pop_front() {
                Some(Done::Synced(write)) => self.core.durable(now, write.term, write.last),
                Some(Done::Sent { to, request, last, bytes, epoch }) => {
                    self.core.sent(now, to, request, last, bytes, epoch);
                }
                Some(Done::Applied(index)) => self.core.applied(now, index),
                None => return,
            }
        }
    }

    fn perform(&mut self, output: Output, reports: &mut VecDeque<Done>) {
        let node = self.core.config().id;
        match output {
            // `persist` returns only when its write is done. A driver that syncs in the background
            // must hold back `SendAfterPersist` until all earlier writes are durable.
            Output::Send { to, message } | Output::SendAfterPersist { to, message } => {
                self.outbox.push(Packet { to, content: Content::Message(message) });
            }
            Output::Noop { id } => {
                let entry = Entry { id, meta: EntryMeta::plain(EntryKind::Noop, 0) };
                self.offered.push(Logged { entry, command: None });
            }
            Output::Truncated { from } => {
                println!("node {node} drops its uncommitted entries from index {from}");
                self.log.truncate(from.previous().0 as usize);
            }
            Output::Persist(write) => {
                self.persist(&write);
                reports.push_back(Done::Synced(write));
            }
            Output::Append { to, prev, last, max_bytes, commit, request, epoch, term, .. } => {
                let entries = self.batch(prev.index, last, max_bytes);
                let last = entries.last().map_or(prev.index, |logged| logged.entry.id.index);
                let bytes = entries.iter().map(|logged| u64::from(logged.entry.meta.bytes)).sum();

                // This log has no hash chain. `replicated_counter` in graven-net shows how to check
                // one.
                let head = AppendHead { term, prev, prev_chain: 0, commit, request, epoch };
                self.outbox.push(Packet { to, content: Content::Append(head, entries) });
                reports.push_back(Done::Sent { to, request, last, bytes, epoch });
            }
            Output::Commit { up_to } => {
                self.apply(up_to);
                reports.push_back(Done::Applied(up_to));
            }
            Output::Role { role, term, .. } => {
                if role == Role::Leader {
                    println!("node {node} leads term {term}");
                }
            }
            Output::Alarm(alarm) => panic!("node {node}: {alarm:?}"),
            Output::ReadReady { .. }
            | Output::ReadFailed { .. }
            | Output::TransferDone { .. }
            | Output::SnapshotNeeded { .. }
            | Output::InstallOffered { .. } => unreachable!("this driver never reads, transfers or trims"),
        }
    }

    /// A real node writes in this order, and then syncs.
    fn persist(&mut self, write: &Write) {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(indexes) = &write.entries {
            self.log.extend(self.offered.iter().filter(|logged| indexes.contains(&logged.entry.id.index)).cloned());
        }
    }

    /// The entries after `prev` and up to `last` that fit into `max_bytes`. The first always fits.
    fn batch(&self, prev: Index, last: Index, max_bytes: u64) -> Vec<Logged> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for logged in self.log.iter().take(last.0 as usize).skip(prev.0 as usize) {
            bytes += u64::from(logged.entry.meta.bytes);
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(logged.clone());
        }
        entries
    }

    fn apply(&mut self, up_to: Index) {
        for logged in &self.log[self.applied.0 as usize..up_to.0 as usize] {
            if let Some(command) = &logged.command {
                println!("node {} applies {command:?}", self.core.config().id);
                self.state.push(command.clone());
            }
        }
        self.applied = up_to;
    }
}

/// The nodes with their clock and network.
struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    now: Tick,
    /// All packets from and to this node are lost.
    isolated: Option<NodeId>,
}

impl Cluster {
    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a member")
    }

    fn leader(&self) -> Option<NodeId> {
        MEMBERS.into_iter().find(|id| self.isolated != Some(*id) && self.nodes[id].core.role() == Role::Leader)
    }

    fn all_have(&self, commands: &[&str]) -> bool {
        self.nodes.values().all(|node| node.state == commands)
    }

    fn elect(&mut self) -> NodeId {
        self.run_until(|cluster| cluster.leader().is_some());
        self.leader().expect("a leader")
    }

    fn propose(&mut self, leader: NodeId, command: &str) -> Result<(), ProposeError> {
        let now = self.now;
        self.node(leader).propose(now, command)
    }

    /// Fires timers and delivers packets, a simulated millisecond at a time.
    fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        while !is_done(self) {
            let now = self.now.after(1000);
            assert!(now < Tick(60_000_000), "no result within a simulated minute");
            self.now = now;

            for from in MEMBERS {
                self.node(from).tick(now);
                for Packet { to, content } in std::mem::take(&mut self.node(from).outbox) {
                    if self.isolated != Some(from) && self.isolated != Some(to) {
                        self.node(to).receive(now, from, content);
                    }
                }
            }
        }
    }
}
