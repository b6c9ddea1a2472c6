//! Retention: the leader's automatic trims, and the snapshots and streams that block them.
//!
//! # Where the code is
//!
//! - **Retention of the log**: `marks.rs` (when and how far), `stop.rs` (what is in the way),
//!   `survey.rs` (which bytes count), `requests.rs` (trims on request, and which streams need a
//!   trim). Elsewhere: `features/retention/expiry.rs`; `workers/archive/size_survey.rs` measures
//!   the log, and `disk/checkpoint.rs` deletes the trimmed part of the log after a checkpoint.

pub(crate) mod expiry;
mod lost;
pub mod marks;
mod requests;
pub mod stop;
pub mod survey;
