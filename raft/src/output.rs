//! Actions that the core asks its driver to perform, in the order in which [`crate::Core::poll`]
//! returns them.

use std::ops::RangeInclusive;

use crate::message::Message;
use crate::types::{HardState, Index, LogId, NodeId, Role, Term, Tick};

/// One action for the driver, fetched by [`crate::Core::poll`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a message at once. Its content does not depend on any unsynced write.
    Send {
        /// The receiving peer.
        to: NodeId,
        /// The driver may lose this message, but must not alter it.
        message: Message,
    },
    /// Send a message once all earlier `Persist` outputs are durable. Used for votes, requests for
    /// votes and acknowledgements of appends.
    SendAfterPersist {
        /// The candidate, voter or leader that receives the message.
        to: NodeId,
        /// If an earlier disk write fails, this message must never be sent.
        message: Message,
    },
    /// Encode the no-op entry with which a new leader begins its term. A `Persist` for that entry
    /// follows.
    Noop {
        /// The term and index to put into the header of the no-op entry.
        id: LogId,
    },
    /// Write the hard state and entries to disk, sync, then call [`crate::Core::durable`]. Each
    /// write needs exactly one such call, in the order of the writes.
    Persist(Write),
    /// Send a follower an append that starts with the entry at index `first`, then call
    /// [`crate::Core::sent`] exactly once.
    ///
    /// Stop at `max_bytes`, but always include the first entry, however large. If `first > last`,
    /// send the append without entries, as a probe.
    Append {
        /// The receiving follower, which may be a learner.
        to: NodeId,
        /// The entry before `first`.
        prev: LogId,
        /// The index of the first entry to send: `prev.index + 1`.
        first: Index,
        /// The index of the last entry that may be sent. The driver may stop earlier.
        last: Index,
        /// Size limit for this append: the free part of the follower's flow-control window, at most
        /// [`crate::Config::max_append_bytes`].
        max_bytes: u64,
        /// The leader's commit index; copy it to [`crate::AppendHead::commit`].
        commit: Index,
        /// The id of this append; copy it to [`crate::AppendHead::request`] and pass it to
        /// [`crate::Core::sent`].
        request: u64,
        /// A counter by which the leader recognises stale replies; copy it to
        /// [`crate::AppendHead::epoch`].
        epoch: u64,
        /// The leader's term when this append was requested; copy it to
        /// [`crate::AppendHead::term`]. Do not use the core's current term, which may be higher by
        /// the time the append is sent.
        term: Term,
    },
    /// The entries up to `up_to` are committed and may be applied. Some may not be durable on this
    /// node yet.
    Commit {
        /// The new commit index, inclusive. It never decreases.
        up_to: Index,
    },
    /// This node's role, its term, or the leader that it knows of has changed.
    Role {
        /// The current role, which may be the same as before.
        role: Role,
        /// The current term, which may not be durable yet.
        term: Term,
        /// The leader of this term, when known.
        leader: Option<NodeId>,
    },
    /// A linearizable read is confirmed. Answer it once the state machine has applied `index`.
    ReadReady {
        /// The id given to [`crate::Core::read`].
        id: u64,
        /// The read index. Apply the log at least up to it before answering the read.
        index: Index,
    },
    /// A linearizable read failed, for example by a timeout or a change of leader. It may be
    /// retried.
    ReadFailed {
        /// The id given to [`crate::Core::read`].
        id: u64,
    },
    /// The entry at index `from` and all later entries were removed from the log. A `Persist` with
    /// their replacements follows, unless a checkpoint replaced the whole log.
    Truncated {
        /// The index of the first removed entry; all later entries were removed too.
        from: Index,
    },
    /// A leadership transfer ended: a new leader is known, or the transfer has timed out.
    TransferDone {
        /// The node that was asked to take over.
        to: NodeId,
        /// Whether the target became the leader.
        ok: bool,
    },
    /// A follower needs entries that this leader has compacted away. Offer it a checkpoint with
    /// [`crate::Core::offer_install`], and repeat the offer until the follower leaves
    /// [`crate::ProgressState::Snapshot`].
    SnapshotNeeded {
        /// The follower that needs a checkpoint. It gets no appends until it has answered the
        /// leader's offer of a checkpoint.
        to: NodeId,
    },
    /// The leader offers a checkpoint that this node needs: fetch it, install it, report
    /// [`crate::Core::installed`], and answer with [`crate::Core::answer_install`].
    InstallOffered {
        /// The leader that offered the checkpoint. Send the answer to this node.
        from: NodeId,
        /// The last entry that the checkpoint covers.
        base: LogId,
    },
    /// A problem to report to the operator. Some alarms also require the driver to stop the node.
    Alarm(Alarm),
}

/// Data to make durable in one sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// Term and vote, if they changed. Write them before the entries.
    pub hard_state: Option<HardState>,
    /// The indexes of the entries to write. If the range starts within the log on disk, it replaces
    /// the log from there on.
    pub entries: Option<RangeInclusive<Index>>,
    /// The term in which this write was issued. Pass it back to [`crate::Core::durable`].
    pub term: Term,
    /// The last log index when this write was issued. Pass it back to [`crate::Core::durable`].
    pub last: Index,
}

/// A problem that the operator must learn of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alarm {
    /// A disk write has stayed unsynced for [`crate::Config::disk_stall_us`]. If this node leads,
    /// the core may hand over leadership. The driver only logs the alarm.
    DiskStalled {
        /// When the oldest unsynced write was handed to the driver.
        since: Tick,
    },
    /// A write has been in flight for [`crate::Config::disk_dead_us`]. The driver ends the process.
    DiskDead {
        /// When the oldest unsynced write was handed to the driver.
        since: Tick,
    },
    /// A follower lost entries that it had acknowledged as durable. The follower does not count
    /// towards the commit quorum until it has those entries again.
    FollowerLostEntries {
        /// The follower whose log is now shorter than it had acknowledged.
        node: NodeId,
        /// The last index that the follower had acknowledged as durable.
        matched: Index,
        /// The follower's last log index now, which is below `matched`.
        last: Index,
    },
    /// A leader's entry contradicts an entry that is committed on this node. The core has changed
    /// nothing, and the driver must stop the node.
    Diverged {
        /// The leader that sent the conflicting entry; this node's own id if the conflict is with
        /// an installed checkpoint.
        from: NodeId,
        /// The log index at which the received entry and the committed one differ.
        index: Index,
        /// The term of the committed entry; `None` if this node's log does not hold that index.
        ours: Option<Term>,
        /// The term of the received entry that conflicts with the committed one.
        theirs: Term,
    },
    /// Two nodes claim to lead the same term. The driver stops this node; nothing was changed.
    TwoLeaders {
        /// The term that has two leaders. It is this node's current term.
        term: Term,
        /// The second node that claimed to lead the term.
        other: NodeId,
    },
    /// A received message is self-contradictory or contradicts this node's state, so the core
    /// dropped the message.
    Malformed {
        /// The peer that sent the message; this node's own id for an invalid call by the driver.
        from: NodeId,
        /// What is wrong with the message, as text for the operator.
        what: &'static str,
    },
}
