//! Who may make a request, and the audit log of who has.

pub(crate) mod admitted;
pub(crate) mod audit;
pub(crate) mod reach;
pub(crate) mod rights;
pub(crate) mod token_cache;
pub(crate) mod tokens;
