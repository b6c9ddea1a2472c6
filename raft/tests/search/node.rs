//! One node: the real core, with a driver, a disk and a clock of its own.
//!
//! The clock moves only by jumps. A short jump passes a leader's heartbeat interval and append
//! timeouts, and [`HEARTBEATS_MAX`] of them stay below the election timeout. A long jump passes
//! every timeout. So the core's behaviour depends only on whether a time has expired.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use graven_raft::*;

use crate::input::{Body, Input, Item, Members, Packet, last_id};
use crate::safety::Violation;

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) core: Core,
    pub(crate) now: Tick,
    first_members: Members,
    /// All entries from index 1 on, also those that a checkpoint has replaced.
    pub(crate) log: Vec<Item>,
    pub(crate) disk: Disk,
    unsynced: VecDeque<Unsynced>,
    /// The appends that this node has sent, while it leads.
    requests: Option<Vec<Request>>,
    /// The terms that this node has led. Only the checks read them, and a crash keeps them.
    pub(crate) leaderships: Vec<Leadership>,
}

#[derive(Clone, Default, Hash)]
pub(crate) struct Disk {
    term: Term,
    vote: Option<NodeId>,
    /// The number of entries that a checkpoint has replaced.
    base: usize,
    pub(crate) log: Vec<Item>,
}

#[derive(Clone, Hash)]
struct Unsynced {
    term: Term,
    last: Index,
    /// The disk's contents once this write is durable.
    disk: Disk,
    /// The messages that wait for this write.
    held: Vec<Packet>,
}

/// The core numbers the appends to all followers in one sequence, which depends on the order of
/// their answers. On the network, an append has its rank among those to one follower instead.
#[derive(Clone)]
struct Request {
    to: NodeId,
    id: u64,
    rank: u64,
}

#[derive(Clone, Hash)]
pub(crate) struct Leadership {
    pub(crate) term: Term,
    /// The log up to the last entry that this leader has committed.
    pub(crate) committed: Vec<Item>,
    /// The members at that commit.
    pub(crate) members: Members,
}

impl Node {
    /// A node with an empty disk, whose appends carry up to `batch` entries.
    pub(crate) fn new(id: NodeId, first_members: Members, batch: u32) -> Node {
        let config = Config {
            heartbeat_us: SHORT_JUMP_US / 2,
            append_timeout_us: SHORT_JUMP_US / 2,
            max_append_bytes: batch,
            // A write may stay unsynced during any number of long jumps.
            disk_stall_us: u64::MAX,
            disk_dead_us: u64::MAX,
            ..Config::new(id, id.0)
        };
        assert!(HEARTBEATS_MAX * SHORT_JUMP_US < config.election_us);

        let disk = Disk::default();
        Node {
            core: Core::new(config, disk.restored(first_members), Tick(0)),
            now: Tick(0),
            first_members,
            log: Vec::new(),
            disk,
            unsynced: VecDeque::new(),
            requests: None,
            leaderships: Vec::new(),
        }
    }

    /// Handles one input, and adds the messages that leave the node to `sent`.
    pub(crate) fn apply(&mut self, input: &Input, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        match input {
            Input::Receive(packet) => self.receive(packet, sent),
            Input::Sync => self.sync(sent),
            Input::Timeout => self.tick_after(LONG_JUMP_US, sent),
            Input::Heartbeat => self.tick_after(SHORT_JUMP_US, sent),
            Input::Pause => {
                // A report without news shows the time to the core.
                self.now = self.now.after(LONG_JUMP_US);
                self.core.applied(self.now, Index(0));
                Ok(())
            }
            Input::Propose(members) => {
                let item = Item { term: self.core.term(), members: *members };
                let index = self.core.last_id().index.next();
                if self.core.propose(self.now, item.entry(index).meta).is_ok() {
                    self.log.push(item);
                }
                self.drain(None, sent)
            }
            Input::Transfer(to) => {
                let _ = self.core.transfer(self.now, *to);
                self.drain(None, sent)
            }
            Input::Install(items) => self.install(items, sent),
            Input::Trim => {
                self.core.trimmed(self.now, self.core.commit());
                self.disk.base = self.committed().len();
                Ok(())
            }
            Input::Crash => {
                self.unsynced.clear();
                self.requests = None;
                self.log.clone_from(&self.disk.log);
                self.core = Core::new(self.core.config().clone(), self.disk.restored(self.first_members), self.now);
                self.drain(None, sent)
            }
        }
    }

    pub(crate) fn tick_after(&mut self, us: u64, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        self.now = self.now.after(us);
        self.core.tick(self.now);

        let waiting = self.core.progress().filter(|follower| follower.state == ProgressState::Snapshot);
        for to in waiting.map(|follower| follower.node).collect::<Vec<_>>() {
            self.core.offer_install(self.now, to, self.core.base());
        }
        self.drain(None, sent)
    }

    fn receive(&mut self, packet: &Packet, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        match &packet.body {
            Body::Message(message) | Body::Offer(message, _) => {
                let mut message = message.clone();
                if let Message::AppendReply { request, .. } = &mut message {
                    *request = self.request_id(packet.from, *request);
                }
                self.core.receive(self.now, packet.from, message);
            }
            Body::Append(head, items) => {
                let entries = items.iter().zip(1..).map(|(item, distance)| item.entry(head.prev.index + distance));
                self.core.receive_append(self.now, packet.from, *head, entries.collect());
            }
        }
        self.drain(Some(&packet.body), sent)
    }

    fn sync(&mut self, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        let write = self.unsynced.pop_front().expect("a write is in flight");
        self.disk = write.disk;
        for packet in write.held {
            self.send(packet, sent)?;
        }

        self.core.durable(self.now, write.term, write.last);
        self.drain(None, sent)
    }

    /// Installs a checkpoint in one atomic step, so no write may be in flight.
    fn install(&mut self, items: &[Item], sent: &mut Vec<Packet>) -> Result<(), Violation> {
        self.core.installed(self.now, last_id(items), memberships(self.first_members, items));
        self.drain(None, sent)?;

        if self.log.len() < items.len() {
            self.log = items.to_vec();
        }
        self.disk.log.clone_from(&self.log);
        self.disk.base = self.disk.base.max(items.len());
        Ok(())
    }

    /// Performs the core's outputs. `received` is the message that has caused them.
    fn drain(&mut self, received: Option<&Body>, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        while let Some(output) = self.core.poll() {
            match output {
                Output::Send { to, message } => self.send(self.packet(to, message), sent)?,
                Output::SendAfterPersist { to, message } => {
                    let packet = self.packet(to, message);
                    match self.unsynced.back_mut() {
                        Some(write) if write.held.contains(&packet) => {}
                        Some(write) => write.held.push(packet),
                        None => self.send(packet, sent)?,
                    }
                }
                Output::Append { to, prev, last, max_bytes, commit, request, epoch, term, .. } => {
                    let last = last.min(prev.index + max_bytes.max(1));
                    let items = self.log[prev.index.0 as usize..last.0 as usize].to_vec();
                    let rank = self.rank_request(to, term, request);

                    let head = AppendHead { term, prev, prev_chain: 0, commit, request: rank, epoch };
                    sent.push(Packet { from: self.id(), to, body: Body::Append(head, items) });
                    self.core.sent(self.now, to, request, last, last - prev.index, epoch);
                }
                Output::Noop { id } => self.log.push(Item { term: id.term, members: None }),
                Output::Truncated { from } => self.log.truncate(from.previous().0 as usize),
                Output::Persist(write) => self.begin_write(&write, received),
                Output::Commit { up_to } => self.on_commit(up_to),
                Output::Role { role, term, .. } => self.on_role(role, term),
                Output::SnapshotNeeded { to } => {
                    self.core.offer_install(self.now, to, self.core.base());
                }
                Output::InstallOffered { from, base } => {
                    // A node that is writing ignores the offer, which the leader repeats.
                    if !self.is_writing()
                        && let Some(Body::Offer(_, items)) = received
                    {
                        self.install(items, sent)?;
                        self.core.answer_install(self.now, from, base, true);
                    }
                }
                Output::Alarm(alarm) => return Err(Violation::new("alarm", format!("n{}: {alarm:?}", self.id()))),
                Output::TransferDone { .. } | Output::ReadReady { .. } | Output::ReadFailed { .. } => {}
            }
        }
        Ok(())
    }

    fn begin_write(&mut self, write: &Write, received: Option<&Body>) {
        let mut disk = self.unsynced.back().map_or(&self.disk, |previous| &previous.disk).clone();
        if let Some(hard) = write.hard_state {
            disk.term = hard.term;
            disk.vote = hard.vote;
        }

        if let Some(indexes) = &write.entries {
            if let Some(Body::Append(head, items)) = received {
                let known = indexes.start().previous() - head.prev.index;
                self.log.extend(&items[known as usize..]);
            }
            disk.log.clone_from(&self.log);
        }
        self.unsynced.push_back(Unsynced { term: write.term, last: write.last, disk, held: Vec::new() });
    }

    fn on_commit(&mut self, up_to: Index) {
        let members = self.members();
        if let Some(leadership) = self.leaderships.last_mut().filter(|_| self.requests.is_some()) {
            leadership.committed = self.log[..up_to.0 as usize].to_vec();
            leadership.members = members;
        }
        self.core.applied(self.now, up_to);
    }

    fn on_role(&mut self, role: Role, term: Term) {
        self.requests = None;
        if role == Role::Leader {
            self.requests = Some(Vec::new());
            self.leaderships.push(Leadership { term, committed: Vec::new(), members: self.first_members });
        }
    }

    fn packet(&self, to: NodeId, message: Message) -> Packet {
        let body = match message {
            Message::Install { base, .. } => Body::Offer(message, self.log[..base.index.0 as usize].to_vec()),
            _ => Body::Message(message),
        };
        Packet { from: self.id(), to, body }
    }

    /// Sends a message, and checks that the term and the vote that it vouches for are durable (Raft
    /// paper, figure 2).
    fn send(&self, packet: Packet, sent: &mut Vec<Packet>) -> Result<(), Violation> {
        let has_voted =
            |term, candidate| self.disk.term > term || (self.disk.term == term && self.disk.vote == Some(candidate));
        let is_durable = match packet.body {
            Body::Message(Message::Vote { term, .. }) => has_voted(term, packet.from),
            Body::Message(Message::VoteReply { term, granted: true }) => has_voted(term, packet.to),
            Body::Message(Message::AppendReply { term, success: true, .. }) => self.disk.term >= term,
            _ => true,
        };
        if !is_durable {
            let detail = format!("n{} sends {:?} before its sync", packet.from, packet.body);
            return Err(Violation::new("stable storage", detail));
        }

        sent.push(packet);
        Ok(())
    }

    /// Records a new append, and returns its number on the network.
    fn rank_request(&mut self, to: NodeId, term: Term, id: u64) -> u64 {
        let requests = self.requests.as_mut().expect("only a leader sends appends");
        let earlier = requests.iter().filter(|request| request.to == to).count();
        let rank = term.0 * RANKS_PER_TERM + earlier as u64;

        requests.push(Request { to, id, rank });
        rank
    }

    /// The core's id of an append; 0, which the core never uses, for one of an earlier term.
    fn request_id(&self, to: NodeId, rank: u64) -> u64 {
        let mut requests = self.requests.iter().flatten();
        requests.find(|request| request.to == to && request.rank == rank).map_or(0, |request| request.id)
    }

    pub(crate) fn id(&self) -> NodeId {
        self.core.config().id
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.core.role() == Role::Leader
    }

    pub(crate) fn is_writing(&self) -> bool {
        !self.unsynced.is_empty()
    }

    pub(crate) fn unsynced_writes(&self) -> usize {
        self.unsynced.len()
    }

    /// The last membership in this node's log.
    pub(crate) fn members(&self) -> Members {
        self.log.iter().rev().find_map(|item| item.members).unwrap_or(self.first_members)
    }

    pub(crate) fn committed(&self) -> &[Item] {
        &self.log[..self.core.commit().0 as usize]
    }

    /// Two nodes with equal fingerprints react alike to every input.
    pub(crate) fn fingerprint(&self) -> u64 {
        let requests = self.requests.as_deref().unwrap_or_default();
        let rank = |id: u64| requests.iter().find(|request| request.id == id).map_or(0, |request| request.rank);
        let mut receivers: Vec<NodeId> = requests.iter().map(|request| request.to).collect();
        receivers.sort_unstable();

        let mut hasher = DefaultHasher::new();
        (self.core.fingerprint(&rank), receivers).hash(&mut hasher);
        (&self.log, &self.disk, &self.unsynced, &self.leaderships).hash(&mut hasher);
        hasher.finish()
    }
}

impl Disk {
    /// The commit index is not stored, so a node restarts with the lowest possible one.
    fn restored(&self, first_members: Members) -> Restored {
        let mut term_runs: Vec<(Term, Index)> =
            self.log.iter().zip(1..).map(|(item, index)| (item.term, Index(index))).collect();
        term_runs.dedup_by_key(|(term, _)| *term);

        let base = last_id(&self.log[..self.base]);
        let mut memberships = memberships(first_members, &self.log);
        let up_to_base = memberships.partition_point(|(index, _)| *index <= base.index);
        memberships.drain(..up_to_base - 1);

        Restored {
            hard_state: HardState { term: self.term, vote: self.vote },
            first: base.index.next(),
            base,
            term_runs,
            last: last_id(&self.log).index,
            memberships,
            commit: base.index,
            applied: base.index,
        }
    }
}

fn memberships(first: Members, log: &[Item]) -> Vec<(Index, Membership)> {
    let changes = log.iter().zip(1..).filter_map(|(item, index)| Some((Index(index), item.members?.membership())));
    [(Index(0), first.membership())].into_iter().chain(changes).collect()
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vote = self.core.hard_state().vote.map_or("nobody".to_owned(), |node| format!("n{node}"));
        let terms: Vec<u64> = self.log.iter().map(|item| item.term.0).collect();

        write!(f, "{:?} in term {}, voted for {vote}, ", self.core.role(), self.core.term())?;
        write!(f, "log {terms:?}, commit {}, members {:?}, ", self.core.commit(), self.members())?;
        write!(f, "unsynced writes {}", self.unsynced.len())
    }
}

/// Two append timeouts, after which a leader considers a follower stuck.
const SHORT_JUMP_US: u64 = 20_000;
/// Longer than every timeout and wait of the core.
const LONG_JUMP_US: u64 = 3_600_000_000;
/// The most rounds of heartbeats in a term, whose jumps must not add up to an election timeout.
pub(crate) const HEARTBEATS_MAX: u64 = 7;
/// More appends than a follower gets in one term.
pub(crate) const RANKS_PER_TERM: u64 = 1_000_000;
