//! The list of all features, through which the replicated log reaches them.
//!
//! - `tables.rs`: the [tables](crate::tables::table::Table).
//! - `queues.rs`: the leader's queues of commands, and the requests with an entry of their own.
//! - `state.rs`: what features keep on one node, outside the tables.
//! - `table_hooks.rs`, `replica_hooks.rs`, `append_rules.rs`: who answers which of the log's
//!   [hooks](crate::hooks).
//! - `feature_hooks.rs`: who answers the questions that a feature has for a later one.
//! - `journal.rs`: the changes that are written to the node's log messages.

mod append_rules;
mod feature_hooks;
mod journal;
mod queues;
mod replica_hooks;
mod state;
mod table_hooks;
mod tables;

pub(crate) use self::append_rules::AppendChecks;
pub(crate) use self::queues::OwnEntry;
pub(crate) use self::state::FeatureState;
pub(crate) use self::tables::Tables;
