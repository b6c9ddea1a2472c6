#![doc = include_str!("../README.md")]
//!
//! # Modules
//!
//! | part | module | content |
//! |---|---|---|
//! | Raft's transport, in the folder `raft` | `peer` | messages and entries between nodes |
//! | | `bulk` | fetching frames, checkpoints and snapshots from another node |
//! | graven's clients | [`client`] | the client library |
//! | | `server` | the node's listener for clients |
//! | shared | [`tls`] | the certificate authority, and the certificates of nodes and clients |
//!
//! `peer`, `bulk` and `server` need the feature `peer`.
//!
//! No public function or type outside of [`tls`] exposes a type of quinn.

#[macro_use]
mod debug;
#[cfg(all(test, feature = "peer"))]
#[path = "../tests/golden/mod.rs"]
mod captures;
pub mod client;
#[doc(hidden)]
pub mod cluster_status;
mod endpoint;
mod framing;
#[cfg(any(feature = "fuzzing", all(test, feature = "peer")))]
pub mod fuzzing;
mod host;
mod limits;
#[cfg(feature = "peer")]
mod raft;
#[cfg(feature = "peer")]
pub mod server;
pub mod tls;

#[doc(no_inline)]
pub use bytes::Bytes;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub use endpoint::raw;
#[doc(hidden)]
pub use endpoint::{in_process, resolve, transport};
#[doc(hidden)]
pub use framing::wire;
#[doc(no_inline)]
pub use graven_frame::{self as frame, Frame};
#[doc(hidden)]
pub use graven_protocol::{self as protocol, incarnation};
#[doc(hidden)]
pub use host::{lock, task, text_file, wall_clock};
#[cfg(feature = "peer")]
#[doc(hidden)]
pub use limits::open_files;
#[doc(hidden)]
pub use limits::{backoff, byte_budget};
#[cfg(feature = "peer")]
pub use raft::{bulk, peer};
