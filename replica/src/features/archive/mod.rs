//! The archive: files that hold the live records of the oldest part of the log, so that the oldest
//! segments can be deleted. The files are `packed`: sorted by stream, and compressed.
//!
//! The archive changes in *steps*. The *front* is the log offset up to which the log is archived. A
//! step has four stages. The names are those of modules here and in `workers/archive`:
//!
//! 1. The leader finds that enough records are dead (`plan`), that the log is old or large
//!    (`steps`), or that a file needs `compaction`. It copies the live records of a range into
//!    a new `file` (`packer`), and announces the step in the log.
//! 2. Every node fetches the file (`archiver`), and reports to the leader which files it has.
//! 3. When a majority of the voters has all files, the leader completes the step in the log
//!    (`holders`).
//! 4. Each node that has all files deletes its segments before the front, and the replaced files.
//!
//! Invariants:
//!
//! - The files hold every record before the front that is `live` at the entry
//!   [`FileList::as_of`](self::table::FileList::as_of) or later, unless an index row shows that
//!   compaction removed the record.
//! - The start of a node's segments says nothing about trims. A record that is not trimmed, and is
//!   neither in the log nor in the archive here, is an error (`RecordReadError::Missing`).
//!
//! Format: `snapshot/FORMAT.md`. Reasons: `docs/decisions/archive.md`.

pub(crate) mod encoding;
pub mod holders;
mod requests;
pub mod table;
pub mod timing;
