#![doc = include_str!("../README.md")]
#![doc = "\n\n"]
#![doc = include_str!("../FORMAT.md")]

mod aside;
pub mod body;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod released;
mod spare;
mod store;

pub use format::{Checkpoint, FORMAT_VERSION, Flaw, STATE_BYTES_MAX, file_bytes_max};
#[doc(no_inline)]
pub use graven_wal::{Bytes, Disk, LogBase, RealDisk, frame::Chain};
pub use released::{NAME as RELEASED_FILE, Released, note_released, released, renew_released, reserve};
pub use spare::{RESERVED_FILES, allocate_reserves, grow_spare, keep_spare, spare_bytes};
pub use store::{
    CheckpointError, forget, is_staged, load, move_above, name_of, read_base, save, set_aside, settle, stage, stored,
};
