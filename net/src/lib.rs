#![doc = include_str!("../README.md")]
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | [`client`] | the client library |
//! | [`protocol`] | messages between clients and nodes |
//! | `server` (feature `peer`) | the node's listener for clients |
//! | `peer` (feature `peer`) | Raft messages and appends between nodes |
//! | `bulk` (feature `peer`) | fetching frames, checkpoints and snapshots from another node |
//! | [`tls`] | the cluster's certificate authority, and the certificates of nodes and clients |
//! | [`transport`] | sockets and QUIC settings |
//! | [`wire`] | encoding of control messages |
//! | `raw` (feature `peer`) | plain QUIC for measurements |
//!
//! No public function or type outside of [`tls`] and [`transport`] exposes a type of quinn.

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
#[doc = include_str!("../PROTOCOL.md")]
pub mod protocol;
#[cfg(feature = "peer")]
mod raft;
#[cfg(feature = "peer")]
pub mod server;
pub mod tls;

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(hidden)]
pub use endpoint::in_process;
#[cfg(feature = "peer")]
pub use endpoint::raw;
#[doc(hidden)]
pub use endpoint::resolve;
pub use endpoint::transport;
pub use framing::wire;
#[doc(no_inline)]
pub use graven_frame::{self as frame, Frame};
#[doc(hidden)]
pub use graven_protocol::incarnation;
#[doc(hidden)]
pub use host::lock;
#[doc(hidden)]
pub use host::task;
#[doc(hidden)]
pub use host::text_file;
#[doc(hidden)]
pub use host::wall_clock;
#[doc(hidden)]
pub use limits::backoff;
#[doc(hidden)]
pub use limits::byte_budget;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub use limits::open_files;
#[cfg(feature = "peer")]
pub use raft::bulk;
#[cfg(feature = "peer")]
pub use raft::peer;
