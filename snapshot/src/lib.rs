//! Checkpoint and snapshot files: state that replaces deleted log entries.
//!
//! A [`Checkpoint`] is a node's state as of one log entry; this crate treats the state as opaque
//! bytes. [`save`] writes a checkpoint file atomically and durably; [`load`] reads and verifies it.
//! The same bytes ([`Checkpoint::encode`], [`Checkpoint::decode`]) are sent to a node that needs
//! log entries which the other nodes have already deleted. [`body`] has snapshots of an
//! application's state, of any size.
//!
//! ```
//! use graven_snapshot::{Checkpoint, load, save, stored};
//! use graven_wal::{LogBase, sim::SimDisk};
//!
//! let disk = SimDisk::new(42);
//! let base = LogBase { index: 7, term: 2, next_offset: 40, ..LogBase::default() };
//! let checkpoint = Checkpoint { cluster: 1, base, state: vec![1, 2, 3] };
//! save(&disk, &checkpoint)?;
//! assert_eq!(stored(&disk)?, [7]);
//! assert_eq!(load(&disk, 7)?, checkpoint);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![doc = "\n\n"]
#![doc = include_str!("../FORMAT.md")]

pub mod body;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod released;
mod store;

pub use format::{Checkpoint, FORMAT_VERSION, Flaw, STATE_BYTES_MAX, file_bytes_max};
pub use released::{Released, note_released, released, renew_released, reserve};
pub use store::{
    CheckpointError, forget, is_staged, load, move_above, name_of, read_base, save, set_aside, settle, stage, stored,
};
