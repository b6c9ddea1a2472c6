//! The sockets and QUIC endpoints on which Raft's transport, the client and the server run.

#[cfg(feature = "peer")]
pub(crate) mod admission;
pub(crate) mod congestion;
#[cfg(feature = "peer")]
pub(crate) mod handshake_threads;
#[doc(hidden)]
pub mod in_process;
#[cfg(feature = "peer")]
pub mod raw;
#[doc(hidden)]
pub mod resolve;
pub(crate) mod runtime;
pub(crate) mod socket;
pub mod transport;
