//! Zones: groups of nodes that are near each other and may fail together.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use crate::access::Role;

/// Gives the receiving node a zone, unless its configuration names another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignZone(pub String);

impl Operation for AssignZone {
    const NAME: &'static str = "zone.assign";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// Validates the name of a zone.
///
/// # Errors
/// The end of an error message, to follow the name of a setting or option.
pub fn check_zone(zone: &str) -> Result<(), String> {
    let is_plain = zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte));
    if is_plain && (1..=ZONE_BYTES_MAX).contains(&zone.len()) {
        return Ok(());
    }

    Err(format!("is {zone:?}, but a zone has 1 to {ZONE_BYTES_MAX} letters, digits or the characters - _ . : /"))
}

/// The status field with a node's zone.
pub const ZONE: &str = "zone";
/// The status field with the zones that a node has heard from its peers: `n2=eu-1b n3=eu-1c`.
pub const PEER_ZONES: &str = "peer_zones";
/// The status field with a node's `raft.leader_zones`, separated by spaces.
pub const LEADER_ZONES: &str = "leader_zones";

/// The limit of a label's value in Kubernetes, where zones often come from.
const ZONE_BYTES_MAX: usize = 63;
