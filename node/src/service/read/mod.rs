//! Subscriptions, and the positions at which they begin.

pub(crate) mod client_feed;
pub(crate) mod feeds;
pub(crate) mod lag;
pub(crate) mod positions;
pub(crate) mod subscriptions;
pub(crate) mod wait;
