//! Findings about nearly full replicated tables (keys, locks and so on), which all clients share.

use graven_protocol::tables::TableUsage;

use super::{Findings, Level};

/// Warns of each replicated table that is at least three quarters full. Such a table refuses
/// additions from clients that exceed their quota. Skips tables that evict idle rows, because those
/// are full in normal use.
pub(super) fn judge(tables: &[TableUsage], found: &mut Findings) {
    for TableUsage { name, used, limit, evicts } in tables {
        if *evicts || *used < limit / 4 * 3 {
            continue;
        }

        let what = format!("the table {name} holds {used} of {limit}, so additions may be refused");
        let advice = if name == "idempotency_keys" {
            "let HTTP writers use append sessions, as the current clients do, or append more records per request"
        } else {
            "delete what is no longer needed"
        };
        found.add(Level::Warning, "table_full", None, what, advice);
    }
}
