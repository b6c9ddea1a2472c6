//! Leaders with simulated followers and disk that answer at once, to measure only the leader's own
//! work.

use bytes::Bytes;
use graven::config::Retention;
use graven::members::{Member, MemberRole, Members, NEWEST_LEVEL};
use graven::replica::StatesKept;
use graven::replica::disk::jobs::{DiskReport, Saved};
use graven::replica::{Answer, Effect, Now, RING_BYTES, Replica, ReplicaConfig, RequestId, Restored};
use graven_frame::{Body, Chain, Frame, FrameError, Group, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
use graven_raft::{
    Config, Core, EntryKind, EntryMeta, HardState, Index, Membership, Message, NodeId, Output, Report, Term, Tick,
};
use graven_wal::{FreeSpace, LogBase};

/// A replica that is the leader.
#[derive(Debug)]
pub struct Leader {
    replica: Replica,
    now: Now,
    request: u64,
    /// One session per client, with its next sequence number.
    sessions: Vec<(u64, u64)>,
    /// Followers' replies that the replica has not received yet.
    replies: Vec<(NodeId, Message)>,
    acknowledged: u64,
}

impl Leader {
    /// The leader of a cluster of `nodes`, with one session for each of `clients`.
    ///
    /// # Panics
    /// If it is not elected, which would be a bug in graven.
    #[must_use]
    pub fn new(nodes: u64, clients: u64) -> Leader {
        let now = Now { tick: Tick(0), wall_ms: 1 };
        let replies = Vec::new();
        let sessions = Vec::new();
        let mut leader = Leader { replica: replica(nodes, now), now, request: 0, sessions, replies, acknowledged: 0 };
        while !leader.replica.leads() {
            leader.now.tick = leader.replica.next_deadline().expect("an election is due");
            leader.replica.tick(leader.now);
            leader.settle();
        }
        // Until it has heard their clocks it takes no appends.
        let report = Report { wall_ms: now.wall_ms, ..Report::default() };
        for node in 2..=nodes {
            let message = Message::Report { term: leader.replica.view().term, report: report.clone() };
            leader.replica.receive(leader.now, NodeId(node), message);
        }
        leader.settle();
        for _ in 0..clients {
            leader.request += 1;
            leader.replica.open_session(leader.now, RequestId(leader.request));
            leader.settle();
        }
        assert_eq!(leader.sessions.len() as u64, clients, "not every session was opened");
        leader
    }

    /// The next append of each client: one record of `record_bytes`.
    #[must_use]
    pub fn next_groups(&mut self, record_bytes: usize) -> Vec<Group> {
        let payload = vec![7; record_bytes];
        let next = |(session, sequence): &mut (u64, u64)| {
            let mut builder = GroupBuilder::new();
            builder.push(&[], &payload).expect("within the size limits");
            let header =
                GroupHeaderSpec { session: Some(*session), sequence: Some(*sequence), ..GroupHeaderSpec::default() };
            *sequence += 1;
            builder.finish(header)
        };
        self.sessions.iter_mut().map(next).collect()
    }

    /// Runs appends through the replica, until disk and followers have answered and the clients are
    /// acknowledged. Returns the number of acknowledged records.
    #[inline(never)]
    pub fn append(&mut self, groups: Vec<Group>) -> u64 {
        // Advance the clock, because the replica may keep an entry open for clients that append at
        // short intervals.
        self.now.tick = self.now.tick.after(1_000);
        for (client, group) in (1..).zip(groups) {
            self.request += 1;
            self.replica.append_of(client, RequestId(self.request), group);
        }
        self.replica.flush(self.now);
        self.acknowledged = 0;
        self.settle();
        self.acknowledged
    }

    /// Performs all effects of the replica until there are none.
    fn settle(&mut self) {
        loop {
            let mut written = None;
            while let Some(effect) = self.replica.poll() {
                match effect {
                    Effect::Disk(job) => written = Some(job.sequence),
                    Effect::SendAppend { to, head, frames } => {
                        let matched = head.prev.index + frames.len() as u64;
                        self.replies.push((to, appended(head.term, head.request, head.epoch, matched)));
                    }
                    Effect::Send { to, message } => {
                        self.replies.extend(agreed(&message).map(|answer| (to, answer)));
                    }
                    Effect::Answer { answer: Ok(Answer::Appended(placed)), .. } => {
                        self.acknowledged += u64::from(placed.count);
                    }
                    Effect::Answer { answer: Ok(Answer::SessionOpened { session }), .. } => {
                        self.sessions.push((session, 1));
                    }
                    Effect::Answer { answer: Err(rejection), .. } => panic!("refused: {rejection:?}"),
                    _ => {}
                }
            }

            if written.is_none() && self.replies.is_empty() {
                return;
            }

            if let Some(sequence) = written {
                let report =
                    DiskReport { sequence, room: FreeSpace::unlimited(), waits: false, saved: Saved::default() };
                self.replica.disk_done(self.now, report);
            }
            for (from, message) in self.replies.drain(..) {
                self.replica.receive(self.now, from, message);
            }
        }
    }
}

/// A protocol core that leads three nodes.
#[derive(Debug)]
pub struct CoreLeader {
    core: Core,
    now: Tick,
    replies: Vec<(NodeId, Message)>,
}

impl CoreLeader {
    /// A core that has been elected.
    ///
    /// # Panics
    /// If it is not elected, which would be a bug in graven.
    #[must_use]
    pub fn new() -> CoreLeader {
        let voters = Membership::of_voters((1..=3).map(NodeId));
        let restored = graven_raft::Restored {
            hard_state: HardState { term: Term(1), vote: None },
            first: Index(1),
            term_runs: vec![(Term(1), Index(1))],
            last: Index(1),
            memberships: vec![(Index(1), voters)],
            commit: Index(1),
            applied: Index(1),
            ..graven_raft::Restored::default()
        };
        let mut leader = CoreLeader {
            core: Core::new(Config::new(NodeId(1), 1), restored, Tick(0)),
            now: Tick(0),
            replies: Vec::new(),
        };
        while leader.core.role() != graven_raft::Role::Leader {
            leader.now = leader.core.next_deadline().expect("an election is due");
            leader.core.tick(leader.now);
            leader.settle();
        }
        leader
    }

    /// Proposes an entry and commits it with the followers' acknowledgements. Returns the commit
    /// index.
    pub fn commit_one(&mut self) -> u64 {
        self.core.propose(self.now, EntryMeta::plain(EntryKind::Records, 400)).expect("it leads");
        self.settle();
        self.core.commit().0
    }

    fn settle(&mut self) {
        loop {
            let mut written = Vec::new();
            let mut committed = None;
            while let Some(output) = self.core.poll() {
                match output {
                    Output::Persist(write) => written.push((write.term, write.last)),
                    Output::Append { to, last, request, epoch, term, .. } => {
                        self.core.sent(self.now, to, request, last, 400, epoch);
                        self.replies.push((to, appended(term, request, epoch, last)));
                    }
                    Output::Send { to, message } | Output::SendAfterPersist { to, message } => {
                        self.replies.extend(agreed(&message).map(|answer| (to, answer)));
                    }
                    Output::Commit { up_to } => committed = Some(up_to),
                    _ => {}
                }
            }

            if let Some(index) = committed {
                self.core.applied(self.now, index);
            }
            if written.is_empty() && self.replies.is_empty() {
                return;
            }

            for (term, last) in written {
                self.core.durable(self.now, term, last);
            }
            for (from, message) in self.replies.drain(..) {
                self.core.receive(self.now, from, message);
            }
        }
    }
}

impl Default for CoreLeader {
    fn default() -> CoreLeader {
        CoreLeader::new()
    }
}

fn appended(term: Term, request: u64, epoch: u64, matched: Index) -> Message {
    Message::AppendReply { term, request, epoch, success: true, matched, last: matched, hint: None }
}

/// A voter's consent to a pre-vote or vote.
fn agreed(message: &Message) -> Option<Message> {
    match *message {
        Message::PreVote { term, campaign, .. } => Some(Message::PreVoteReply { term, campaign, granted: true }),
        Message::Vote { term, .. } => Some(Message::VoteReply { term, granted: true }),
        _ => None,
    }
}

fn replica(nodes: u64, now: Now) -> Replica {
    let member = |id| Member {
        id,
        name: format!("n{id}"),
        peer_address: format!("127.0.0.1:{id}"),
        client_address: format!("127.0.0.1:{id}"),
        incarnation: [1; 16],
        role: MemberRole::Voter,
    };
    let members = Members { nodes: (1..=nodes).map(member).collect(), feature_level: NEWEST_LEVEL };

    let body = Body::from_chunks(vec![Bytes::from(members.encode().expect("within the size limits"))]);
    let spec = HeaderSpec { kind: Kind::Membership, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 1 };
    let crc = body.crc();
    let first = Frame::seal(spec, Chain::START, body, crc);

    let restored = Restored {
        hard_state: HardState { term: Term(1), vote: None },
        base: LogBase::default().into(),
        term_runs: vec![(Term(1), Index(1))],
        known_commit: Index(1),
        last_index: Index(1),
        checkpoint: None,
        kept: Vec::new(),
        waypoints: Vec::new(),
        snapshots: Vec::new(),
        states: StatesKept::default(),
    };

    let config = ReplicaConfig {
        raft: Config::new(NodeId(1), 1),
        ring_bytes: RING_BYTES,
        state_machine: false,
        cluster: 1,
        checkpoint_bytes: u64::MAX,
        recovering: None,
        retention: Retention::default(),
        level_wait: std::time::Duration::ZERO,
    };
    Replica::new(config, &restored, [Ok::<_, Unreadable>(first)], now).expect("valid log")
}

/// The error type of an unreadable log, which does not occur here.
#[derive(Debug)]
struct Unreadable;

impl From<FrameError> for Unreadable {
    fn from(_: FrameError) -> Unreadable {
        Unreadable
    }
}

impl From<graven::replica::StateError> for Unreadable {
    fn from(_: graven::replica::StateError) -> Unreadable {
        Unreadable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_append_is_acknowledged_by_one_node_and_by_three() {
        for nodes in [1, 3] {
            let mut leader = Leader::new(nodes, 5);
            for _ in 0..3 {
                let groups = leader.next_groups(10);
                assert_eq!(leader.append(groups), 5, "{nodes} nodes");
            }
        }
    }

    #[test]
    fn every_proposal_is_committed() {
        let mut leader = CoreLeader::new();
        let first = leader.commit_one();
        assert_eq!(leader.commit_one(), first + 1);
    }
}
