//! Short measurements of a raw file that needs no preparation.

use std::path::PathBuf;
use std::time::Duration;

use graven_node::internals::Drives;

use super::durability::FlushCount;
use super::measure::{Figures, Stop, Target};
use super::raw::{Method, Prepared, RawFile};
use super::{BATCHES, LARGEST_BATCH};
use crate::error::{CliResult, Failure};

/// The longest time of each measurement.
pub(super) const PROBE: Duration = Duration::from_millis(250);
/// The syncs during which flushes are counted: enough that a few flushes of other programs do not
/// decide the result.
const COUNTED_SYNCS: u64 = 64;

pub(super) struct Probe<'a> {
    file: RawFile,
    max_bytes: u64,
    stop: &'a Stop,
}

impl Probe<'_> {
    /// Creates a file in `dir`, which may grow to `max_bytes`.
    pub(super) fn create(dir: PathBuf, max_bytes: u64, stop: &Stop) -> CliResult<Probe<'_>> {
        let file = RawFile::make(dir, Method::Fdatasync, Prepared::Nothing, max_bytes, stop)?;
        let file = file.ok_or_else(|| Failure::internal("this file system does not support fdatasync"))?;
        Ok(Probe { file, max_bytes, stop })
    }

    /// The syncs per second of the largest batch.
    pub(super) fn bulk_rate(&mut self) -> CliResult<f64> {
        let mut figures = Figures::new()?;
        self.file.begin(LARGEST_BATCH)?;
        figures.slice(&mut self.file, PROBE, self.max_bytes / LARGEST_BATCH as u64, self.stop)?;
        Ok(figures.syncs_per_second())
    }

    /// Counts the flushes of `drives` during small syncs. They come one after the other, so that no
    /// two can share a flush. `None` if the kernel does not count them.
    pub(super) fn count_flushes(&mut self, drives: &Drives) -> CliResult<Option<FlushCount>> {
        let mut figures = Figures::new()?;
        self.file.begin(BATCHES[0])?;

        let before = drives.completed();
        figures.slice(&mut self.file, PROBE, COUNTED_SYNCS, self.stop)?;
        let flushes = drives.completed().zip(before).and_then(|(after, before)| after.flushes_since(before));

        let syncs = figures.total().syncs;
        Ok(flushes.map(|flushes| FlushCount { flushes, syncs }))
    }
}
