//! Corrects the free space for limits that the file system does not report, such as quotas.
//!
//! When a segment cannot be allocated although the file system reports free space, the log takes
//! the directory's size at that moment as the quota. Callers could not reserve space for a quota
//! that was unknown. So the log deletes some spare segments, which gives callers the space to
//! finish their work and free more.
//!
//! Callers then stay below the quota, so their allocations would never show that the quota was
//! raised. To find out, the log regularly runs a *probe*: a test allocation of more than the quota
//! allows. If the probe succeeds, the log forgets the quota.

use std::sync::atomic::Ordering;

use crate::error::AppendError;
use crate::format::segment_of;
use crate::storage::disk::{Disk, DiskFile, WriteMode, is_full, remove_if_there};
use crate::writer::log::Wal;

/// Name of the temporary file for a test allocation. The file is unlinked before it gets any space.
const PROBE: &str = "space.probe";
/// A failed allocation indicates a quota only if the reported free space exceeds two segments plus
/// this margin. A nearly full file system may refuse an allocation that is somewhat smaller than
/// its free space.
const TOLERANCE_BYTES: u64 = 16 << 20;
/// The log preallocates about 16 MiB for entries in flight. When it hits a disk quota, it gives up
/// this much of that space, so that callers can finish their work and free more.
const SURRENDERED_BYTES: u64 = 8 << 20;
/// Number of free-space measurements between two probes for a raised quota. On a node with little
/// space, that many measurements take five seconds.
const PROBE_EVERY: u32 = 50;
/// The log tests whether a quota was raised by allocating more than the quota has left. To keep
/// that allocation small, the test runs only while at most this many bytes are left.
const PROBED_FREE_BYTES_MAX: u64 = 1 << 30;
/// Average number of files whose size is read per free-space measurement. A directory with more
/// files is listed only once in several measurements.
const FILES_PER_MEASUREMENT: usize = 64;

/// A limit on the size of the data directory that the file system enforces but does not report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The estimated quota: the size of the data directory when an allocation failed.
    pub limit_bytes: u64,
    /// How many bytes the data directory can still grow before it reaches the quota.
    pub free_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct QuotaWatch {
    found: Option<Quota>,
    /// Total size of the files in the data directory that are not segments.
    other_bytes: u64,
    /// Number of free-space measurements left until `other_bytes` is refreshed.
    until_listing: usize,
    /// Number of free-space measurements left until the next test of whether the quota was raised.
    until_probe: u32,
}

impl<D: Disk> Wal<D> {
    /// The disk quota that [`Wal::measure_free_bytes`] has detected, if any.
    #[must_use]
    pub fn quota(&self) -> Option<Quota> {
        self.quota.found
    }

    /// The free bytes on the file system or under the quota, whichever is less. `None` if the file
    /// system does not report its free space.
    pub(crate) fn free_bytes_within_quota(&mut self) -> Result<Option<u64>, AppendError> {
        self.disk.cap_free_bytes(u64::MAX);
        let Ok(reported) = self.disk.free_bytes() else { return Ok(None) };

        self.update_quota();
        if self.has_met_quota(reported) {
            self.quota.until_listing = 0;
            self.quota.until_probe = PROBE_EVERY;
            self.quota.found = Some(Quota { limit_bytes: self.used_bytes(), free_bytes: 0 });

            self.update_pool_target();
            self.delete_surplus_spares()?;
            self.update_quota();
        } else if self.is_quota_raised() {
            self.quota.found = None;
            self.update_pool_target();
        }

        let allowed = self.quota.found.map_or(u64::MAX, |quota| quota.free_bytes);
        self.disk.cap_free_bytes(allowed);
        Ok(Some(reported.min(allowed)))
    }

    /// How much of the space preallocated for entries in flight the log has given up, to leave
    /// callers some room under a disk quota; 0 without a quota.
    pub(crate) fn surrendered_bytes(&self) -> u64 {
        if self.quota.found.is_some() { SURRENDERED_BYTES } else { 0 }
    }

    fn update_pool_target(&mut self) {
        let usual = self.options.prepared_segments;
        let surrendered = (self.surrendered_bytes() / self.options.segment_bytes) as usize;
        self.pool.set_target(usual - surrendered.min((usual - 1) / 2));
    }

    fn update_quota(&mut self) {
        if let Some(Quota { limit_bytes, .. }) = self.quota.found {
            self.quota.found = Some(Quota { limit_bytes, free_bytes: limit_bytes.saturating_sub(self.used_bytes()) });
        }
    }

    /// Whether the log has hit a quota: a segment could not be allocated, although the `reported`
    /// free bytes should suffice. A test allocation confirms the failure, because space may have
    /// been freed in the meantime.
    fn has_met_quota(&self, reported: u64) -> bool {
        let segment_bytes = self.options.segment_bytes;
        self.pool.no_space()
            && reported > 2 * segment_bytes + TOLERANCE_BYTES
            && self.quota.found.is_none_or(|quota| quota.free_bytes >= segment_bytes)
            && probe(&self.disk, segment_bytes).is_err_and(|error| is_full(&error))
    }

    /// Whether a test allocation beyond the quota succeeds. Returns false if no such probe is due.
    fn is_quota_raised(&mut self) -> bool {
        let Some(quota) = self.quota.found.filter(|quota| quota.free_bytes <= PROBED_FREE_BYTES_MAX) else {
            return false;
        };
        if self.quota.until_probe > 0 {
            self.quota.until_probe -= 1;
            return false;
        }

        self.quota.until_probe = PROBE_EVERY;
        // Allocate well beyond the estimated quota. The true quota may be up to a segment higher,
        // and file systems count whole blocks.
        let beyond = 2 * self.options.segment_bytes + SURRENDERED_BYTES / 2;
        probe(&self.disk, quota.free_bytes + beyond).is_ok()
    }

    /// Total size of the files in the data directory, including deleted segments that readers still
    /// map.
    fn used_bytes(&mut self) -> u64 {
        if self.quota.until_listing > 0 {
            self.quota.until_listing -= 1;
        } else if let Ok(names) = self.disk.list() {
            // A file that was deleted after the listing counts as empty.
            let size = |name: &String| self.disk.file_len(name).unwrap_or(0);
            self.quota.other_bytes = names.iter().filter(|name| segment_of(name).is_none()).map(size).sum();
            self.quota.until_listing = names.len() / FILES_PER_MEASUREMENT;
        }
        self.quota.other_bytes + self.counters.bytes_on_disk.load(Ordering::Relaxed) + self.reader().stats().held_bytes
    }
}

/// Tests whether `bytes` bytes can be allocated, and frees them again. The temporary file is
/// unlinked before the allocation, so that a crash cannot leak its space.
fn probe<D: Disk>(disk: &D, bytes: u64) -> std::io::Result<()> {
    remove_if_there(disk, PROBE)?;
    let file = disk.create(PROBE, WriteMode::Buffered)?;
    disk.remove(PROBE)?;
    file.allocate(bytes)
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};

    use super::*;
    use crate::sim::SimDisk;
    use crate::types::{Identity, Options, PrepareState};

    const MIB: u64 = 1 << 20;

    /// Creates a log that wants as many spare segments as a real node, on a disk that has no space
    /// for the last of them.
    fn log_at_its_limit(disk: &SimDisk, segment_bytes: u64) -> Wal<SimDisk> {
        let prepared_segments = 1 + (17 * MIB).div_ceil(segment_bytes) as usize;
        let options = Options { segment_bytes, prepared_segments, ..Options::default() };
        let spec = HeaderSpec { kind: Kind::Noop, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
        let first = Frame::seal(spec, Chain::START, Body::from_chunks(Vec::new()), 0);

        disk.full(Some(prepared_segments as u64 * segment_bytes + MIB / 2));
        let identity = Identity { cluster: 1, node: 1, incarnation: 1 };
        Wal::create(disk.clone(), identity, options.clone(), &[first]).expect("new");
        let (mut wal, _) = Wal::open(disk.clone(), options).expect("opens");
        while wal.prepare(segment_bytes).expect("no fault") == PrepareState::More {}
        assert!(wal.disk_full());
        wal
    }

    fn measure(wal: &mut Wal<SimDisk>, times: u32) -> u64 {
        (0..times).filter_map(|_| wal.measure_free_bytes().expect("no fault")).last().expect("a size")
    }

    #[test]
    fn a_failed_allocation_shows_a_quota_and_leaves_the_log_writable() {
        for segment_bytes in [MIB, 4 * MIB, 16 * MIB] {
            let disk = SimDisk::new(1);
            disk.hide_capacity();
            let mut wal = log_at_its_limit(&disk, segment_bytes);
            let used_bytes = disk.used_bytes();

            assert!(measure(&mut wal, 1) <= SURRENDERED_BYTES);
            let quota = Quota { limit_bytes: used_bytes, free_bytes: used_bytes - disk.used_bytes() };
            assert_eq!(wal.quota(), Some(quota), "segments of {segment_bytes}");
            assert!(!wal.disk_full(), "segments of {segment_bytes}");
        }
    }

    #[test]
    fn a_quota_counts_other_files_and_lasts_until_it_is_raised() {
        let disk = SimDisk::new(1);
        disk.hide_capacity();
        let mut wal = log_at_its_limit(&disk, MIB);
        let free_bytes = measure(&mut wal, 1);

        disk.create("other", WriteMode::Buffered).and_then(|file| file.allocate(2 * MIB)).expect("it fits");
        assert_eq!(measure(&mut wal, 3 * PROBE_EVERY), free_bytes - 2 * MIB);

        disk.full(Some(1 << 30));
        assert!(measure(&mut wal, PROBE_EVERY + 1) > 1 << 30);
        assert_eq!(wal.quota(), None);
        assert!(wal.wants_space(), "the log takes its spare segments back");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn measuring_a_file_keeps_the_posix_locks_on_it() {
        use std::os::fd::AsRawFd;

        let dir = tempfile::tempdir().expect("a directory");
        let store = std::fs::File::create(dir.path().join("store.db")).expect("created");
        store.set_len(MIB).expect("it fits");
        rustix::fs::fcntl_lock(&store, rustix::fs::FlockOperation::LockExclusive).expect("locked");
        let details = format!("/proc/self/fdinfo/{}", store.as_raw_fd());
        let is_locked = || std::fs::read_to_string(&details).is_ok_and(|text| text.contains("POSIX"));
        if !is_locked() {
            return graven_test_support::skipped("this kernel does not list locks in /proc");
        }

        let disk = crate::RealDisk::open(dir.path());
        assert_eq!(disk.file_len("store.db").expect("a size"), MIB);
        assert!(is_locked());

        drop(disk.open("store.db", None).expect("opens"));
        assert!(!is_locked(), "closing another descriptor releases the lock");
    }

    #[test]
    fn a_disk_that_is_or_was_simply_full_has_no_quota() {
        let disk = SimDisk::new(1);
        let mut wal = log_at_its_limit(&disk, MIB);
        measure(&mut wal, 1);
        assert!(wal.quota().is_none() && wal.disk_full());

        disk.full(None);
        measure(&mut wal, 1);
        assert_eq!(wal.quota(), None);
    }
}
