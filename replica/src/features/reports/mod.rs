//! Queries that span several features, for the program that hosts the replica.

mod accessors;
pub mod needed_files;
mod usage;
pub mod view;
