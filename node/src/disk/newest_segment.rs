//! The file `newest-segment`, which shows whether the log has lost its newest segment.
//!
//! A spare segment in place of the newest one looks like a crash just after the segment before it
//! was sealed. Another node's file of that name may be such a spare, so one wrong copy would take
//! acknowledged entries and votes without a trace. This file names an entry of the newest segment.
//!
//! The entry is committed and durable before it is noted, so the file needs no sync: a power
//! failure leaves it true or unreadable. An unreadable file is ignored, and so is another log's.

use std::path::Path;
use std::{fs, io};

use graven_raft::Index;
use graven_wal::{Disk, DiskFile, Identity, LogReader, SegmentId, owner};
use tracing::debug;

/// The file's name in the data directory.
pub const NEWEST_SEGMENT_FILE: &str = "newest-segment";
/// More than the file's line can have: 20 digits, a space, a checksum and a line end.
const LINE_BYTES_MAX: usize = 32;

/// Keeps the file up to date while the node runs.
#[derive(Debug, Default)]
pub(crate) struct NewestSegment {
    noted: Option<SegmentId>,
}

impl NewestSegment {
    /// Notes the first entry in the segment of `stable`, which is committed and durable. Best
    /// effort, and at most once for each segment.
    pub(crate) fn maybe_note(&mut self, dir: &Path, identity: &Identity, reader: &LogReader, stable: Index) {
        let segment = reader.segment_of(stable.0);
        if segment.is_none() || segment == self.noted {
            return;
        }
        self.noted = segment;

        // Not a later entry: the loss of only the last write is no reason to give up the node.
        let mut before = reader.base().index;
        let mut first = stable.0;
        while before + 1 < first {
            let middle = before.midpoint(first);
            if reader.segment_of(middle) == segment { first = middle } else { before = middle }
        }

        // Without its only segment, a log does not open anyway.
        if first > 1
            && let Err(cause) = owner::write(&dir.join(NEWEST_SEGMENT_FILE), line(identity, first).as_bytes())
        {
            debug!("cannot write {NEWEST_SEGMENT_FILE}: {cause}");
        }
    }
}

/// Describes the loss if the log on `disk`, which ends at `last_index`, has lost its newest
/// segment.
#[must_use]
pub fn find_lost_segment<D: Disk>(disk: &D, identity: &Identity, last_index: u64) -> Option<String> {
    let mut bytes = [0; LINE_BYTES_MAX];
    let len = disk.open(NEWEST_SEGMENT_FILE, None).ok()?.read_at(0, &mut bytes).ok()?;
    let text = str::from_utf8(&bytes[..len]).ok()?;
    let index: u64 = text.split(' ').next()?.parse().ok()?;

    (index > last_index && text == line(identity, index)).then(|| {
        format!(
            "the log ends at entry {last_index}, but it had entry {index}: its newest segment was overwritten, and \
             perhaps a vote with it"
        )
    })
}

/// Removes the file, for a log that has been shortened on purpose.
///
/// # Errors
/// The file cannot be removed.
pub fn forget_newest_segment(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(NEWEST_SEGMENT_FILE)) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs::File::open(dir)?.sync_all()),
    }
}

/// The index, and a checksum that ties it to one log.
fn line(identity: &Identity, index: u64) -> String {
    let Identity { cluster, node, incarnation } = identity;
    let checksum = crc32fast::hash(format!("{index} {cluster} {node} {incarnation}").as_bytes());
    format!("{index} {checksum:08x}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_logs_intact_note_proves_a_loss() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = Identity { cluster: 7, node: 1, incarnation: 9 };
        let is_lost = |text: &str, last_index| {
            fs::write(dir.path().join(NEWEST_SEGMENT_FILE), text).expect("written");
            find_lost_segment(&graven_wal::RealDisk::open(dir.path()), &own, last_index).is_some()
        };

        assert!(is_lost(&line(&own, 50), 49));
        assert!(!is_lost(&line(&own, 50), 50));
        assert!(!is_lost(&line(&Identity { node: 2, ..own }, 50), 49));
        assert!(!is_lost(&line(&own, 50).replacen("50", "90", 1), 50));
        assert!(!is_lost("", 0));
    }
}
