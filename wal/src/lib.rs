#![doc = include_str!("../README.md")]
#![doc = "\n\n"]
#![doc = include_str!("../FORMAT.md")]

#[doc(hidden)]
pub mod change_identity;
mod error;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod housekeeping;
pub mod inspect;
mod journal;
#[doc(hidden)]
pub mod leftovers;
mod limits;
mod open;
mod reader;
pub mod repair;
pub mod salvage;
pub mod sim;
mod space;
mod storage;
mod types;
mod writer;

pub use bytes::Bytes;
pub use error::{AppendError, CreateError, Damage, Location, OpenError, ReadError, SegmentId};
pub use graven_frame as frame;
pub use graven_frame::Frame;
pub use journal::{Items, Journal, JournalError, Pending};
pub use reader::scrub::{ScrubError, ScrubPosition, ScrubStep};
pub use reader::{Age, LogReader};
pub use space::free_space::FreeSpace;
pub use space::quota::Quota;
pub use storage::disk::{
    DIRECT_BYTES, Disk, DiskFile, DiskMap, Lease, LockError, RealDisk, RealLock, WriteMode, is_full, is_unreadable,
};
pub use storage::file::RealFile;
#[doc(hidden)]
pub use storage::owner;
#[doc(hidden)]
pub use storage::raw;
#[doc(hidden)]
pub use storage::sync_watch::{time_syncs, watch_syncs};
pub use types::{
    Counters, HardState, Identity, LogBase, Options, PrepareState, ReaderStats, Recovered, RecoveryReport, SyncMethod,
    TermRun, WalStats, Waypoint,
};
pub use writer::log::Wal;
