//! The usage of the replicated tables that all callers share.

use serde::{Deserialize, Serialize};

use crate::access::Role;
pub use crate::levels::SHARED_SESSIONS_LEVEL;
use crate::operation::{Operation, Semantics};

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
