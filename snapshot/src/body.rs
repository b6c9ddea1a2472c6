//! Snapshot files. A snapshot holds the state of an application after it applied all records below
//! an offset, and may have any size.
//!
//! - [`BodyWriter`] writes a snapshot atomically and durably.
//! - [`BodyReader`] reads a snapshot, in order or chunk by chunk, and returns only verified bytes.
//! - [`Partial`] receives a snapshot from another node, and can resume after a restart.
//! - [`stored`], [`remove`], [`set_aside`] and [`sweep`] manage the files of a directory.
//!
//! All functions block, and need little more than two chunks ([`CHUNK_BYTES`]) of memory. To limit
//! the write rate, set [`Options::pace`].
//!
//! ```
//! use std::io::{Read, Write};
//! use graven_snapshot::body::{BodyReader, BodyWriter, Header, Name, Options};
//! use graven_wal::sim::SimDisk;
//!
//! let disk = SimDisk::new(42);
//! let name = Name::new("orders")?;
//! let header = Header { cluster: 1, id: 99, name, offset: 40, timestamp_ms: 1_700_000_000_000 };
//! let mut writer = BodyWriter::create(&disk, header, Options::default())?;
//! writer.write_all(b"all orders below offset 40")?;
//! let info = writer.finish()?;
//! assert_eq!((info.header.offset, info.bytes), (40, 26));
//!
//! let mut text = String::new();
//! BodyReader::open(&disk, &info.header.file_name())?.read_to_string(&mut text)?;
//! assert_eq!(text, "all orders below offset 40");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod direct;
mod directory;
mod error;
mod format;
mod partial;
mod read;
mod write;

pub use directory::{Stored, Swept, forget_partials, partials, remove, remove_in_steps, set_aside, stored, sweep};
pub use error::{BodyError, BodyFlaw};
pub use format::{
    BODY_BYTES_MAX, BODY_FORMAT_VERSION, CHUNK_BYTES, CHUNK_HEAD_BYTES, Digest, HEADER_BYTES, Header, INFO_BYTES, Info,
    NAME_BYTES_MAX, Name, NameError, file_of, id_of, own_file_at,
};
pub use partial::Partial;
pub use read::{BodyReader, info, verify};
pub use write::{BodyWriter, Options, Pace, SYNC_BYTES};

pub use crate::aside::ASIDE_MAX;
