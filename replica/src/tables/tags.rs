//! The tags that tell the tables' commands apart, because several tables share one kind of entry.
//!
//! A tag is the first four bytes of a command, little-endian. The descriptions of the formats call
//! it the version. Tags are stored, so none may change or be used again.

pub(crate) const CURSORS: u32 = 1;
pub(crate) const KEYS: u32 = 2;
pub(crate) const LOCKS: u32 = 3;
pub(crate) const STREAMS: u32 = 4;
pub(crate) const STREAM_CURSORS: u32 = 5;
pub(crate) const GROUPS: u32 = 6;
pub(crate) const AUDIT: u32 = 7;
pub(crate) const ARCHIVE: u32 = 8;
pub(crate) const TRANSACTIONAL_IDS: u32 = 11;
pub(crate) const OUTAGES: u32 = 12;
/// The stamp that begins a transaction, among the commands of its entry.
pub(crate) const TRANSACTION_STAMP: u32 = 256;

// Among the entries of the kind `Trim`, these share the tag 1. The next four bytes tell them apart.
pub(crate) const TRIM: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];
pub(crate) const EXPIRY: [u8; 8] = [1, 0, 0, 0, 1, 0, 0, 0];
pub(crate) const MACHINE: [u8; 8] = [1, 0, 0, 0, 2, 0, 0, 0];

// Entries of the kind `Session` are numbered separately.
pub(crate) const FENCE: u32 = 1;
pub(crate) const TOKENS: u32 = 2;
pub(crate) const OPEN_TAGGED: u32 = 3;
pub(crate) const OPEN_SHARED: u32 = 4;
pub(crate) const OPEN_RANDOM: u32 = 5;
