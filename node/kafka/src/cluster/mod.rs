//! Requests about the cluster as a whole, from clients, consoles and exporters.

pub(crate) mod absent;
pub(crate) mod brokers;
pub(crate) mod inspect;
pub(crate) mod metadata;
