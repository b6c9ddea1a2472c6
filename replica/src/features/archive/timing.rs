//! The schedule of archiving and compaction. The archiver receives it with each task.

use crate::offsets::LogOffset;

/// The schedule by which a leader archives and compacts records. The default disables both.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The leader's clock, in milliseconds since 1970.
    pub time_ms: u64,
    /// The age at which records are archived; `None` disables scheduled archiving.
    pub after_ms: Option<u64>,
    /// Records are also archived when the unarchived part of the log exceeds about this size.
    pub log_bytes: u64,
    /// The pending request of `graven archive now`, if any.
    pub demand: Option<Demand>,
    /// Maximum number of keys in one pass of compaction.
    pub keys_max: usize,
    /// Whether files of format 1 are converted to the packed format even if scheduled archiving is
    /// disabled.
    pub converts: bool,
    /// Whether nodes delete their local copies of old archive files after the upload to the bucket.
    /// If so, all archiving eventually frees disk space. The archiver sets this field.
    pub drops_files: bool,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            time_ms: 0,
            after_ms: None,
            log_bytes: u64::MAX,
            demand: None,
            keys_max: KEYS_MAX,
            converts: false,
            drops_files: false,
        }
    }
}

/// A request to archive and compact at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Demand {
    /// The log must be archived up to this offset.
    pub until: LogOffset,
    /// The time of the request. A request with a later time triggers another compaction pass.
    pub since_ms: u64,
}

/// Default limit on the keys in one compaction pass; the key map then takes 200 MiB. The limit is
/// below the size at which the hash tables double, with room for the keys of one more append.
pub(crate) const KEYS_MAX: usize = 6_400_000;
