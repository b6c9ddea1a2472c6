//! Requests with a single response, and their retries.

mod any_node;
pub(crate) mod call;
pub(crate) mod retries;
pub(crate) mod send_once;
