//! Membership, leadership and zones.

pub(crate) mod members;
pub(crate) mod zones;
