//! Subscriptions, and the positions at which they begin.

pub(crate) mod client_feed;
pub(crate) mod drop_filter;
pub(crate) mod feeds;
mod history;
pub(crate) mod lag;
mod last_records;
mod pieces;
pub(crate) mod positions;
pub(crate) mod subscriptions;
pub(crate) mod wait;
