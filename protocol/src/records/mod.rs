//! The keys, headers and timestamps of records.

pub mod record_fields;
pub mod record_meta;
pub mod record_time;
