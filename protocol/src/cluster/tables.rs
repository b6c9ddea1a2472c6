//! Reports on how full the replicated tables (keys, locks, cursors and so on) are. All clients
//! share the capacity of these tables.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Reports how full each replicated table is, according to the node that answers.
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
    /// The table's name. If it ends with `_bytes`, then `used` and `limit` count bytes; otherwise
    /// they count rows.
    pub name: String,
    /// The rows or bytes in use.
    pub used: u64,
    /// The table's capacity in rows or bytes, for all clients together.
    pub limit: u64,
    /// Whether a full table evicts idle rows instead of refusing new ones.
    pub evicts: bool,
}
