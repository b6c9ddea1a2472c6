//! Transactions: appends to streams, changes of keys and cursors, and conditions, all or nothing.

/// The lowest feature level at which all nodes read entries with a command section.
pub const TRANSACTIONS_LEVEL: u32 = 10;
