//! The commands that inspect and change a running cluster.

pub(crate) mod doctor;
pub(crate) mod member;
pub(crate) mod space;
pub(crate) mod standing;
pub(crate) mod status;
pub(crate) mod transfer;
