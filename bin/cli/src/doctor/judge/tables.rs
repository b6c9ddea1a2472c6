//! Findings about the tables that all callers share.

use graven_protocol::tables::TableUsage;

use super::{Found, Level};

/// Warns of a table that is three quarters full, because it then refuses callers that exceed their
/// share. Skips tables that evict idle rows, which are full in normal use.
pub(super) fn judge(tables: &[TableUsage], found: &mut Found) {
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
