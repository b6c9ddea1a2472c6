//! Messages between nodes. Every message, replies too, carries its sender's term, so that a node
//! learns of a newer term from any message.
//!
//! An append is an [`AppendHead`] followed by frames (encoded entries), and has a network stream of
//! its own. All other messages share the control stream. Messages may be lost, duplicated, delayed
//! and reordered without harm to safety.

use serde::{Deserialize, Serialize};

use crate::types::{Index, LogId, Term};

/// A Raft message other than an append. The core trusts the transport to authenticate the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks whether the sender could win an election. Changes no node's term (thesis 9.6).
    PreVote {
        /// The sender's current term, which a pre-vote does not increase.
        term: Term,
        /// The term in which the sender would stand for election: its current term plus one.
        campaign: Term,
        /// The sender's last log entry. A voter with a more up-to-date log refuses.
        last: LogId,
    },
    /// Answer to [`Message::PreVote`]. It does not bind the voter, and nothing is persisted for it.
    PreVoteReply {
        /// The voter's current term. The receiver adopts this term if its own term is lower.
        term: Term,
        /// The term that the pre-vote was for, echoed so that stale replies are recognised.
        campaign: Term,
        /// Whether the voter would vote for the receiver.
        granted: bool,
    },
    /// Request for a vote (Raft paper 5.2). Sent only after the candidate's own term and vote are
    /// durable.
    Vote {
        /// The term of this election, in which the candidate has voted for itself.
        term: Term,
        /// The candidate's last log entry. A voter with a more up-to-date log refuses.
        last: LogId,
        /// Whether this election is a leadership transfer. If so, a voter may grant its vote even
        /// though it still hears from the leader (thesis 3.10).
        transfer: bool,
    },
    /// Answer to [`Message::Vote`]. A granted vote is sent only after it is durable.
    VoteReply {
        /// The voter's term. If it is higher than the candidate's, the candidate becomes a
        /// follower.
        term: Term,
        /// Whether the voter has durably voted for the receiver in `term`.
        granted: bool,
    },
    /// Answer to an append. A success is sent only after the acknowledged entries are durable.
    AppendReply {
        /// The follower's term. If it is higher than the leader's, the leader steps down.
        term: Term,
        /// The id of the append that is answered ([`AppendHead::request`]).
        request: u64,
        /// Echo of [`AppendHead::epoch`]. The leader increases the epoch whenever it restarts
        /// probing the follower, and ignores replies from an earlier epoch.
        epoch: u64,
        /// Whether the append passed the consistency check: the follower holds the entry that
        /// precedes the appended ones.
        success: bool,
        /// On success: the highest index up to which the follower's log is durable and matches the
        /// leader's.
        matched: Index,
        /// The follower's last log index. On a refusal, the leader uses this index to detect that
        /// the follower has lost acknowledged entries.
        last: Index,
        /// Set if the append is refused: the last entry that the follower's and the leader's logs
        /// may have in common.
        hint: Option<ConflictHint>,
    },
    /// Asserts that the sender leads `term`. Broadcast periodically, and also on demand to confirm
    /// linearizable reads.
    Heartbeat {
        /// The leader's term. A receiver in a later term replies with that later term, which makes
        /// the sender step down.
        term: Term,
        /// The leader's commit index, capped at the last index that this follower acknowledged.
        commit: Index,
        /// Sequence number of this heartbeat broadcast; restarts at 1 in each term.
        round: u64,
    },
    /// Answer to [`Message::Heartbeat`]. It confirms that the sender still followed the leader of
    /// `term` when the heartbeat arrived.
    HeartbeatReply {
        /// The follower's term. If it is higher than the leader's, the leader steps down.
        term: Term,
        /// The sequence number of the heartbeat that is answered; 0 if this reply answers no
        /// current heartbeat.
        round: u64,
        /// The follower's last log index, which may not be durable yet.
        last: Index,
        /// The highest index up to which the follower knows that its log matches this leader's. It
        /// is reset to 0 when the follower restarts.
        verified: Index,
        /// Whether the follower's disk has no space for records.
        disk_full: bool,
    },
    /// Tells a follower the new commit index, if no append is about to deliver that index. The
    /// follower does not reply.
    Commit {
        /// The leader's term. A node in a later term ignores the commit index.
        term: Term,
        /// The leader's commit index, capped at the last index that this follower acknowledged.
        commit: Index,
    },
    /// Asks the receiver to start an election at once (thesis 3.10). Ignored unless the receiver's
    /// durable log ends exactly at `last`.
    TimeoutNow {
        /// The leader's term. The receiver stands for election in the following term.
        term: Term,
        /// The leader's last log entry, which the receiver must hold durably.
        last: LogId,
    },
    /// A follower's request for a read index (thesis 6.4). The request also tells the leader that
    /// clients are reading at the follower. A request with token 0 serves only that second purpose,
    /// and gets no answer.
    ReadIndex {
        /// The follower's term. A leader of a later term refuses the read.
        term: Term,
        /// Identifies the request; the answer echoes it.
        token: u64,
    },
    /// Answer to [`Message::ReadIndex`], sent once a quorum has confirmed the leader or the read
    /// has failed.
    ReadIndexReply {
        /// The leader's term. The follower drops a reply from an earlier term.
        term: Term,
        /// Echo of the request's token, by which the follower finds the waiting read.
        token: u64,
        /// The index that the follower must apply before it answers the read; `None` if leadership
        /// could not be confirmed.
        index: Option<Index>,
    },
    /// Offers a checkpoint to a follower that needs entries which the leader's log does not hold
    /// (Raft paper 7). The follower's driver fetches the checkpoint. The leader repeats the offer
    /// until the follower answers.
    Install {
        /// The leader's term. A node in a later term ignores the offer.
        term: Term,
        /// The last log entry that the checkpoint covers. This entry is always committed.
        base: LogId,
    },
    /// Answer to the offer of a checkpoint ([`Message::Install`]). The leader then probes the
    /// follower's log again.
    InstallReply {
        /// The follower's term. The leader drops a reply from an earlier term.
        term: Term,
        /// The last entry of the offered checkpoint. Replication resumes after this entry.
        base: LogId,
        /// Whether the follower now has everything up to `base`. If not, the leader may offer the
        /// checkpoint again.
        ok: bool,
    },
    /// A follower's status report for the leader's driver: its wall clock and the snapshots that it
    /// stores. The Raft core ignores the contents.
    Report {
        /// The follower's term. If it is higher than the leader's, the leader steps down.
        term: Term,
        /// The follower's wall clock and the snapshots that it holds.
        report: Report,
    },
}

impl Message {
    /// The sender's current term, which every kind of message carries.
    #[must_use]
    pub fn term(&self) -> Term {
        match self {
            Message::PreVote { term, .. }
            | Message::PreVoteReply { term, .. }
            | Message::Vote { term, .. }
            | Message::VoteReply { term, .. }
            | Message::AppendReply { term, .. }
            | Message::Heartbeat { term, .. }
            | Message::HeartbeatReply { term, .. }
            | Message::Commit { term, .. }
            | Message::TimeoutNow { term, .. }
            | Message::ReadIndex { term, .. }
            | Message::ReadIndexReply { term, .. }
            | Message::Install { term, .. }
            | Message::InstallReply { term, .. }
            | Message::Report { term, .. } => *term,
        }
    }
}

/// A follower's status report to the leader: its wall clock and the snapshots that it stores. Raft
/// itself does not use the report.
///
/// The leader's driver also sends a report to a follower whose disk is full. The field `held` then
/// contains the index of the last entry that the leader has deleted from its log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// The follower's wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The record offset up to which the follower's state machine is saved in a durable snapshot; 0
    /// if there is no snapshot.
    pub snapshot: u64,
    /// Ids of the application snapshots that the follower holds durably. The driver also encodes
    /// other facts in this list, such as the follower's archive files and its spare disk space.
    pub held: Vec<u64>,
}

/// A follower's hint in a refused append: the last entry that its log may share with the leader's.
///
/// This is the follower's last entry whose index and term do not exceed those of the append's
/// `prev`. The hint lets the leader skip a whole conflicting term per round trip (Raft paper 5.3,
/// end).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictHint {
    /// The last entry that the follower's log may share with the leader's.
    pub at: LogId,
    /// The index of the follower's first entry with the term `at.term`.
    pub first: Index,
}

/// Header of an append (`AppendEntries`). The entries follow it on the network, encoded as frames.
///
/// The driver builds it from [`crate::Output::Append`] and adds the frames; the receiver's driver
/// lists the entries in the frames. An append may arrive twice, late, or never.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendHead {
    /// The leader's term. A node in a later term refuses the append.
    pub term: Term,
    /// The entry that precedes the appended ones (`prevLogTerm` and `prevLogIndex` in the Raft
    /// paper).
    pub prev: LogId,
    /// The running hash of the leader's log up to `prev`; zero when unknown. The follower's driver
    /// compares this hash with the hash of its own log; the Raft core ignores the field.
    pub prev_chain: u64,
    /// The leader's commit index, which may be higher than the index of the last entry in this
    /// append.
    pub commit: Index,
    /// Identifies this append; the answer echoes it.
    pub request: u64,
    /// A counter that grows each time the leader restarts probing this follower. The reply echoes
    /// the counter, so that the leader can ignore stale replies.
    pub epoch: u64,
}
