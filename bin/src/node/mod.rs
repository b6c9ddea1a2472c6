//! Two ways to run a node in a program: as a `Server`, which embeds the daemon and needs the
//! feature `node`, or as a [`Node`] with the program's own state machine.

#[cfg(feature = "node")]
#[doc(hidden)]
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
#[cfg(feature = "node")]
pub use graven_node::start::daemon::DaemonError;
pub use graven_node::{Counter, Fatal, StartError, Stat};
pub use graven_raft::{NodeId, Role, Term, Tick};
#[doc(inline)]
pub use graven_replica::View;
#[cfg(feature = "node")]
pub use server::Server;
