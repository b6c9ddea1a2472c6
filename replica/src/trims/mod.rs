//! Trims of the log, and the retention policy that triggers automatic trims.
//!
//! # Where the code is
//!
//! - **Trim, retention**: `table.rs`, `retention.rs`, `stop.rs`, `expiry.rs`. Elsewhere:
//!   `disk/checkpoint.rs` releases the log after a checkpoint, and `archive/size_survey.rs`
//!   measures the log.
//! - **Expiry of streams, groups and idempotency keys**: `idle_time.rs` (time with a leader),
//!   `retention.rs` (clocks).

pub(crate) mod expiry;
pub mod retention;
pub(crate) mod stop;
pub(crate) mod survey;
pub(crate) mod table;
