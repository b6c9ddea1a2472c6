//! Obligations: the bytes that a node must still write for what the cluster has accepted.
//!
//! Sizes are signed, because room is a difference of sizes and can be negative.

use graven_wal::{AppendError, Disk, Quota, Wal};

use crate::features::list::Tables;

/// A node's disk usage, as measured by the thread that writes the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Measurement {
    /// [`Wal::measure_free_bytes`], plus the space that is set aside for a checkpoint.
    pub(super) free: i64,
    pub(super) log: i64,
    pub(super) segment: i64,
    /// The size of deleted segments that readers still map.
    pub(crate) unlinked: u64,
    pub(super) quota: Option<Quota>,
}

impl Measurement {
    /// Measures the disk of `wal`; `None` if the file system does not report its free space.
    ///
    /// # Errors
    /// A spare segment could not be deleted, which closes the log.
    pub fn of<D: Disk>(wal: &mut Wal<D>) -> Result<Option<Measurement>, AppendError> {
        let Some(free) = wal.measure_without_deleting()? else { return Ok(None) };
        let stats = wal.reader().stats();
        Ok(Some(Measurement {
            free: signed(free.saturating_add(graven_snapshot::spare_bytes(wal.disk()))),
            log: signed(stats.bytes),
            segment: signed(wal.segment_bytes()),
            unlinked: stats.held_bytes,
            quota: wal.quota(),
        }))
    }

    /// Whether free space is low, so that the disk should be measured more often.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.free < 8 * self.segment + 2 * MARGIN_MAX
    }
}

/// The disk space that a node keeps free to finish accepted work. These sizes depend on the node's
/// own disk and settings.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Obligations {
    /// The size of the next checkpoint.
    pub(super) checkpoint: i64,
    /// The size of one archive file.
    pub(super) file: i64,
    /// The size of the log between two checkpoints.
    spacing: i64,
    /// The bytes that are set aside for bookkeeping: changes of cursors, groups and locks.
    pub(super) margin: i64,
    /// The working space: the field `margin`, plus the space that archiving needs before it frees
    /// the first segment.
    pub(super) working: i64,
}

impl Obligations {
    /// Computes how much disk space a node must keep free. All sizes are in bytes. `capacity` is
    /// the node's free space plus its data, and `spacing` is the size of the log between two
    /// checkpoints.
    pub(super) fn new(capacity: i64, segment: i64, checkpoint: i64, spacing: i64) -> Obligations {
        let file = segment.min(signed(Tables::FILE_BYTES_MAX));
        let margin = (capacity / MARGIN_PARTS).clamp(MARGIN_MIN.min(4 * segment), MARGIN_MAX);

        // Archived records also stay in the log until a later checkpoint allows their whole segment
        // to be deleted.
        let archiving = file + spacing + segment;

        // Set aside at most half of the capacity. Otherwise a disk that holds only a few segments
        // would have no room for records at all.
        let working = (margin + archiving).min(capacity / 2);
        Obligations { checkpoint, file, spacing, margin: margin.min(working), working }
    }

    /// Estimates how much disk space another node must keep free. That node has the same data and
    /// settings as this one, but `shortfall` bytes less room for new data. `capacity` and `segment`
    /// are this node's.
    pub(super) fn with_less_room(self, capacity: i64, segment: i64, shortfall: i64) -> Obligations {
        // Assume that the other node's `margin` and `spacing` each equal `part`, which is
        // 1/`MARGIN_PARTS` of its capacity. That capacity is ours, minus `shortfall`, with our
        // `margin` and `spacing` replaced by `2 * part`. Solving for `part` gives this formula.
        let part = (capacity - shortfall - self.margin - self.spacing) / (MARGIN_PARTS - 2);
        let margin = part.max(MARGIN_MIN.min(4 * segment)).min(self.margin);
        let spacing = part.max(self.checkpoint).max(segment).min(self.spacing);

        let working = (margin + self.file + spacing + segment).min(self.working);
        Obligations { margin, spacing, working, ..self }
    }
}

/// The disk space that every node must keep free for staged and scheduled records, which will be
/// written to the log a second time.
pub(super) fn copies(tables: &Tables, segment: i64) -> i64 {
    with_padding(signed(tables.owed_bytes()), segment)
}

/// Returns the disk space needed to write `bytes` bytes of staged or scheduled records to the log
/// again. An entry cannot span segments, so the result includes the unused end of each segment.
/// That padding is largest if an entry is about as large as a segment.
pub(super) fn with_padding(bytes: i64, segment: i64) -> i64 {
    if bytes == 0 {
        return 0;
    }

    let part = signed(Tables::COPY_BYTES);
    bytes + bytes.saturating_mul(part.min(segment)) / part.max(segment)
}

/// Converts a size, and limits it so that sums of sizes cannot overflow.
pub(super) fn signed(bytes: u64) -> i64 {
    bytes.min(UNLIMITED.cast_unsigned()).cast_signed()
}

pub(super) const UNLIMITED: i64 = 1 << 58;

const MARGIN_PARTS: i64 = 32;
/// Lower bound of the disk space that is set aside for changes of cursors, groups and locks: enough
/// for a few thousand acknowledgements.
const MARGIN_MIN: i64 = 1 << 20;
const MARGIN_MAX: i64 = 256 << 20;
