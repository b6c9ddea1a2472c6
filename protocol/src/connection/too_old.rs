//! The refusal of a request that a node is too old to know.
//!
//! It has the code `usage`, like the refusal of an invalid request. Only the message tells the two
//! apart, so its first words are part of the protocol.

use crate::{ErrorCode, Failure};

const BEGINNING: &str = "this node does not know ";

impl Failure {
    /// A node's answer to a request that it does not know.
    #[doc(hidden)]
    #[must_use]
    pub fn unknown_request() -> Failure {
        Failure::refused(ErrorCode::Usage, "this node does not know the request; upgrade it first")
    }

    /// Whether the node does not know the request, so that the caller may do without it during a
    /// rolling upgrade. It is false for a request that is invalid.
    #[doc(hidden)]
    #[must_use]
    pub fn is_node_too_old(&self) -> bool {
        self.code == ErrorCode::Usage && self.message.starts_with(BEGINNING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_an_unknown_request_means_too_old() {
        assert!(Failure::unknown_request().is_node_too_old());
        assert!(Failure::refused(ErrorCode::Usage, "this node does not know the request").is_node_too_old());
    }

    #[test]
    fn an_invalid_request_does_not_mean_too_old() {
        for message in [
            "no node is called n9; nodes: n1, n2, n3",
            "this port serves only other nodes; check the address",
            "this node has no [bucket] in its graven.toml",
            "the type \"this node does not know \\n\" of the stream has control characters",
        ] {
            assert!(!Failure::refused(ErrorCode::Usage, message).is_node_too_old(), "{message}");
        }
    }
}
