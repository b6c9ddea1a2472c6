//! A write-ahead log of frames in preallocated segment files, read through memory maps.
//!
//! - [`Wal`] is the only writer. It starts no thread, uses no clock and does not depend on Raft.
//! - [`LogReader`] reads concurrently, on any thread, without copying.
//! - [`Disk`] is the interface to storage: [`RealDisk`] is a directory, [`sim::SimDisk`] a
//!   simulated one that can lose power.
//!
//! Guarantees:
//!
//! - Everything written before a successful [`Wal::sync`] survives any crash, byte for byte.
//!   Unsynced entries survive or not.
//! - Bytes that changed on the disk are reported as damage. They never shorten the log silently.
//! - After the first write or sync error, a [`Wal`] writes nothing more.
//!
//! A damaged log is restored with entries from other nodes by [`repair`], or truncated before the
//! damage by [`salvage`].
//!
//! Each segment file begins with a header block, which the format below calls the opening block.
//!
//! ```
//! use graven_wal::{HardState, Identity, Options, Wal, sim::SimDisk};
//! # use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
//! # let spec = |index| HeaderSpec {
//! #     kind: Kind::Noop, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 0,
//! # };
//! # let first = Frame::seal(spec(1), Chain::START, Body::default(), Body::default().crc());
//! # let chain = first.header().chain;
//! # let second = Frame::seal(spec(2), chain, Body::default(), Body::default().crc());
//! let disk = SimDisk::new(42);
//! let options = Options { segment_bytes: 64 << 10, ..Options::default() };
//! let identity = Identity { cluster: 7, node: 1, incarnation: 9 };
//! Wal::create(disk.clone(), identity, options.clone(), &[first])?;
//! let (mut wal, recovered) = Wal::open(disk, options)?;
//! assert_eq!(recovered.last_index, 1);
//! wal.append(&[second])?;
//! wal.set_hard_state(HardState { term: 2, vote: Some(3) })?;
//! wal.sync()?;
//! assert_eq!(wal.reader().frame(2)?.header().index, 2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![doc = "\n\n"]
#![doc = include_str!("../FORMAT.md")]

pub mod change_identity;
mod create;
mod deprecated;
mod disk;
mod error;
mod format;
mod free_space;
#[doc(hidden)]
pub mod fuzzing;
mod index;
pub mod inspect;
mod log;
mod map;
mod open;
mod pool;
#[doc(hidden)]
pub mod raw;
mod reader;
mod recovery;
pub mod repair;
mod replay;
mod rotate;
pub mod salvage;
mod scan;
mod scrub;
mod segment_fill;
pub mod sim;
mod torn_tail;
mod types;
mod view;
mod walk;

#[allow(deprecated, reason = "old names stay usable")]
pub use deprecated::{Room, adopt, mend};
pub use disk::{
    DIRECT_BYTES, Disk, DiskFile, DiskMap, Lease, LockError, RealDisk, RealFile, RealLock, WriteMode, is_unreadable,
};
pub use error::{AppendError, CreateError, Damage, Location, OpenError, ReadError, SegmentId};
pub use free_space::FreeSpace;
pub use log::Wal;
pub use reader::{Age, LogReader};
pub use scrub::{ScrubError, ScrubPosition, ScrubStep};
pub use types::{
    Counters, HardState, Identity, LogBase, Options, PrepareState, ReaderStats, Recovered, RecoveryReport, SyncMethod,
    TermRun, WalStats, Waypoint,
};
