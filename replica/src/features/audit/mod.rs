//! The audit log.
//!
//! # Where the code is
//!
//! - **Audit log**: `table.rs`; the lines in each node's log: `operator_log.rs`. Elsewhere:
//!   `node/src/service/access/audit.rs`.

pub mod commands;
pub mod table;
