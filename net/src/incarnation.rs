//! The comparison of incarnations, shared by the peer handshake and the simulator's network.
//!
//! It is outside of the `peer` feature, because the simulator is built without that.

/// Whether a node has the data directory that the membership names. `expected` is 0 while it is not
/// known.
#[must_use]
pub fn matches(expected: u128, seen: u128) -> bool {
    expected == 0 || expected == seen
}
