//! Admission control for disk space. New data is refused before a disk is full, so that the cluster
//! has room for its own work.
//!
//! | state | when | the leader accepts |
//! |---|---|---|
//! | roomy | the free bytes exceed the obligations | everything |
//! | tight | they do not | everything that finishes work or frees space: see [`Demand`] |
//! | full | no segment can be allocated | a few commands that free space: see `reserve` |
//!
//! `account` decides what is admitted, `obligations` says what must stay free, and a `HoldSurvey`
//! lists what keeps old data. The state *full* is tracked by [`graven_raft::ClusterSpace`].
//! Reasons: `docs/decisions/space.md`.
//!
//! # Where the code is
//!
//! - **Disk space**: `account.rs` (what is admitted), `obligations.rs`; `workers/holds` (advice);
//!   pressure in `workers/archive/steps.rs`. Elsewhere: measured in `node/src/threads/log.rs` and
//!   `wal/src/space/quota.rs`; `node/src/service/storage/space.rs`.

pub(crate) mod account;
mod hidden_room;
pub(crate) mod obligations;
pub(crate) mod reserve;
mod watch;
mod written;

pub use account::{Balance, Demand};
pub use obligations::Measurement;
