//! A node's threads.
//!
//! | thread | work |
//! |---|---|
//! | protocol | the replica and the peers' endpoint ([`crate::node::threads::protocol`]) |
//! | log | writes and syncs ([`crate::node::threads::log`]) |
//! | load | reads old entries for followers ([`crate::node::threads::load`]) |
//! | scrub | verifies sealed segments and repairs damage ([`crate::node::threads::scrub`]) |
//! | archive | writes, fetches and deletes archive files ([`crate::node::threads::archive`]) |
//!
//! The clients' endpoint ([`crate::node::service`]) runs beside them on its own runtime.

pub(crate) mod archive;
mod freeing;
pub(crate) mod load;
pub(crate) mod log;
pub(crate) mod protocol;
pub(crate) mod scrub;
mod turn;
