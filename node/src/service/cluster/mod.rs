//! Membership, leadership, zones and the history of the log.

mod history;
pub(crate) mod members;
pub(crate) mod zones;
