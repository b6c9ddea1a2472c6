//! The usage of the replicated tables that all callers share.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// The lowest feature level at which the session table has shares by caller, and at which HTTP
/// offers append sessions.
pub const SHARED_SESSIONS_LEVEL: u32 = 13;

/// Reports how full each table is, from the state of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeTables;

impl Operation for DescribeTables {
    const NAME: &'static str = "tables.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<TableUsage>;
}

/// The usage of one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableUsage {
    /// The table's name. It ends with `_bytes` unless the table counts rows.
    pub name: String,
    /// The rows or bytes in use.
    pub used: u64,
    /// The limit for all callers together.
    pub limit: u64,
    /// Whether a full table evicts idle rows instead of refusing new ones.
    pub evicts: bool,
}
