//! A running node: the [`daemon`], or a [`Node`] embedded in a program.

pub mod daemon;
mod embedded;
mod service_manager;
mod signals;

pub use embedded::{Call, ClientError, Node};
pub use graven_net::server::LeaderView;
pub use graven_node::embedded::{
    ApplyError, Counters, LocalStream, NodeError, Offset, Proposal, StateMachine, WriteSnapshot,
};
pub use graven_node::{Counter, Fatal, StartError, Stat};
pub use graven_raft::{NodeId, Role, Term, Tick};
#[doc(inline)]
pub use graven_replica::View;
