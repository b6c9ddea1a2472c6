//! The commands for certificates, the audit log and receipts.

pub(crate) mod audit;
pub(crate) mod certs;
pub(crate) mod verify;
