//! A running node: threads and sockets around a [`graven_replica`].
//!
//! All parts share a [`NodeContext`](context::NodeContext) and communicate through its queues and
//! views, which avoids import cycles between them.

mod archive_state;
mod background_io;
pub(crate) mod certificate;
mod context;
pub mod daemon;
mod damage;
mod disk_calls;
mod embedded;
mod errors;
mod http;
mod input;
pub(crate) mod kafka;
mod last_answer;
mod log_front;
mod log_place;
mod metrics;
mod moved_members;
mod open;
mod peer_status;
mod peers_file;
mod replica_requests;
mod service;
mod service_manager;
mod signals;
mod snapshot_readers;
mod stream_followers;
mod threads;
mod transfer;
mod write_times;

#[cfg(feature = "cli")]
pub(crate) use disk_calls::free_bytes;
pub use embedded::{
    ApplyError, Call, ClientError, Counters, LocalStream, Node, NodeError, Offset, Proposal, StateMachine,
    WriteSnapshot,
};
pub use errors::{Fatal, StartError};
pub use graven_net::server::LeaderView;
pub use graven_raft::{NodeId, Role, Term, Tick};
#[doc(inline)]
pub use graven_replica::View;
#[cfg(feature = "cli")]
pub(crate) use log_place::STDERR_FILE;
pub use metrics::{Counter, Stat};
#[cfg(feature = "cli")]
pub(crate) use open::check_may_start;
#[cfg(feature = "cli")]
pub(crate) use service::status_fields::{
    ARCHIVE_MISSING_FILES, FIELDS as STATUS_FIELDS, OLD_AUTHORITY_CLIENTS, StatusField,
};
#[cfg(feature = "cli")]
pub(crate) use threads::log as log_thread;
