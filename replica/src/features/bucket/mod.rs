//! The replica's side of the bucket: tasks for the uploader in `workers/bucket`, and its commands.
//!
//! The bucket's replicated state, in [`uploads`] and [`findings`], is stored in the archive's
//! table.

pub mod findings;
pub mod object_names;
mod requests;
pub mod task;
pub mod uploads;
