//! Waits for space when the file system refuses a change that the log cannot do without.
//!
//! XFS needs free space to overwrite blocks that a copy shares. btrfs needs room in its quota for
//! any write or rename. Both refuse before they change anything, so the same call can be repeated.
//! Other file systems may report the loss of an earlier write with the same error, so there the
//! first error stays final. A sync is never repeated.

use std::io::{self, IoSlice};
use std::ops::Range;

use crate::storage::disk::{DIRECT_BYTES, Disk, DiskFile, RealDisk, is_full};
use crate::types::SyncMethod;
use crate::writer::log::Wal;

/// Pauses after an error for lack of space, and returns whether to repeat the call.
type Pause = dyn Fn(io::ErrorKind) -> bool + Send + Sync;

#[derive(Default)]
pub(crate) struct SpaceWait {
    pause: Option<Box<Pause>>,
}

impl SpaceWait {
    pub(crate) fn is_enabled(&self) -> bool {
        self.pause.is_some()
    }

    /// Calls `change` until it finds space. It must not sync.
    pub(crate) fn repeat<T>(&self, mut change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match change() {
                Err(error) if self.maybe_pause(&error) => {}
                result => return result,
            }
        }
    }

    pub(crate) fn write(&self, file: &impl DiskFile, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        if !self.is_enabled() {
            return file.write_vectored_at(at, slices);
        }
        // A partial write changes the slices, so each attempt gets a copy.
        self.repeat(|| file.write_vectored_at(at, &mut slices.to_vec()))
    }

    fn maybe_pause(&self, error: &io::Error) -> bool {
        is_full(error) && self.pause.as_ref().is_some_and(|pause| pause(error.kind()))
    }
}

impl Wal<RealDisk> {
    /// On XFS and btrfs, makes a refused write call `pause` and try again, instead of closing the
    /// log. The log gives up when `pause` returns false.
    #[doc(hidden)]
    pub fn wait_for_space_with(&mut self, pause: impl Fn() -> bool + Send + Sync + 'static) {
        if !only_refuses(&self.disk) {
            return;
        }

        let disk = self.disk.clone();
        let writes_sync = self.options.sync == SyncMethod::Dsync;
        self.space_wait.pause = Some(Box::new(move |kind| {
            // If the file system has space, the error is from a full device below it. That is a
            // failed sync.
            let is_failed_sync = writes_sync
                && kind == io::ErrorKind::StorageFull
                && !disk.free_bytes().is_ok_and(|free| free < WRITE_BYTES_MAX);
            !is_failed_sync && pause()
        }));
    }
}

impl<D: Disk> Wal<D> {
    /// Pauses if `error` is a refusal that this log would wait out. Returns whether the caller
    /// should repeat its change, which must not be a sync.
    #[doc(hidden)]
    #[must_use]
    pub fn maybe_wait_for_space(&self, error: &io::Error) -> bool {
        self.space_wait.maybe_pause(error)
    }
}

/// Whether a write's error for lack of space concerns only that write.
#[cfg(target_os = "linux")]
fn only_refuses(disk: &RealDisk) -> bool {
    std::fs::File::open(&*disk.absolute)
        .is_ok_and(|dir| crate::storage::xfs::holds(&dir) || crate::storage::btrfs::holds(&dir))
}

#[cfg(not(target_os = "linux"))]
fn only_refuses(_: &RealDisk) -> bool {
    false
}

/// Whether the device has the same bytes in `range` as the page cache. A direct read writes dirty
/// pages back first, so they differ only if an earlier sync has failed.
pub(crate) fn is_on_device(disk: &RealDisk, name: &str, range: Range<u64>) -> io::Result<bool> {
    #[repr(align(4096))]
    struct Block([u8; DIRECT_BYTES as usize]);

    if !only_refuses(disk) {
        return Ok(false);
    }
    let cache = disk.open(name, None)?;
    let device = disk.open_for_direct_reads(name)?;

    let mut cached = Block([0; DIRECT_BYTES as usize]);
    let mut stored = Block([0; DIRECT_BYTES as usize]);
    for block in range.start / DIRECT_BYTES..range.end.div_ceil(DIRECT_BYTES) {
        cache.read_exact_at(block * DIRECT_BYTES, &mut cached.0)?;
        device.read_exact_at(block * DIRECT_BYTES, &mut stored.0)?;
        if cached.0 != stored.0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// More than a node writes at once: a batch of 8 MiB, and the largest entry.
const WRITE_BYTES_MAX: u64 = 32 << 20;
