//! The parameters and headers of a request.

pub(crate) mod headers;
pub(crate) mod query;
