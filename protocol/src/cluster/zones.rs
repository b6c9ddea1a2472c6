//! Zones: groups of nodes that are near each other and may fail together.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Assigns a zone to the node that receives this request. Fails if the node's configuration file
/// sets a different zone.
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
/// The name is invalid. The error text has no subject (`is "x y", but a zone has ...`), so the
/// caller must put the name of the setting or option before it.
pub fn check_zone(zone: &str) -> Result<(), String> {
    let is_plain = zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte));
    if is_plain && (1..=ZONE_BYTES_MAX).contains(&zone.len()) {
        return Ok(());
    }

    Err(format!("is {zone:?}, but a zone has 1 to {ZONE_BYTES_MAX} letters, digits or the characters - _ . : /"))
}

/// Name of the status field for a node's zone.
pub const ZONE: &str = "zone";
/// Name of the status field for the zones that a node's peers have reported to it, for example
/// `n2=eu-1b n3=eu-1c`.
pub const PEER_ZONES: &str = "peer_zones";
/// Name of the status field for a node's setting `raft.leader_zones`: the zones in which the leader
/// should be, separated by spaces.
pub const LEADER_ZONES: &str = "leader_zones";

/// Maximum length of a zone's name. Zones often come from Kubernetes labels, whose values have the
/// same limit.
const ZONE_BYTES_MAX: usize = 63;
