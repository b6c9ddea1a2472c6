//! The leader's append path: queueing, group commit, deduplication and replies.

pub(crate) mod draft;
pub(crate) mod fair_queue;
pub mod idempotency_keys;
pub(crate) mod key_shares;
pub(crate) mod low_watermark;
pub(crate) mod pending_replies;
pub(crate) mod pipeline;
pub(crate) mod placed;
pub(crate) mod proposals;
pub mod retries;
pub mod sessions;
pub(crate) mod stage_times;
