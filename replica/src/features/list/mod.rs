//! The list of all features. The replicated log calls the features only through this module.
//!
//! - `tables.rs`: the [tables](crate::tables::table::Table).
//! - `queues.rs`: the leader's queues of commands, and the requests with an entry of their own.
//! - `state.rs`: the features' local state, which is not replicated.
//! - `events.rs`: ticks, elections and other events of the replica that features react to.
//! - `queries.rs`: the log's queries about the features' entries and tables.
//! - `append_rules.rs`: the features' checks of appends.
//! - `operator_log.rs`: the changes that are written to the node's log messages.

mod append_rules;
mod events;
mod operator_log;
mod queries;
mod queues;
mod state;
mod tables;

pub(crate) use self::append_rules::{AppendChecks, Target};
pub(crate) use self::queries::KeptFiles;
pub(crate) use self::queues::OwnEntry;
pub(crate) use self::state::FeatureState;
pub(crate) use self::tables::Tables;
