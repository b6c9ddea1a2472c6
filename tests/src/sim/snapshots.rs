//! Snapshots of applications: named ones, which clients create, and those of the nodes' own state
//! machines.
//!
//! A snapshot file is simulated as an id on the disk of a node: it is complete or absent, as
//! graven-snapshot guarantees. All decisions about files are those of the real replica.

use std::collections::BTreeMap;

use graven_frame::Frame;
use graven_raft::NodeId;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_replica::{Answer, LogOffset, Rejection, Replica, StatesKept};

use crate::check::membership::{is_quorum, membership_in};
use crate::check::named_snapshots::Meaning;
use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};
use crate::workload::Request;

/// Few, so that requests conflict.
const NAMES: [&str; 3] = ["a", "b", "c"];
/// The maximum time for a copy that is not slow.
const COPY_US: u64 = 20_000;
/// Share of slow copies in the profiles that have them, in thousandths.
const SLOW_COPIES: u64 = 400;

impl Cluster {
    /// Creates a snapshot, mostly at an existing offset, or drops a name.
    pub(crate) fn put_or_drop_snapshot(&mut self, node: u64) {
        let node = if self.rng.chance(900) { self.leader().unwrap_or(node) } else { node };
        let name = (*self.rng.pick(&NAMES)).to_owned();
        if self.rng.chance(150) {
            return self.ask(node, Request::DropName { name });
        }
        let records = self.checkers.committed_records();
        // Mostly at the log's end, because older snapshots keep the log from being trimmed.
        let offset = match self.rng.below(10) {
            0..2 => self.rng.below(records + 1),
            2 => records + self.rng.below(3),
            _ => records,
        };
        let id = self.rng.draw() | 1;
        let snapshot = SnapshotMeta { id, offset, bytes: 1, digest: 1, timestamp_ms: 0 };
        self.ask(node, Request::Put { name, snapshot });
    }

    /// Deletes a snapshot file of `node`.
    pub(crate) fn lose_snapshot(&mut self, node: u64) -> Checked {
        // The last copy goes only if it was the only one, so that nobody was promised the snapshot.
        let elsewhere = |id: u64| self.nodes.iter().any(|peer| peer.id != node && peer.snapshots.contains(&id));
        let may_go = |id: &u64| elsewhere(*id) || self.checkers.named_snapshots.holders(*id).len() == 1;
        let held: Vec<u64> = self.node(node).snapshots.iter().copied().filter(may_go).collect();
        if held.is_empty() {
            return Ok(());
        }
        let id = *self.rng.pick(&held);
        self.trace.line(self.now_us, format_args!("n{node} loses snapshot {id:x}"));
        self.node_mut(node).snapshots.remove(&id);
        self.input(node, |replica, now| replica.snapshot_lost(now, id))
    }

    /// Saves a snapshot on the leader and then proposes it, because the file must be durable first.
    pub(crate) fn on_put(&mut self, node: u64, request: u64, name: String, snapshot: SnapshotMeta) -> Checked {
        let Some(process) = self.node_mut(node).process.as_mut() else { return Ok(()) };
        if process.replica.may_offer(&name, snapshot.log_offset()).is_err() {
            return Ok(());
        }
        self.node_mut(node).snapshots.insert(snapshot.id);
        self.checkers.named_snapshots.held(node, snapshot.id);
        let id = graven_replica::RequestId(request);
        self.input(node, |replica, now| replica.offer(now, id, name, snapshot))
    }

    pub(crate) fn put_answered(&mut self, snapshot: SnapshotMeta, answer: Result<Answer, Rejection>) -> Checked {
        match answer {
            Ok(Answer::SnapshotNamed { offset }) if offset == snapshot.log_offset() => {
                self.stats.snapshots += 1;
                self.checkers.named_snapshots.answered(snapshot.id)
            }
            Ok(other) => violated("answers", format!("a snapshot was answered with {other:?}")),
            Err(_) => Ok(()),
        }
    }

    /// Draws the maximum time for the next copy of a snapshot or a state.
    pub(crate) fn copy_us(&mut self) -> u64 {
        let may_be_slow = self.profile.slow_copy_us > 0 && self.healed_at.is_none();
        if may_be_slow && self.rng.chance(SLOW_COPIES) { self.profile.slow_copy_us } else { COPY_US }
    }

    /// Schedules the end of the copy of snapshot `id` to `node`.
    pub(crate) fn begin_copy(&mut self, node: u64, id: u64) {
        let life = self.node(node).life;
        let extra_us = self.slow_copier.filter(|(slow, _)| *slow == node).map_or(0, |(_, extra_us)| extra_us);
        let max_us = self.copy_us();
        self.after(extra_us + 200, extra_us + max_us, Event::SnapshotFetched { node, life, id });
    }

    /// Fetches a snapshot file from any reachable node that has it.
    pub(crate) fn on_snapshot_fetched(&mut self, node: u64, life: u64, id: u64) -> Checked {
        if self.node_mut(node).alive(life).is_none() {
            return Ok(());
        }
        let has = |peer: &&crate::node::Node| {
            peer.id != node
                && peer.process.is_some()
                && !self.network.is_cut(peer.id, node)
                && peer.snapshots.contains(&id)
        };
        let found = !self.are_copies_blocked && self.nodes.iter().any(|peer| has(&peer));
        self.trace.line(self.now_us, format_args!("n{node} fetches snapshot {id:x}: {found}"));
        if found {
            self.node_mut(node).snapshots.insert(id);
            self.checkers.named_snapshots.held(node, id);
            self.stats.spread += 1;
        }
        self.input_of(node, life, |replica, now| replica.snapshot_fetched(now, id, found))
    }

    /// Checks that the snapshot names of `node` are those committed up to its readable index.
    pub(crate) fn check_names(&mut self, node: u64) -> Checked {
        let Some(process) = self.node_mut(node).process.as_mut() else { return Ok(()) };
        let version = process.replica.names_version();
        if process.names_seen == Some(version) {
            return Ok(());
        }
        process.names_seen = Some(version);
        let of = |snapshot: Option<SnapshotMeta>| snapshot.map(|snapshot| (snapshot.id, snapshot.offset));
        let names: BTreeMap<String, Meaning> = process
            .replica
            .names()
            .iter()
            .map(|(name, named)| (name.to_owned(), (of(named.current), of(named.offered))))
            .collect();
        let readable = process.replica.view().readable_index;
        self.checkers.named_snapshots.shows(node, readable, &names)
    }

    /// Members that lack a file of a named snapshot, or have one without a name.
    pub(crate) fn lacking_snapshots(&self) -> Vec<u64> {
        let ids = self.checkers.named_snapshots.ids();
        let holds = |replica: &Replica| *replica.held() == ids;
        if self.profile.snapshot_us == 0 {
            return Vec::new();
        }
        let is_member = |id| self.members().is_none_or(|members| members.by_id(id).is_some());
        let nodes = self.nodes.iter().filter(|node| is_member(node.id)).filter(|node| {
            let right = node.process.as_ref().is_some_and(|process| holds(&process.replica));
            !right || node.snapshots != ids
        });
        nodes.map(|node| node.id).collect()
    }

    /// Saves a snapshot of the state machine every `states` records. It has applied all records
    /// before `offset`.
    pub(crate) fn maybe_save_state(&mut self, node: u64, life: u64, offset: LogOffset) -> Checked {
        let every = self.profile.states;
        if every == 0 || !self.has_state(node) || offset < self.node(node).states.newest + every {
            return Ok(());
        }
        // Every other machine has its own store, and thus no older state to fall back on.
        let has_store = node.is_multiple_of(2);
        let kept =
            StatesKept { newest: offset, oldest: if has_store { offset } else { self.node(node).states.newest } };
        self.node_mut(node).states = kept;
        self.stats.states += 1;
        self.input_of(node, life, |replica, now| replica.states_kept(now, kept))
    }

    /// Checks that the state machine of `node`, which deleted its log up to offset `first`, has a
    /// snapshot that ends there or later.
    pub(crate) fn released_to(&self, node: u64, first: u64) -> Checked {
        let own = self.node(node).states.oldest;
        match self.profile.states > 0 && own.0 < first {
            true => violated(
                "P2",
                format!("node {node} released its log up to {first}, but its latest snapshot ends at {own}"),
            ),
            false => Ok(()),
        }
    }

    /// Whether the newest snapshot of the state machine of `node` reaches the node's log.
    fn has_state(&self, node: u64) -> bool {
        self.node(node).states.newest >= self.node(node).needs_state
    }

    /// Lets the state machine of `node` fetch a snapshot, if it has none that reaches the offset
    /// `first`, at which the log begins after a start or an install.
    pub(crate) fn begins_elsewhere(&mut self, node: u64, first: u64) -> Checked {
        self.node_mut(node).needs_state = LogOffset(first);
        let has_machine = self.node(node).process.as_ref().is_some_and(|process| process.state_machine);
        if !has_machine || self.has_state(node) {
            return Ok(());
        }

        let life = self.node(node).life;
        if self.profile.slow_copy_us == 0 {
            return self.on_state_fetched(node, life);
        }
        let max_us = self.copy_us();
        self.after(200, max_us, Event::StateFetched { node, life });
        Ok(())
    }

    /// Gives the state machine of `node` the newest snapshot of any node.
    pub(crate) fn on_state_fetched(&mut self, node: u64, life: u64) -> Checked {
        if self.node_mut(node).alive(life).is_none() || self.has_state(node) {
            return Ok(());
        }

        // In profiles whose machines save no snapshots, clients trim, and any state can be had.
        let first = self.node(node).needs_state;
        let saved = self.nodes.iter().map(|node| node.states.newest).max().unwrap_or(LogOffset::ZERO);
        let best = if self.profile.states == 0 { first } else { saved };
        if best < first {
            let detail = format!("the log of node {node} begins at {first}, and no node has a state beyond {best}");
            return Err(Violation { property: "P2", detail });
        }

        let kept = StatesKept { newest: best, oldest: LogOffset::ZERO };
        self.node_mut(node).states = kept;
        self.input_of(node, life, |replica, now| replica.states_kept(now, kept))
    }

    /// Checks the committed trim to `before` at `index`, if only state machines trim: a majority
    /// must have snapshots of all trimmed records.
    pub(crate) fn states_reach(&self, index: u64, before: u64) -> Checked {
        if self.profile.states == 0 {
            return Ok(());
        }

        let membership = self.checkers.log()[..index as usize].iter().rev().find_map(membership_in);
        let reached = self.nodes.iter().filter(|node| node.states.newest.0 >= before).map(|node| NodeId(node.id));
        let reached = reached.collect();
        if membership.is_some_and(|membership| !is_quorum(&membership, &reached)) {
            return violated("P2", format!("trimmed up to {before}, and only {reached:?} have a snapshot of that"));
        }
        Ok(())
    }

    /// Checks an entry that a leader proposes. If it begins a change of voters, a majority of the
    /// new voters must be able to rebuild the state of their machines.
    pub(crate) fn check_states_of_voters(&self, frame: &Frame) -> Checked {
        let joint = membership_in(frame).filter(|next| self.profile.states > 0 && !next.outgoing.is_empty());
        let Some(joint) = joint else { return Ok(()) };

        let holders = joint.voters.iter().filter(|voter| self.has_state(voter.0)).count();
        if 2 * holders <= joint.voters.len() {
            return violated("P1", format!("{:?} become the voters, and {holders} of them have a state", joint.voters));
        }
        Ok(())
    }
}
