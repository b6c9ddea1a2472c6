//! Appends that bypass the listener: those of HTTP, Kafka and the embedding program.

pub(crate) mod at_leader;
pub(crate) mod embedded;
pub(crate) mod forward;
pub(crate) mod rounds;
pub(crate) mod units;
