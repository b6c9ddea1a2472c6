//! Requests with a single response, and their retries.

pub(crate) mod attempts;
pub(crate) mod call;
pub(crate) mod retries;
mod unary;
