//! Compares incarnations, the random ids of data directories. Both the handshake between nodes and
//! the simulator use this.

/// Whether the id of a node's data directory (`seen`) is the id recorded in the membership
/// (`expected`). An `expected` of 0 means not recorded yet, and matches any id.
#[must_use]
pub fn matches(expected: u128, seen: u128) -> bool {
    expected == 0 || expected == seen
}
