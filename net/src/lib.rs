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
#[cfg(feature = "peer")]
mod admission;
mod append_io;
#[doc(hidden)]
pub mod backoff;
#[cfg(feature = "peer")]
pub mod bulk;
#[doc(hidden)]
pub mod byte_budget;
#[cfg(all(test, feature = "peer"))]
#[path = "../tests/golden/mod.rs"]
mod captures;
mod chunk_queue;
mod chunk_writer;
pub mod client;
#[doc(hidden)]
pub mod cluster_status;
mod congestion;
#[cfg(feature = "peer")]
mod fair_schedule;
#[cfg(any(feature = "fuzzing", all(test, feature = "peer")))]
pub mod fuzzing;
#[cfg(feature = "peer")]
mod handshake_threads;
#[doc(hidden)]
pub mod in_process;
#[doc(hidden)]
pub mod lock;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub mod open_files;
#[cfg(feature = "peer")]
pub mod peer;
#[doc = include_str!("../PROTOCOL.md")]
pub mod protocol;
#[cfg(feature = "peer")]
mod rate_limit;
#[cfg(feature = "peer")]
pub mod raw;
mod replies;
#[doc(hidden)]
pub mod resolve;
mod runtime;
#[cfg(feature = "peer")]
pub mod server;
mod socket;
#[doc(hidden)]
pub mod task;
mod tcp_frames;
#[doc(hidden)]
pub mod text_file;
pub mod tls;
pub mod transport;
#[doc(hidden)]
pub mod wall_clock;
pub mod wire;

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(no_inline)]
pub use graven_frame::{self as frame, Frame};
#[doc(hidden)]
pub use graven_protocol::incarnation;
