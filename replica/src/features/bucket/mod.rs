//! The replica's side of the bucket: tasks for the uploader in `workers/bucket`, and its commands.
//!
//! The bucket's replicated state is part of the [archive's table](self::uploads).

pub mod findings;
pub mod object_names;
mod requests;
pub mod task;
pub mod uploads;
