//! Bounds on the connections and the memory that callers take.

pub(crate) mod callers;
pub(crate) mod response_memory;
pub(crate) mod unread_bodies;
