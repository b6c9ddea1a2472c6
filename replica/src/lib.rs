//! One cluster node as a deterministic state machine, without threads, sockets or clocks.
//!
//! [`Replica`] holds the Raft core, the in-memory view of the log, the session table and pending
//! client requests. Inputs change its state (messages, requests, completed disk jobs, time);
//! [`Replica::poll`] drains the effects. The replica does no I/O: it emits [`DiskJob`]s in order
//! and receives their completions. The daemon carries inputs and effects between threads; the
//! simulator runs the same code on a simulated clock, network and disk.
//!
//! The replica keeps the promises to clients:
//!
//! - an append is acknowledged when its entry is committed, and a node counts towards a commit only
//!   after its own fsync;
//! - votes, vote requests and acknowledgements are sent only after the disk job that they depend on
//!   has completed;
//! - received frames are checked against the log's hash chain before the core processes them;
//! - readers see an entry once it is committed and durable on this node.
//!
//! [`features`] has what is built on the replicated log, such as streams, locks and the archive.
//! [`workers`] has the code that blocks on a disk or a bucket, which the host runs on other
//! threads. Everything else is the replicated log itself.

pub(crate) mod alarm;
pub mod append;
pub mod background;
#[cfg(test)]
mod bounded_work;
pub(crate) mod clock;
pub(crate) mod codec;
pub mod commands;
pub mod config;
pub(crate) mod context;
pub mod disk;
pub mod effect;
pub(crate) mod entry;
pub mod features;
pub mod histories;
pub mod id_map;
pub(crate) mod leadership;
pub mod log_view;
pub mod membership;
pub(crate) mod offsets;
pub(crate) mod operator_log;
pub(crate) mod propose;
pub(crate) mod replica;
pub mod replicate;
pub(crate) mod requests;
pub(crate) mod shared_map;
pub mod shares;
pub mod space;
pub(crate) mod status;
pub mod tables;
#[cfg(test)]
pub(crate) mod testing;
pub mod trims;
pub mod workers;

pub use append::stage_times::Stages;
pub use commands::queue::Command;
pub use config::{ReplicaConfig, Retention};
pub use disk::checkpoint::StateError;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use disk::checkpoint::state_again;
pub use disk::restored::{DurableCheckpoint, LostEnd, Restored, StatesKept};
pub use effect::{
    Alarm, Answer, Compare, DiskJob, Effect, Fetch, FileOp, Load, NotApplied, Now, Rejection, RequestId, Standing, View,
};
pub use leadership::Placement;
pub use offsets::{LogOffset, LogPosition, StreamOffset};
pub use replica::{RING_BYTES, Replica};
#[doc(hidden)]
pub use status::Footprint;
pub use trims::losses::{LogTrim, Loss as TrimLoss};
