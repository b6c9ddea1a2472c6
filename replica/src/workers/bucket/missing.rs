//! Works out which records of which streams a restore lacks.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::features::archive::table::ArchiveFile;
use crate::features::replay::ReplayedState;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::remote::rows_in;

/// Consecutive records of a stream that a restore lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct MissingRecords {
    pub stream: String,
    pub offsets: Range<StreamOffset>,
}

/// The records that were appended to streams after the state `restored`, up to the state `later`.
#[must_use]
pub fn missing_since(restored: &ReplayedState, later: &ReplayedState) -> Vec<MissingRecords> {
    let missing = later.streams().list("", "").map(|stream| {
        let restored_end =
            restored.streams().get(stream.info.id).map_or(StreamOffset::ZERO, |earlier| earlier.next_offset());
        MissingRecords { stream: stream.info.name.clone(), offsets: restored_end..stream.next_offset() }
    });
    missing.filter(|records| !records.offsets.is_empty()).collect()
}

/// The offset ranges that intact archive files cover, by stream id. The gaps between the ranges
/// show which records the lost files held.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<u64, Vec<Run>>);

#[derive(Debug)]
struct Run {
    offsets: Range<StreamOffset>,
    /// The log position of the stream's last append before `offsets`.
    previous: LogPosition,
}

impl Coverage {
    /// Adds the offsets that an intact file covers. `index` holds the file's bytes in the range
    /// [`ArchiveFile::index`].
    pub fn add(&mut self, file: &ArchiveFile, index: &[u8]) {
        for row in rows_in(file, index).unwrap_or_default() {
            let runs = self.0.entry(row.stream).or_default();
            match runs.last_mut() {
                Some(run) if run.offsets.end == row.offsets.start => run.offsets.end = row.offsets.end,
                _ => runs.push(Run { offsets: row.offsets, previous: row.previous }),
            }
        }
    }

    /// The records that the restored streams lack because the archive file `lost` is gone.
    /// `checkpoint` is the cluster's state where the restored log begins, and `restored` is its
    /// state where that log ends. A gap that spans several lost files is attributed to the last of
    /// them.
    #[must_use]
    pub fn missing_in(
        &self,
        lost: &ArchiveFile,
        checkpoint: &ReplayedState,
        restored: &ReplayedState,
    ) -> Vec<MissingRecords> {
        let is_lost = |offset: LogOffset| (lost.first_offset()..lost.next_offset()).contains(&offset);
        let mut missing = Vec::new();
        for stream in restored.streams().list("", "") {
            let Some(archived) = checkpoint.streams().get(stream.info.id) else { continue };
            let end = archived.next_offset();
            let in_log = Run { offsets: end..StreamOffset::MAX, previous: archived.newest() };

            let in_files = self.0.get(&stream.info.id).into_iter().flatten().filter(|run| run.offsets.start < end);
            let mut runs: Vec<&Run> = in_files.chain([&in_log]).collect();
            runs.sort_by_key(|run| run.offsets.start);

            let mut next = stream.first_offset();
            for run in runs {
                if next < run.offsets.start && run.previous.offset().is_some_and(is_lost) {
                    missing.push(MissingRecords { stream: stream.info.name.clone(), offsets: next..run.offsets.start });
                }
                next = next.max(run.offsets.end);
            }
        }
        missing
    }
}
