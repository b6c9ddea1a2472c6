//! The handshake, and the envelopes in which requests travel.

pub mod call;
pub(crate) mod handshake;
#[doc(hidden)]
pub mod incarnation;
pub mod operation;
pub(crate) mod requests;
pub(crate) mod stream_kind;
mod too_old;
pub mod wire;
