//! The client's connections: which node is dialled and when, and the way to the leader.

pub(crate) mod dial;
pub(crate) mod known_nodes;
pub(crate) mod leader;
pub(crate) mod link;
pub(crate) mod lower_term;
pub(crate) mod maintenance;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod renewal;
pub(crate) mod search;
pub(crate) mod seats;
pub(crate) mod standby;
pub(crate) mod tcp;
pub(crate) mod tcp_dial;
