//! Roles, scopes, access tokens and the audit log.

pub mod access;
pub(crate) mod actions;
pub mod audit;
pub mod tokens;
