//! The refusal of a request that a node is too old to know.
//!
//! Released nodes send it with the code `usage`, like the refusal of an invalid request. Only the
//! message tells the two apart, so its first words are part of the protocol.

use crate::{ErrorCode, Failure};

/// How the messages of all releases begin.
const BEGINNINGS: [&str; 2] = ["this node does not know ", "this node does not support "];
/// The detail of a refusal by the client library, which does not send a request that a node's
/// feature level rules out. The value is that level.
const FEATURE_LEVEL: &str = "feature_level";

impl Failure {
    /// A node's answer to a request that it does not know.
    #[doc(hidden)]
    #[must_use]
    pub fn unknown_request() -> Failure {
        Failure::refused(ErrorCode::Usage, "this node does not know the request; upgrade it first")
    }

    /// The client library's refusal to send a request to `node`, whose `feature_level` is too low.
    #[doc(hidden)]
    #[must_use]
    pub fn unsupported_by(code: ErrorCode, node: &str, feature_level: u32) -> Failure {
        let message = format!("node {node} does not support this request; upgrade it first");
        Failure::refused(code, message).with(FEATURE_LEVEL, u64::from(feature_level))
    }

    /// Whether the node is too old for the request, so that the caller may fall back to an older
    /// request. It is false for a request that is invalid.
    #[doc(hidden)]
    #[must_use]
    pub fn is_node_too_old(&self) -> bool {
        let is_unknown = BEGINNINGS.iter().any(|beginning| self.message.starts_with(beginning));
        self.code == ErrorCode::Usage && (is_unknown || self.number(FEATURE_LEVEL).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusals_of_released_nodes_mean_too_old() {
        for message in [
            "this node does not know the request; upgrade it first",
            "this node does not know the request",
            "this node does not know that change; upgrade it first",
            "this node does not know that kind of start",
            "this node does not know that range of keys",
            "this node does not support keys",
            "this node does not support named snapshots",
        ] {
            assert!(Failure::refused(ErrorCode::Usage, message).is_node_too_old(), "{message}");
        }
    }

    #[test]
    fn the_refusals_of_this_version_mean_too_old() {
        assert!(Failure::unknown_request().is_node_too_old());
        assert!(Failure::unsupported_by(ErrorCode::Usage, "n1", 6).is_node_too_old());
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
