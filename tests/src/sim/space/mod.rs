//! Small disks of unequal size, which nobody frees by hand (P14).
//!
//! One caller writes several times the disks' size, through one feature or through a mix, while
//! nodes crash and leaders change. Little of it stays live. The run checks that
//!
//! - no request is refused for longer than [`HEALED_US`];
//! - consumers are never refused for lack of space;
//! - every commit that has begun ends, and every scheduled record is delivered;
//! - a full follower catches up as soon as a checkpoint fits on its disk.

mod loads;
mod outgrown;

use graven_replica::features::staged::Refusal;
use graven_replica::space::Measurement;
use graven_replica::{Answer, Now, Rejection, Replica, RequestId};
use graven_wal::Disk;

use self::loads::Load;
use crate::check::liveness::HEALED_US;
use crate::check::{Checked, Violation, violated};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::scheduled::ScheduleRequest;
use crate::streams::StreamRequest;
use crate::workload::Request;

/// The smallest disk has space for 16 to 32 more segments, and others for up to half as many again.
const DISK_BYTES: u64 = 1 << 20;
/// In a quarter of the runs, one node has a disk whose margin exceeds the other disks.
const LARGE_DISK_BYTES: u64 = 1 << 30;
/// Share of runs in which another program fills one follower's disk, in thousandths.
const OUTGROWN: u64 = 250;
/// How often the daemon's background tasks run.
const CHORES_EVERY_US: u64 = 40_000;
/// How long the background tasks go on after the last turn.
const LAST_CHORES_US: u64 = 3_000_000;
/// How long a caller waits for an answer before it tries again.
const ANSWER_US: u64 = 1_000_000;

/// Whether a request may be refused for lack of space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    /// New data, which is sent again until it is accepted.
    Patient,
    /// New data, which is given up after a refusal.
    Optional,
    /// A consumer's request.
    Vital,
}

type Reply = Result<Answer, Rejection>;

impl Cluster {
    pub(crate) fn run_on_small_disks(&mut self) -> Checked {
        self.finish_writers();
        for node in 1..=self.nodes.len() as u64 {
            let free = self.rng.between(DISK_BYTES, DISK_BYTES * 3 / 2);
            let is_large = node == 1 && free.is_multiple_of(4);
            let size = self.node(node).disk.used_bytes() + if is_large { LARGE_DISK_BYTES } else { free };
            self.node_mut(node).disk_bytes = Some(size);
            self.node(node).disk.full(Some(size));
        }
        self.schedule_faults();

        let alone = self.rng.chance(700).then(|| *self.rng.pick(&Load::ALL));
        let mut written = 0;
        while written < 2 * DISK_BYTES {
            let load = alone.unwrap_or_else(|| *self.rng.pick(&Load::ALL));
            self.trace.line(self.now_us, format_args!("load {load:?} after {written} bytes"));
            written += self.write_some(load).map_err(|Violation { property, detail }| Violation {
                property,
                detail: format!("{detail}, under the load {load:?}"),
            })?;
        }

        self.heal();
        if self.rng.chance(OUTGROWN) {
            self.outgrow_a_follower()?;
        }

        // The last phase runs no background tasks, so they must free the last turn's records now.
        self.run_with_chores(LAST_CHORES_US)?;
        self.await_leader("room", |replica| replica.balance().filter(|balance| !balance.is_refusing))?;
        self.run_until_done().inspect_err(|_| self.trace_disks())
    }

    /// Writes to the trace what fills each disk.
    fn trace_disks(&mut self) {
        for node in &self.nodes {
            let names = node.disk.names();
            let sizes = names.iter().filter_map(|name| Some((name, node.disk.bytes_of(name)?.len())));
            let files = Vec::from_iter(sizes);
            self.trace.line(self.now_us, format_args!("n{} of {:?} bytes has {files:?}", node.id, node.disk_bytes));

            if let Some(process) = &node.process {
                let holds = process.replica.hold_survey().run(&process.records);
                self.trace.line(self.now_us, format_args!("n{} holds {holds:?}", node.id));
            }
        }
    }

    /// Lets a node measure its disk, as the daemon's log thread does.
    pub(crate) fn measure_disk(&mut self, node: u64, life: u64) -> Checked {
        if self.node(node).disk_bytes.is_none() {
            return Ok(());
        }
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };

        // Unlike the daemon's, this log keeps no megabytes of spare segments, so it replaces each
        // at once. After an error, the next job ends the process.
        if process.wal.wants_space() && process.wal.prepare(1).is_err() {
            return Ok(());
        }
        let Ok(Some(disk)) = Measurement::of(&mut process.wal) else { return Ok(()) };
        self.input_of(node, life, |replica, now| replica.disk_measured(now, disk))
    }

    /// Runs one event, and the background tasks if they are due.
    fn step_with_chores(&mut self) -> Checked {
        let before = self.now_us / CHORES_EVERY_US;
        self.step()?;
        if self.now_us / CHORES_EVERY_US == before {
            return Ok(());
        }

        if let Some(leader) = self.leader() {
            self.ask(leader, Request::Stream(StreamRequest::Due));
            self.ask(leader, Request::Schedule(ScheduleRequest::Survey));
        }
        (1..=self.nodes.len() as u64).try_for_each(|node| self.measure_disk(node, self.node(node).life))
    }

    fn run_with_chores(&mut self, us: u64) -> Checked {
        let until = self.now_us + us;
        while self.now_us < until {
            self.step_with_chores()?;
        }
        Ok(())
    }

    /// Runs until `find` returns something for the leader's state.
    fn await_leader<T>(&mut self, what: &str, find: impl Fn(&Replica) -> Option<T>) -> Result<T, Violation> {
        let began = self.now_us;
        loop {
            if let Some(found) = self.leader().and_then(|leader| find(self.replica(leader)?)) {
                return Ok(found);
            }
            self.check_patience(began, what)?;
            self.step_with_chores()?;
        }
    }

    fn check_patience(&self, began: u64, what: &str) -> Checked {
        if self.now_us - began <= HEALED_US {
            return Ok(());
        }

        let balances = Vec::from_iter(self.nodes.iter().map(|node| self.replica(node.id).and_then(Replica::balance)));
        let leader = self.leader().and_then(|leader| self.node(leader).process.as_ref());
        let holds = leader.map(|process| process.replica.hold_survey().run(&process.records)).unwrap_or_default();
        let holds = Vec::from_iter(holds.into_iter().map(|hold| (hold.kind, hold.bytes)));
        violated("P14", format!("waited in vain for {what}: {balances:?}, {holds:?}"))
    }

    /// Sends a request to the leader until it has a final answer.
    fn call(&mut self, urgency: Urgency, send: impl Fn(&mut Replica, Now, RequestId)) -> Result<Reply, Violation> {
        let began = self.now_us;
        loop {
            match self.call_once(&send)? {
                Err(Rejection::DiskFull) if urgency == Urgency::Optional => return Ok(Err(Rejection::DiskFull)),
                Err(Rejection::DiskFull) if urgency == Urgency::Vital && self.is_majority_full() => {
                    violated("P14", "a consumer is refused, because the cluster has filled its disks".to_owned())?;
                }
                Err(rejection) if is_transient(&rejection) => {}
                reply => return Ok(reply),
            }

            self.check_patience(began, "a request to be accepted")?;
            self.run_with_chores(CHORES_EVERY_US / 2)?;
        }
    }

    fn call_once(&mut self, send: impl FnOnce(&mut Replica, Now, RequestId)) -> Result<Reply, Violation> {
        let leader = self.await_leader("a leader", |replica| Some(replica.id().0))?;
        self.next_request += 1;
        self.requests.push(Request::OutsideRead);
        let id = self.next_request;
        self.input(leader, |replica, now| {
            send(replica, now, RequestId(id));
            replica.flush(now);
        })?;

        let until = self.now_us + ANSWER_US;
        while self.now_us < until && !self.answered.contains_key(&id) {
            self.step_with_chores()?;
        }
        let reply = self.answered.remove(&id).unwrap_or(Err(Rejection::LostLeadership { leader: None }));
        self.stats.full_disks += u64::from(reply == Err(Rejection::DiskFull));
        Ok(reply)
    }

    /// Whether the cluster has filled a majority of its disks. P14 does not cover a disk that
    /// another program has filled.
    fn is_majority_full(&self) -> bool {
        let has_whole_disk = |node: &&Node| {
            let size = node.disk.free_bytes().ok().map(|free| free.saturating_add(node.disk.used_bytes()));
            size >= node.disk_bytes
        };
        let is_full = |node: &&Node| self.replica(node.id).is_some_and(|replica| replica.view().disk_full);
        let full = self.nodes.iter().filter(has_whole_disk).filter(is_full);
        2 * full.count() > self.nodes.len()
    }
}

fn is_transient(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::NotLeader { .. }
        | Rejection::LostLeadership { .. }
        | Rejection::Transferring
        | Rejection::KeyShareUsed { .. }
        | Rejection::Transaction(Refusal::Busy | Refusal::Rebalanced)
        | Rejection::DiskFull => true,
        Rejection::Failed(failure) => failure.code == graven_protocol::ErrorCode::Unavailable,
        _ => false,
    }
}
