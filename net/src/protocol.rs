pub use graven_protocol::{receipts as receipt, snapshots as snapshot, *};

/// Topics, idempotent producers, and the keys, headers and timestamps of records.
pub mod kafka {
    pub use graven_protocol::record_meta::*;
    pub use graven_protocol::topics::*;
}
