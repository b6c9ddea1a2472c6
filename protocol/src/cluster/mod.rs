//! Membership, and the reports of nodes.

pub(crate) mod health;
pub(crate) mod members;
pub(crate) mod stages;
pub(crate) mod status;
pub mod tables;
pub(crate) mod values;
pub mod zones;
