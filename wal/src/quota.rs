//! Corrects the free space for limits that the file system does not report, such as quotas.
//!
//! When a segment cannot be allocated although the file system reports free space, the size of the
//! directory at that moment becomes its limit. Nobody could set space aside for such a limit. So
//! the log gives up some spare segments, whose space lets callers finish their work and free more.
//!
//! Callers then stay below the limit, and no allocation would show that it was raised. So a *probe*
//! regularly allocates more than the limit allows. If that succeeds, the limit is forgotten.

use std::sync::atomic::Ordering;

use crate::disk::{Disk, DiskFile, WriteMode, is_full, remove_if_there};
use crate::error::AppendError;
use crate::format::segment_of;
use crate::log::Wal;

/// The file of a probe. It has this name only while it is empty.
const PROBE: &str = "space.probe";
/// A nearly full file system may refuse an allocation that is somewhat smaller than its free space.
const TOLERANCE_BYTES: u64 = 16 << 20;
/// Under a quota, the log gives up half of the space that it keeps for entries in flight.
const SURRENDERED_BYTES: u64 = 8 << 20;
/// The number of measurements between two probes: five seconds, on a node with little space.
const PROBE_EVERY: u32 = 50;
/// No probe runs while more than this is free below the limit, because it would have to be larger.
const PROBED_FREE_BYTES_MAX: u64 = 1 << 30;
/// The files beside the log are measured less often if there are many: on average, this many in
/// each measurement.
const FILES_PER_MEASUREMENT: usize = 64;

/// A limit on the size of the data directory, which the file system does not report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The size that the directory had when an allocation failed.
    pub limit_bytes: u64,
    /// How much the directory can still grow.
    pub free_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct QuotaWatch {
    found: Option<Quota>,
    /// The size of the files beside the log.
    other_bytes: u64,
    /// The number of measurements before the next look at those files, and before the next probe.
    until_listing: usize,
    until_probe: u32,
}

impl<D: Disk> Wal<D> {
    /// The limit that [`Wal::measure_free_bytes`] has found, if any.
    #[must_use]
    pub fn quota(&self) -> Option<Quota> {
        self.quota.found
    }

    /// The free bytes of the file system or of the quota, whichever is less. `None` if the file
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
            self.pool.delete_surplus(&self.counters).map_err(|failure| self.close_for(failure))?;
            self.update_quota();
        } else if self.is_quota_raised() {
            self.quota.found = None;
            self.update_pool_target();
        }

        let allowed = self.quota.found.map_or(u64::MAX, |quota| quota.free_bytes);
        self.disk.cap_free_bytes(allowed);
        Ok(Some(reported.min(allowed)))
    }

    /// How much less space the log keeps for entries in flight than it does without a quota.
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

    /// Whether no segment can be allocated, although one should fit. The probe rules out that space
    /// was freed since the failure.
    fn has_met_quota(&self, reported: u64) -> bool {
        let segment_bytes = self.options.segment_bytes;
        self.pool.no_space()
            && reported > 2 * segment_bytes + TOLERANCE_BYTES
            && self.quota.found.is_none_or(|quota| quota.free_bytes >= segment_bytes)
            && probe(&self.disk, segment_bytes).is_err_and(|error| is_full(&error))
    }

    /// Runs a probe if one is due, and returns whether it has succeeded.
    fn is_quota_raised(&mut self) -> bool {
        let Some(quota) = self.quota.found.filter(|quota| quota.free_bytes <= PROBED_FREE_BYTES_MAX) else {
            return false;
        };
        if self.quota.until_probe > 0 {
            self.quota.until_probe -= 1;
            return false;
        }

        // The true limit may be up to a segment higher, and file systems count blocks.
        self.quota.until_probe = PROBE_EVERY;
        let beyond = 2 * self.options.segment_bytes + SURRENDERED_BYTES / 2;
        probe(&self.disk, quota.free_bytes + beyond).is_ok()
    }

    /// The size of the directory's files.
    fn used_bytes(&mut self) -> u64 {
        if self.quota.until_listing > 0 {
            self.quota.until_listing -= 1;
        } else if let Ok(names) = self.disk.list() {
            // A file may be deleted meanwhile.
            let size = |name: &String| self.disk.open(name, None).and_then(|file| file.len()).unwrap_or(0);
            self.quota.other_bytes = names.iter().filter(|name| segment_of(name).is_none()).map(size).sum();
            self.quota.until_listing = names.len() / FILES_PER_MEASUREMENT;
        }
        self.quota.other_bytes + self.counters.bytes_on_disk.load(Ordering::Relaxed) + self.reader().stats().held_bytes
    }
}

/// Allocates `bytes`, and frees them again. The file loses its name first, so that no crash can
/// leave its space in use.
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

    /// A log with as many spare segments as a node has, whose disk lacks space for the last one.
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
