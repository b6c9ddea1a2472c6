//! Requests to the replica on the protocol thread, and their results.

pub(crate) mod append_unit;
pub(crate) mod ask;
pub(crate) mod input;
pub(crate) mod refused;
pub(crate) mod write_error;
