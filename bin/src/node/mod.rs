//! Three ways to run a node: as the `daemon`, as a `Server` that embeds the daemon in a
//! program, or as a [`Node`] with the program's own state machine. The first two need the feature
//! `node`.

#[cfg(feature = "node")]
pub mod daemon;
mod embedded;
mod lifecycle;
mod ports;
#[cfg(feature = "node")]
mod server;
#[cfg(feature = "node")]
mod service_manager;
#[cfg(feature = "node")]
mod signals;
#[cfg(feature = "node")]
mod started;

pub use embedded::{Call, ClientError, Node};
pub use graven_net::server::LeaderView;
pub use graven_node::embedded::{
    ApplyError, Counters, LocalStream, NodeError, Offset, Proposal, StateMachine, WriteSnapshot,
};
pub use graven_node::{Counter, Fatal, StartError, Stat};
pub use graven_raft::{NodeId, Role, Term, Tick};
#[doc(inline)]
pub use graven_replica::View;
#[cfg(feature = "node")]
pub use server::Server;
