//! Requests with a single response, and their retries.

pub(crate) mod call;
pub(crate) mod retries;
pub(crate) mod send_once;
