//! Operations on the files that every node must keep beside its log: named snapshots, the saved
//! state of an embedded state machine, and the archive.

use serde::{Deserialize, Serialize};

use crate::MemberChange;
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Whether a copy of the log suffices to rebuild an embedded state machine. The copy has the
/// records from the offset `log_front` on, and its saved state, if any, covers those before
/// `state_offset`. The rule is the same for a member, a data directory and a backup.
#[must_use]
pub fn rebuilds_machine(state_offset: Option<u64>, log_front: u64) -> bool {
    state_offset.unwrap_or(0) >= log_front
}

/// Asks a node whether it has the checkpoint with which a backup of its log would begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanBeginBackup;

impl Operation for CanBeginBackup {
    const NAME: &'static str = "inventory.backup";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = bool;
}

/// Asks the leader which snapshots, named or of the embedded state machine, have too few copies. A
/// snapshot is listed if no majority of the voters has it, or if a running member lacks it. The
/// reply also lists a checkpoint that a follower needs and that the leader has lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListShortfalls;

impl Operation for ListShortfalls {
    const NAME: &'static str = "inventory.shortfalls";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<Shortfall>;
}

/// A snapshot or a checkpoint of which the cluster has too few copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// A description of the snapshot or checkpoint for the user, such as `the snapshot orders`.
    pub item: String,
    /// The number of running voters that have a copy.
    pub copies: u64,
    /// The number of voters in the cluster, whether they are running or not.
    pub voters: u64,
    /// Whether no running member has a copy, not even a learner.
    pub is_lost: bool,
    /// The names of the running members, learners included, that report having no copy.
    pub lacking: Vec<String>,
    /// Whether the missing file is a checkpoint that the leader must send to a follower. Only the
    /// leader's own copy matters then, so `copies` is 0 even if other members have the checkpoint.
    pub is_checkpoint: bool,
}

/// A membership change that proceeds even if a snapshot or an archive file is missing on every
/// running member, or if too few of the new voters run the cluster's embedded state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAllowingLoss(pub MemberChange);

impl Operation for ChangeAllowingLoss {
    const NAME: &'static str = "members.allow_loss";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// Clears the record that the cluster has an embedded state machine. Backups and changes of voters
/// then no longer need its state. Is refused while a member runs a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgetMachine;

impl Operation for ForgetMachine {
    const NAME: &'static str = "members.forget_machine";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}
