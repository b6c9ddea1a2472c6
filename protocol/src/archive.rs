//! Reading the files of a node's archive, for backups and for other nodes.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use crate::access::Role;

/// A range of at most 1 MiB in an archive file. The reply has the bytes as the node's disk has
/// them, or `None`. The caller verifies them by the checksums in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRange {
    /// The first number in the file's name.
    pub serial: u64,
    /// The second number in the file's name.
    pub crc: u32,
    /// Position of the first byte.
    pub from: u64,
    /// The position after the last byte.
    pub to: u64,
}

impl Operation for ArchiveRange {
    const NAME: &'static str = "archive.read";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<Vec<u8>>;
}
