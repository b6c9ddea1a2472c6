//! Retention: the leader's automatic trims, and the snapshots and streams that block them.
//!
//! `workers/archive/size_survey.rs` measures the log, and `disk/checkpoint.rs` deletes its trimmed
//! part.

pub(crate) mod expiry;
pub mod kept;
mod lost;
pub mod marks;
pub mod pause;
mod record_times;
mod requests;
pub mod stop;
pub mod survey;
