#![doc = include_str!("../README.md")]
#![doc = "\n\n"]
#![doc = include_str!("../FORMAT.md")]

mod borrow;
#[cfg(target_os = "linux")]
mod btrfs;
pub mod change_identity;
mod create;
mod deprecated;
mod disk;
mod error;
mod format;
mod free_space;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod housekeeping;
mod index;
mod inode;
pub mod inspect;
mod joint_release;
mod journal;
mod limits;
mod log;
mod map;
mod open;
mod overhead;
mod pool;
mod probe;
mod quota;
#[doc(hidden)]
pub mod raw;
mod reader;
mod recovery;
pub mod repair;
mod replay;
mod room;
mod rotate;
pub mod salvage;
mod scan;
mod scrub;
mod segment_fill;
pub mod sim;
mod space_wait;
mod standalone;
mod torn_tail;
mod types;
mod view;
mod walk;
#[cfg(target_os = "linux")]
mod xfs;

pub use bytes::Bytes;
#[allow(deprecated, reason = "old names stay usable")]
pub use deprecated::{Room, adopt, mend};
pub use disk::{
    DIRECT_BYTES, Disk, DiskFile, DiskMap, Lease, LockError, RealDisk, RealFile, RealLock, WriteMode, is_full,
    is_unreadable,
};
pub use error::{AppendError, CreateError, Damage, Location, OpenError, ReadError, SegmentId};
pub use free_space::FreeSpace;
pub use graven_frame as frame;
pub use graven_frame::Frame;
pub use journal::{Items, Journal, JournalError, Pending};
pub use log::Wal;
pub use quota::Quota;
pub use reader::{Age, LogReader};
pub use scrub::{ScrubError, ScrubPosition, ScrubStep};
pub use types::{
    Counters, HardState, Identity, LogBase, Options, PrepareState, ReaderStats, Recovered, RecoveryReport, SyncMethod,
    TermRun, WalStats, Waypoint,
};
