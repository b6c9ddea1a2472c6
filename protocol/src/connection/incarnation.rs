//! Compares incarnations, the random ids of data directories. Both the handshake between nodes and
//! the simulator use this.

/// Whether a node's actual data directory id (`seen`) equals the id that the membership records
/// (`expected`). An `expected` of 0 means that no id is recorded yet, and matches any id.
#[must_use]
pub fn matches(expected: u128, seen: u128) -> bool {
    expected == 0 || expected == seen
}
