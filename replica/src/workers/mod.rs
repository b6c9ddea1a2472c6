//! The code that blocks on a disk or a bucket. It is outside the state machine.
//!
//! Other threads than the replica's run a worker or a reader. It gets a copy of the replica's
//! state, such as a task or a survey, and reports back through an input of the replica. Nothing
//! else in this crate uses this folder.

pub(crate) mod archive;
pub(crate) mod bucket;
pub(crate) mod copier;
pub(crate) mod holds;
pub mod log_reader;
pub mod mover;
pub(crate) mod streams;
