//! Streams, topics and work queues.

pub mod first_append;
pub mod partitioner;
pub mod scheduled;
pub mod stream_retention;
pub mod stream_sets;
pub mod streams;
pub mod topic_info;
pub mod topic_work;
pub mod topics;
pub mod work;
