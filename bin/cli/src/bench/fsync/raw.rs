//! The baseline for the log: a plain file that is written and synced directly with system calls.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use graven_wal::raw::{MappedFile, O_DSYNC};
use graven_wal::{Disk, DiskFile, DiskMap, RealDisk, WriteMode};

use super::measure::{Stop, Target};
use super::{PREPARATION_SYNC_BYTES, all_syncs};
use crate::error::{CliResult, Failure};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Method {
    Fdatasync,
    Dsync,
    DirectDsync,
    Msync,
}

impl Method {
    pub(super) const ALL: [Method; 4] = [Method::Fdatasync, Method::Dsync, Method::DirectDsync, Method::Msync];

    /// The methods that `wal.sync` can select, the default first.
    pub(super) const OF_LOG: [Method; 3] = [Method::Fdatasync, Method::Dsync, Method::DirectDsync];

    pub(super) fn name(self) -> &'static str {
        match self {
            Method::Fdatasync => "pwrite+fdatasync",
            Method::Dsync => "dsync",
            Method::DirectDsync => "direct+dsync",
            Method::Msync => "msync",
        }
    }

    /// The name of the calls that the log makes under this method's `wal.sync`. They differ from
    /// the raw file's only for direct I/O, where the log lets several writes share one sync.
    pub(super) fn calls_of_log(self) -> &'static str {
        if self == Method::DirectDsync { "direct+fdatasync" } else { self.name() }
    }

    /// The value of the setting `wal.sync` that selects this sync method; `None` for msync, which
    /// the log does not support.
    pub(super) fn setting(self) -> Option<&'static str> {
        match self {
            Method::Fdatasync => Some("fdatasync"),
            Method::Dsync => Some("dsync"),
            Method::DirectDsync => Some("direct"),
            Method::Msync => None,
        }
    }
}

/// The state of the file before the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Prepared {
    /// The file starts empty and grows. For msync it is a sparse file, because a memory map needs a
    /// length.
    Nothing,
    /// The blocks are allocated with `fallocate`, but never written.
    Fallocate,
    /// The blocks were written once, with zeroes.
    ZeroFill,
    /// The blocks were written once with non-zero data, like those of a reused segment.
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

    /// Whether writing undoes this way of preparing a file. Such a file must be recreated before
    /// each pass.
    fn is_used_up(self) -> bool {
        matches!(self, Prepared::Nothing | Prepared::Fallocate)
    }
}

/// A plain file to which the benchmark writes batches sequentially, wrapping around at its end.
pub(super) struct RawFile {
    disk: RealDisk,
    method: Method,
    prepared: Prepared,
    size: u64,
    at: u64,
    buffer: Aligned,
    /// Bytes per write: the batch size, rounded up to the block size for `O_DIRECT`.
    len: usize,
    unit: usize,
    open: Option<Open>,
    stop: Stop,
}

enum Open {
    /// A file that is written with `pwrite`. The file may also be memory-mapped, for a fair
    /// comparison with the log, which maps its segments.
    Plain(File, Option<Arc<dyn DiskMap>>),
    Mapped(MappedFile),
}

const NAME: &str = "raw";
/// Bytes that are filled in one write, as in the log's segments. Larger writes leave larger folios
/// in the page cache, which slow down small syncs and so would flatter the log.
const FILL_BYTES: usize = 256 << 10;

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

    /// The bytes that are written for a batch: whole blocks with `O_DIRECT`.
    pub(super) fn written_bytes(&self, batch_bytes: usize) -> usize {
        batch_bytes.next_multiple_of(self.unit)
    }

    /// Returns to the start of the file. Recreates the file if the measurement needs an empty or
    /// never written file.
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
                    if at.is_multiple_of(PREPARATION_SYNC_BYTES) {
                        file.sync_data()?;
                    }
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
            Method::Dsync => options.custom_flags(O_DSYNC).open(path)?,
            #[cfg(target_os = "linux")]
            Method::DirectDsync => {
                let file = options.custom_flags(O_DSYNC | rustix::fs::OFlags::DIRECT.bits() as i32).open(path)?;
                self.unit = direct_unit(&file, self.disk.path());
                file
            }
            #[cfg(not(target_os = "linux"))]
            Method::DirectDsync => return Err(rustix::io::Errno::INVAL.into()),
        };

        self.open = Some(match self.method {
            Method::Msync => {
                if self.prepared == Prepared::Nothing {
                    file.set_len(self.size)?;
                    self.disk.open(NAME, None)?.sync_data()?;
                }
                Open::Mapped(MappedFile::map(&file, self.size)?)
            }
            // Do not memory-map the file: each `O_DIRECT` write would have to evict the mapped
            // pages.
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
    /// Also returns to the start of the file.
    fn begin(&mut self, batch_bytes: usize) -> CliResult {
        self.len = self.written_bytes(batch_bytes);
        self.rewind()
    }

    fn ready(&mut self) -> CliResult<bool> {
        if self.at + self.len as u64 <= self.size {
            return Ok(true);
        }
        self.rewind()?;
        Ok(false)
    }

    fn write_synced(&mut self) -> CliResult {
        let bytes = &self.buffer.bytes()[..self.len];
        let began = Instant::now();
        let done = match &mut self.open {
            Some(Open::Plain(file, _map)) => {
                let written = file.write_all_at(bytes, self.at);
                // Only fdatasync needs a separate sync call: with `O_DSYNC`, the write itself is
                // durable.
                if self.method == Method::Fdatasync { written.and_then(|()| file.sync_data()) } else { written }
            }
            Some(Open::Mapped(map)) => {
                map.store(self.at, bytes);
                map.sync(self.at, bytes.len())
            }
            None => Err(io::ErrorKind::NotConnected.into()),
        };
        done.map_err(|error| self.failure("write", &error))?;
        all_syncs::record(began.elapsed());
        self.at += self.len as u64;
        Ok(())
    }

    fn rest(&mut self) -> CliResult {
        Ok(())
    }
}

fn is_refusal(errno: i32) -> bool {
    [rustix::io::Errno::INVAL, rustix::io::Errno::OPNOTSUPP].iter().any(|known| known.raw_os_error() == errno)
}

/// A buffer that begins at a page boundary, as `O_DIRECT` requires.
struct Aligned {
    bytes: Vec<u8>,
    from: usize,
}

/// Buffer alignment in bytes, enough for `O_DIRECT` on any device.
const PAGE: usize = 4096;

impl Aligned {
    /// An aligned buffer of at least `len` random bytes, which the disk cannot compress.
    fn filled(len: usize) -> Aligned {
        let mut bytes = vec![0; len + PAGE];
        // `align_offset` may return `usize::MAX`. The buffer is then misaligned, and `O_DIRECT`
        // writes fail with an error.
        let from = bytes.as_ptr().align_offset(PAGE).min(PAGE);
        rand::fill(&mut bytes[..]);
        Aligned { bytes, from }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[self.from..]
    }
}

/// The alignment in bytes that is required for `O_DIRECT` writes to `file`, which is in `dir`.
#[cfg(target_os = "linux")]
fn direct_unit(file: &File, dir: &std::path::Path) -> usize {
    use rustix::fs::{AtFlags, StatxFlags, statx};

    if let Ok(found) = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        && StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::DIOALIGN)
        && found.stx_dio_offset_align > 0
    {
        return found.stx_dio_offset_align as usize;
    }
    // No common device needs more than 4 KiB.
    graven_node::internals::Volume::of(dir).drives.block_bytes().unwrap_or(4096)
}
