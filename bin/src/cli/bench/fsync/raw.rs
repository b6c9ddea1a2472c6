//! A file that is written and synced with the methods of the operating system.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use graven_wal::raw::MappedFile;
use graven_wal::{Disk, DiskFile, DiskMap, RealDisk, WriteMode};
use rustix::fs::OFlags;

use super::measure::{Stop, Target};
use crate::cli::error::{CliResult, Failure};

/// The method that makes bytes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Fdatasync,
    Dsync,
    DirectDsync,
    Msync,
}

impl Method {
    pub(super) const ALL: [Method; 4] = [Method::Fdatasync, Method::Dsync, Method::DirectDsync, Method::Msync];

    pub(super) fn name(self) -> &'static str {
        match self {
            Method::Fdatasync => "pwrite+fdatasync",
            Method::Dsync => "dsync",
            Method::DirectDsync => "direct+dsync",
            Method::Msync => "msync",
        }
    }
}

/// The state of the file before the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    /// Empty and growing. With msync it is a single hole, because a map needs a length.
    Nothing,
    /// Allocated, unwritten blocks.
    Fallocate,
    /// Blocks that contain zeroes.
    ZeroFill,
    /// Blocks that contain other data.
    Recycled,
}

impl Prepared {
    pub(super) const ALL: [Prepared; 4] =
        [Prepared::Nothing, Prepared::Fallocate, Prepared::ZeroFill, Prepared::Recycled];

    pub(super) fn name(self) -> &'static str {
        match self {
            Prepared::Nothing => "nothing",
            Prepared::Fallocate => "fallocate",
            Prepared::ZeroFill => "zero-fill",
            Prepared::Recycled => "recycled",
        }
    }

    /// Whether the first pass over the file changes the conditions of a second one.
    fn is_used_up(self) -> bool {
        matches!(self, Prepared::Nothing | Prepared::Fallocate)
    }
}

/// A prepared file for batches.
pub(super) struct RawFile {
    disk: RealDisk,
    method: Method,
    prepared: Prepared,
    size: u64,
    at: u64,
    buffer: Aligned,
    /// The batch size, rounded up to `unit`.
    len: usize,
    unit: usize,
    open: Option<Open>,
    stop: Stop,
}

enum Open {
    /// The file and its map, as the log maps its segments.
    Plain(File, Option<Arc<dyn DiskMap>>),
    Mapped(MappedFile),
}

const NAME: &str = "raw";
/// Bytes that are filled in one step. The measurement can be stopped between steps.
const FILL_BYTES: usize = 1 << 20;

impl RawFile {
    /// Creates the file in `dir`. Returns `None` if the file system does not support the method.
    pub(super) fn make(
        dir: PathBuf,
        method: Method,
        prepared: Prepared,
        size: u64,
        stop: &Stop,
    ) -> CliResult<Option<RawFile>> {
        let mut file = RawFile {
            disk: RealDisk::open(dir),
            method,
            prepared,
            size,
            at: 0,
            buffer: Aligned::filled(super::LARGEST_BATCH),
            len: 0,
            unit: 1,
            open: None,
            stop: stop.clone(),
        };
        file.fill()?;
        match file.open() {
            Ok(()) => Ok(Some(file)),
            Err(error) if method == Method::DirectDsync && error.raw_os_error().is_some_and(is_refusal) => Ok(None),
            Err(error) => Err(file.failure("open", &error)),
        }
    }

    /// Sets the batch size and returns to the start of the file.
    pub(super) fn begin(&mut self, batch_bytes: usize) -> CliResult {
        self.len = batch_bytes.next_multiple_of(self.unit);
        self.rewind()
    }

    pub(super) fn written_bytes(&self) -> usize {
        self.len
    }

    /// Returns to the start of the file, and prepares it again if a pass has used it up.
    fn rewind(&mut self) -> CliResult {
        if self.prepared.is_used_up() {
            self.open = None;
            self.fill()?;
            self.open().map_err(|error| self.failure("open", &error))?;
        }
        self.at = 0;
        Ok(())
    }

    fn fill(&mut self) -> CliResult {
        let made = self.fill_file();
        made.map_err(|error| self.failure("prepare", &error))?;
        self.stop.check()
    }

    fn fill_file(&self) -> io::Result<()> {
        self.disk.remove_unfinished(NAME)?;
        let file = self.disk.create(NAME, WriteMode::Buffered)?;
        match self.prepared {
            Prepared::Nothing => {}
            Prepared::Fallocate => file.allocate(self.size)?,
            Prepared::ZeroFill | Prepared::Recycled => {
                let filler = vec![if self.prepared == Prepared::ZeroFill { 0 } else { 0x5a }; FILL_BYTES];
                let mut at = 0;
                while at < self.size && !self.stop.is_set() {
                    let some = filler.len().min((self.size - at) as usize);
                    file.write_at(at, &filler[..some])?;
                    at += some as u64;
                }
            }
        }
        file.sync_data()?;
        self.disk.sync_dir()
    }

    fn open(&mut self) -> io::Result<()> {
        let path = self.disk.path().join(NAME);
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let file = match self.method {
            Method::Fdatasync | Method::Msync => options.open(path)?,
            Method::Dsync => options.custom_flags(OFlags::DSYNC.bits() as i32).open(path)?,
            #[cfg(target_os = "linux")]
            Method::DirectDsync => {
                let file = options.custom_flags((OFlags::DSYNC | OFlags::DIRECT).bits() as i32).open(path)?;
                self.unit = super::place::direct_unit(&file);
                file
            }
            #[cfg(not(target_os = "linux"))]
            Method::DirectDsync => return Err(rustix::io::Errno::INVAL.into()),
        };
        self.open = Some(match self.method {
            Method::Msync => {
                if self.prepared == Prepared::Nothing {
                    file.set_len(self.size)?;
                    file.sync_all()?;
                }
                Open::Mapped(MappedFile::map(&file, self.size)?)
            }
            // With a map, each unbuffered write would have to evict the mapped pages.
            Method::DirectDsync => Open::Plain(file, None),
            _ if self.prepared == Prepared::Nothing => Open::Plain(file, None),
            _ => Open::Plain(file, Some(self.disk.open(NAME, None)?.map(self.size)?)),
        });
        Ok(())
    }

    fn failure(&self, operation: &str, error: &io::Error) -> Failure {
        Failure::io(format_args!("{operation} {}", self.disk.path().join(NAME).display()), error)
    }
}

impl Target for RawFile {
    fn ready(&mut self) -> CliResult<bool> {
        if self.at + self.len as u64 <= self.size {
            return Ok(true);
        }
        self.rewind()?;
        Ok(false)
    }

    fn write_synced(&mut self) -> CliResult {
        let bytes = &self.buffer.bytes()[..self.len];
        let done = match &mut self.open {
            Some(Open::Plain(file, _map)) => {
                let written = file.write_all_at(bytes, self.at);
                // The other methods are durable when the write returns.
                if self.method == Method::Fdatasync { written.and_then(|()| file.sync_data()) } else { written }
            }
            Some(Open::Mapped(map)) => {
                map.store(self.at, bytes);
                map.sync(self.at, bytes.len())
            }
            None => Err(io::ErrorKind::NotConnected.into()),
        };
        done.map_err(|error| self.failure("write", &error))?;
        self.at += self.len as u64;
        Ok(())
    }

    fn rest(&mut self) -> CliResult {
        Ok(())
    }
}

/// Whether a file system refused `O_DIRECT`.
fn is_refusal(errno: i32) -> bool {
    [rustix::io::Errno::INVAL, rustix::io::Errno::OPNOTSUPP].iter().any(|known| known.raw_os_error() == errno)
}

/// A buffer that begins at a page boundary, as required by unbuffered writes.
struct Aligned {
    bytes: Vec<u8>,
    from: usize,
}

/// At least the memory alignment that any device requires.
const PAGE: usize = 4096;

impl Aligned {
    /// `len` incompressible bytes.
    fn filled(len: usize) -> Aligned {
        let mut bytes = vec![0; len + PAGE];
        // If `align_offset` fails, unbuffered writes fail with an error.
        let from = bytes.as_ptr().align_offset(PAGE).min(PAGE);
        rand::fill(&mut bytes[..]);
        Aligned { bytes, from }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[self.from..]
    }
}
