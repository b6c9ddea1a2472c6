//! A running node: threads and sockets around a [`graven_replica`].
//!
//! All parts share a [`NodeContext`](context::NodeContext) and communicate through its queues and
//! views, which avoids import cycles between them.

mod ask;
mod background_io;
mod budget;
pub(crate) mod certificate;
mod context;
pub mod daemon;
mod daemon_options;
mod damage;
mod disk_calls;
mod embedded;
mod embedded_node;
mod errors;
mod handle;
mod http;
mod input;
pub(crate) mod kafka;
mod last_answer;
mod log_place;
mod machine_files;
mod metrics;
mod moved_members;
mod open;
mod peers_file;
mod refused;
mod replica_requests;
mod service;
mod service_manager;
mod signals;
mod start;
mod threads;
mod transfer;

#[cfg(feature = "cli")]
pub(crate) use disk_calls::free_bytes;
pub use embedded::{ApplyError, Counters, LocalStream, NodeError, Offset, Proposal, StateMachine, WriteSnapshot};
pub use embedded_node::{Call, ClientError, Node};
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
