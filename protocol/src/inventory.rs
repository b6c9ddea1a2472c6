//! What every node must keep beside its log: named snapshots, the state of an embedded machine, and
//! the archive.

use serde::{Deserialize, Serialize};

use crate::MemberChange;
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Asks the leader for the snapshots and states that fewer than a majority of the voters has, or
/// that a running member lacks, and for a lost checkpoint that a follower needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListShortfalls;

impl Operation for ListShortfalls {
    const NAME: &'static str = "inventory.shortfalls";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<Shortfall>;
}

/// An item with too few copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The item in words, such as `the snapshot orders`.
    pub item: String,
    /// The number of running voters that have it.
    pub copies: u64,
    /// The number of all voters.
    pub voters: u64,
    /// Whether no running member has it, not even a learner.
    pub is_lost: bool,
    /// The names of the running members that report that they lack it, learners included.
    pub lacking: Vec<String>,
    /// Whether the item is the checkpoint that the leader needs for a follower. The copies of other
    /// members are not counted then.
    pub is_checkpoint: bool,
}

/// A membership change that does not wait for items that no running member has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAllowingLoss(pub MemberChange);

impl Operation for ChangeAllowingLoss {
    const NAME: &'static str = "members.allow_loss";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}
