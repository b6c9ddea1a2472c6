//! The list of all features. The replicated log calls the features only through this module.
//!
//! - `tables.rs`: the [tables](crate::tables::table::Table).
//! - `queues.rs`: the leader's queues of commands, and the requests with an entry of their own.
//! - `state.rs`: the features' local state, which is not replicated.
//! - `table_hooks.rs`, `replica_hooks.rs`, `append_rules.rs`: the implementations of the log's
//!   [hooks](crate::hooks).
//! - `feature_hooks.rs`: the queries that a feature makes of a feature in a higher layer.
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
