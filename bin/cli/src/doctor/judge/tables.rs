//! Findings about the tables that all callers share.

use graven_protocol::tables::TableUsage;

use super::{Found, Level};

/// Warns from three quarters on, where callers beyond their share are refused. A table that evicts
/// idle rows is full in normal use.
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
