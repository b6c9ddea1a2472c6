//! Alarms: conditions that need an operator's attention, and their log messages.

use std::fmt;

use graven_frame::FrameError;
use graven_raft::{Index, NodeId};

/// A condition that needs an operator's attention. In the variants, `index` is the index of the log
/// entry concerned.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Alarm {
    /// This node and `peer` have different log entries with the same index and term. This node
    /// stops accepting entries and serving requests until it has asked the other members which
    /// entry they have.
    Differs { index: u64, peer: NodeId },
    /// This node's log differs from the log of `peer` at `index`, and no majority of the voters
    /// confirms this node's entry. This node must stop.
    Diverged { index: u64, peer: NodeId, standing: Standing },
    /// This node's log differs from the log of its leader `peer` at `index`, and a majority of the
    /// voters has this node's entry. This node continues and ignores that leader.
    OddLeader { index: u64, peer: NodeId },
    /// A peer sent log entries that are not contiguous, so this node dropped them.
    BadAppend { peer: NodeId, reason: &'static str },
    /// A message from `peer` was dropped, because it contradicts itself or this node's state.
    BadMessage { peer: NodeId, reason: &'static str },
    /// `peer` claims to lead `term`, but this node knows that a different node leads that term.
    TwoLeaders { peer: NodeId, term: u64 },
    /// A follower lost entries that it had acknowledged. The follower does not count towards the
    /// commit quorum until it has those entries again.
    LostEntries {
        peer: NodeId,
        /// The last entry that the follower had acknowledged.
        acknowledged: u64,
        /// The last entry that the follower's log has now.
        last: u64,
    },
    /// The checkpoint that `peer` offered could not be fetched. The leader will repeat its offer.
    NotFetched { peer: NodeId, index: u64 },
    /// This node's disk has no space for the checkpoint that it needs to catch up. To make space,
    /// the node deletes the trimmed part of its log.
    NoRoomForCheckpoint { index: u64 },
    /// This node abandons the checkpoint that it was fetching, and fetches a newer one. A new
    /// leader has already deleted the entries that follow the old checkpoint.
    FetchStartsOver {
        /// The node that offered the old checkpoint, and that checkpoint's last index.
        from: (NodeId, u64),
        /// The node that offers the new checkpoint, and that checkpoint's last index.
        to: (NodeId, u64),
    },
    /// This leader restarts a follower's catch-up with a newer checkpoint, because the leader no
    /// longer keeps the log entries that follow the previously offered checkpoint.
    TransferStartsOver {
        peer: NodeId,
        index: u64,
        /// The reason for restarting the checkpoint transfer, as text for the operator.
        why: &'static str,
    },
    /// A write to the log has been pending for `for_ms`. If this node leads, it hands over
    /// leadership.
    DiskSlow { for_ms: u64 },
    /// A write has been in flight for so long that the process must exit.
    DiskStalled,
}

/// The alarm for a log entry that has passed validation, but cannot be applied to the sessions, the
/// tables or the members. It is no variant of [`Alarm`], because programs may match that released
/// enum exhaustively.
#[derive(Debug, thiserror::Error)]
#[error(
    "entry {index} was accepted, but cannot be applied: {cause}. This node's tables may now differ from its log; keep \
     its data directory, and report this bug"
)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NotApplied {
    pub index: Index,
    pub cause: FrameError,
}

/// The result of asking the other voters which log is right, after this node's log was found to
/// differ from the leader's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// A majority of the voters has a different entry than this node, so this node's log is wrong.
    Odd,
    /// No majority of the voters confirmed this node's log or the leader's, so an operator must
    /// find out which log is wrong.
    Untold,
}

impl Alarm {
    /// The text that is logged for this alarm. `name` returns the display name of a node.
    pub fn describe(&self, name: impl Fn(NodeId) -> String) -> String {
        match self {
            Alarm::Differs { index, peer } => format!(
                "the log differs from that of {} at entry {index}, where both must be equal; this node serves nothing and does not \
                 vote until the other members have reported their entry",
                name(*peer)
            ),
            Alarm::Diverged { index, peer, standing: Standing::Odd } => format!(
                "the log differs from that of {} at entry {index}, where both must be equal, and a majority of the voters has \
                 a different entry than this node, which stops. Keep its data directory to investigate the cause",
                name(*peer)
            ),
            Alarm::Diverged { index, peer, standing: Standing::Untold } => format!(
                "the log differs from that of {} at entry {index}, where both must be equal, and the other members could not \
                 confirm either log, so this node stops. Compare the output of `graven wal inspect --entries` for that entry on \
                 every node before you replace one",
                name(*peer)
            ),
            Alarm::OddLeader { index, peer } => format!(
                "a majority of the voters has the same entry {index} as this node, but the log of {} differs. This node \
                 ignores it and continues; the differing node stops when the next leader contacts it",
                name(*peer)
            ),
            Alarm::BadAppend { peer, reason } => format!("an append from {} was dropped: {reason}", name(*peer)),
            Alarm::BadMessage { peer, reason } => format!(
                "a message from {} was dropped: {reason}; if this happens again, run the same version on both nodes",
                name(*peer)
            ),
            Alarm::TwoLeaders { peer, term } => format!(
                "{} claims to lead term {term}, which another node leads; its messages are dropped. Check that no data directory was \
                 copied from one node to another or restored from an older copy",
                name(*peer)
            ),
            Alarm::LostEntries { peer, acknowledged, last } => format!(
                "{} lost entries that it had acknowledged: its log ends at entry {last}, but it had acknowledged entry \
                 {acknowledged}; they are sent again. Check its disk",
                name(*peer)
            ),
            Alarm::NotFetched { peer, index } => {
                format!("the checkpoint at entry {index} could not be fetched from {}; the transfer is retried", name(*peer))
            }
            Alarm::NoRoomForCheckpoint { index } => format!(
                "the disk is full: there is no space for the checkpoint at entry {index}, which this node needs to catch up. The \
                 trimmed part of its log is removed first; if the disk stays full, free space on it"
            ),
            Alarm::FetchStartsOver { from: (before, old), to: (now, new) } => format!(
                "the transfer of the checkpoint at entry {old} starts over with the one at entry {new}: {} now leads instead of \
                 {}, and has removed the entries after the old checkpoint",
                name(*now),
                name(*before)
            ),
            Alarm::TransferStartsOver { peer, index, why } => format!(
                "the transfer of the checkpoint at entry {index} to {} starts over with a newer one: {why}",
                name(*peer)
            ),
            Alarm::DiskSlow { for_ms } => format!(
                "a write to the log has been pending for {for_ms} ms; a leader hands over if the other nodes are much \
                 faster. Check the disk if this happens again"
            ),
            Alarm::DiskStalled => {
                "a write to the log has been pending for half a minute, so this node stops; check the disk, then start the \
                 node again"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|node| format!("node {}", node.0)))
    }
}
