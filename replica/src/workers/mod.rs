//! The code that blocks on a disk or a bucket. It is outside the state machine.
//!
//! The workers and readers in this folder do not run on the replica's thread. Each gets a copy of
//! the state that it needs, and reports its result to the replica as an input. Nothing else in this
//! crate uses this folder. Its few methods of `Replica` are those that make such a copy.

pub mod archive;
pub mod bucket;
pub mod copier;
pub mod holds;
pub mod log_reader;
pub mod mover;
pub mod streams;
