//! Messages and chunks of bytes on QUIC streams and TCP connections.

pub(crate) mod append_io;
pub(crate) mod chunk_queue;
pub(crate) mod chunk_writer;
pub(crate) mod error;
pub(crate) mod replies;
pub(crate) mod tcp_frames;
pub mod wire;
