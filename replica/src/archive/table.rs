//! The list of [archive](crate::archive) files, and the step that is about to change it.
//!
//! Commands are stored in `Trim` entries, which a full disk accepts. The body: version 8 (`u32`,
//! little-endian), then one [`ArchiveCommand`] in bincode's standard encoding. Checkpoint format:
//! `snapshot/FORMAT.md`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use crate::codec::Fields;
use crate::staged::entry::changes_transactional_ids;
use crate::streams::table::changes_streams;
use crate::tables::table::Table;
use crate::trims::table::{ARCHIVE_VERSION, Trims};

/// The lowest feature level at which the log may be archived.
pub const ARCHIVE_LEVEL: u32 = 8;
/// The lowest feature level at which the table notes which files have only records of streams.
pub(crate) const STREAM_FILES_LEVEL: u32 = 9;
/// Maximum number of files: between one and two TiB with segments of the default size.
pub const FILES_MAX: usize = 32_768;
/// Maximum size of a file, which is built and fetched in memory. A chunk then has 1 MiB.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
/// Upper bound of the table's size in a checkpoint.
pub(crate) const ARCHIVE_BYTES_MAX: usize = (FILES_MAX + 1) * (8 * 9 + 1 + 5 * CHUNKS as usize);
/// Memory limit for bincode, which counts each number at its size in memory.
const DECODED_BYTES_MAX: usize = 2 * ARCHIVE_BYTES_MAX;
/// A file has at most this many chunks, each with a checksum.
const CHUNKS: u64 = 64;
const CHUNK_BYTES_MIN: u64 = 512;

/// The name of an archive file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// Number of the step that wrote the file.
    pub serial: u64,
    /// CRC-32 of the whole file. Two leaders may write different files for one step.
    pub crc: u32,
}

/// The description of an archive file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ArchiveFile {
    pub id: FileId,
    /// Log offset of the first record.
    pub first_offset: u64,
    /// The log offset after the last record.
    pub next_offset: u64,
    /// Timestamp of the last record.
    pub last_ms: u64,
    pub bytes: u64,
    /// CRC-32 of each chunk.
    pub checksums: Vec<u32>,
}

impl ArchiveFile {
    /// The byte ranges of the chunks, in which a file of `bytes` is verified and fetched.
    pub fn chunks(bytes: u64) -> impl Iterator<Item = Range<u64>> {
        let size = bytes.div_ceil(CHUNKS).max(CHUNK_BYTES_MIN);
        (0..bytes).step_by(size as usize).map(move |from| from..bytes.min(from + size))
    }

    /// Whether the fields are within their bounds, and consistent.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.first_offset < self.next_offset
            && self.bytes <= FILE_BYTES_MAX
            && ArchiveFile::chunks(self.bytes).count() == self.checksums.len()
    }
}

/// The files that hold the live records before an offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    /// Number of the last step that was offered; 0 if the log was never archived.
    pub serial: u64,
    /// The offset up to which the log is archived.
    pub front: u64,
    /// Index of the entry after which the files hold every live record. Records that were trimmed
    /// or dropped up to that entry may be missing.
    pub as_of: u64,
    /// Ascending by offset.
    pub files: Vec<ArchiveFile>,
}

impl FileList {
    /// Whether the files are valid, in order, and before the front.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.files.len() <= FILES_MAX
            && self.files.iter().all(|file| file.is_valid() && file.next_offset <= self.front)
            && self.files.is_sorted_by(|one, next| one.next_offset <= next.first_offset)
    }

    /// Total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The list after `step`.
    #[must_use]
    pub fn after(&self, step: &Step) -> FileList {
        let Range { start, end } = step.replaces;
        let before = self.files.iter().filter(|file| file.first_offset < start);
        let behind = self.files.iter().filter(|file| file.first_offset >= end);
        FileList {
            serial: step.serial,
            front: self.front.max(end),
            as_of: self.as_of.max(step.as_of),
            files: before.chain(&step.file).chain(behind).cloned().collect(),
        }
    }

    /// A digest of the files' names, by which nodes report that they have them.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mix = |sum: u64, number: u64| (sum ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        self.files.iter().fold(1 << 63, |sum, file| mix(mix(sum, file.id.serial), file.id.crc.into()))
    }
}

/// A change of the archive: the live records in a range of offsets move into one new file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// One more than [`FileList::serial`]; otherwise the step is ignored.
    pub serial: u64,
    /// The offsets whose files are replaced. The front moves to the end of this range.
    pub replaces: Range<u64>,
    /// Index of the entry after which the records were selected.
    pub as_of: u64,
    /// `None` if no record in the range is live.
    pub file: Option<ArchiveFile>,
}

/// A change of the table. Part of the log's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveCommand {
    /// Announces a step, in place of any earlier one that was not completed. A step without a file
    /// takes effect at once.
    Offer(Step),
    /// Completes the step with this number, because a majority has all files.
    Complete(u64),
    /// Replaces the list. A restore writes it.
    Set(FileList),
}

/// The byte after an `Offer` whose file has only records of streams.
const ONLY_STREAMS: u8 = 1;

impl ArchiveCommand {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [&ARCHIVE_VERSION.to_le_bytes()[..], &wire::encode::<DECODED_BYTES_MAX>(self).unwrap_or_default()].concat()
    }

    /// Encodes an offer of a file that has only records of streams.
    pub(crate) fn encode_stream_offer(step: Step) -> Vec<u8> {
        [ArchiveCommand::Offer(step).encode(), vec![ONLY_STREAMS]].concat()
    }

    /// Decodes the command of an entry; `None` if it has none, or a malformed one.
    #[must_use]
    pub fn of(frame: &Frame) -> Option<ArchiveCommand> {
        match Change::of_archive(frame)? {
            Change::Command(command) => Some(command),
            Change::StreamOffer(step) => Some(ArchiveCommand::Offer(step)),
            Change::Trim { .. } => None,
        }
    }
}

#[derive(Debug)]
pub(crate) enum Change {
    /// An [`ArchiveCommand::Offer`] whose file has only records of streams.
    StreamOffer(Step),
    Command(ArchiveCommand),
    /// The entry `index` trims the log.
    Trim {
        before: u64,
        index: u64,
    },
}

impl Change {
    fn of_archive(frame: &Frame) -> Option<Change> {
        let body = (frame.header().kind == Kind::Trim).then(|| frame.body().concat())?;
        let bytes = body.strip_prefix(&ARCHIVE_VERSION.to_le_bytes())?;
        let change = match wire::decode::<DECODED_BYTES_MAX, _>(bytes) {
            Ok(command) => Change::Command(command),
            Err(_) => match wire::decode::<DECODED_BYTES_MAX, _>(bytes).ok()? {
                (ArchiveCommand::Offer(step), ONLY_STREAMS) => Change::StreamOffer(step),
                _ => return None,
            },
        };
        let is_valid = match &change {
            Change::Command(ArchiveCommand::Offer(step)) | Change::StreamOffer(step) => {
                step.file.as_ref().is_none_or(ArchiveFile::is_valid)
            }
            Change::Command(ArchiveCommand::Set(list)) => list.is_valid(),
            _ => true,
        };
        is_valid.then_some(change)
    }
}

/// The table. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Archive {
    list: Arc<FileList>,
    /// The step that waits for a majority to fetch its file, with the fingerprint of its result.
    offered: Option<(Arc<Step>, u64)>,
    /// The listed or offered files that are known to have only records of streams.
    stream_files: Arc<BTreeSet<FileId>>,
}

impl Archive {
    /// The files in force.
    #[must_use]
    pub fn list(&self) -> &Arc<FileList> {
        &self.list
    }

    /// The step that is announced and not completed.
    #[must_use]
    pub fn offered(&self) -> Option<&Step> {
        self.offered.as_ref().map(|(step, _)| &**step)
    }

    /// Whether `file` is known to have only records of streams. The streams then tell whether it is
    /// still needed, even if it cannot be read.
    pub(crate) fn has_only_streams(&self, file: FileId) -> bool {
        self.stream_files.contains(&file)
    }

    /// The fingerprint that the list will have after the offered step.
    pub(crate) fn offered_fingerprint(&self) -> Option<u64> {
        self.offered.as_ref().map(|(_, fingerprint)| *fingerprint)
    }

    /// The front, or the one of the offered step if that is higher.
    pub(crate) fn next_front(&self) -> u64 {
        self.offered().map_or(0, |step| step.replaces.end).max(self.list.front)
    }

    /// Stores `step` as the offered one, unless its result would be invalid.
    fn offer(&mut self, step: Option<Arc<Step>>) {
        self.offered = step.and_then(|step| {
            let after = self.list.after(&step);
            after.is_valid().then(|| (step, after.fingerprint()))
        });
    }

    /// Announces `step`, unless it was planned from another list.
    fn announce(&mut self, step: &Step) {
        if step.serial.checked_sub(1) == Some(self.list.serial) {
            Arc::make_mut(&mut self.list).serial = step.serial;
            self.offer(Some(Arc::new(step.clone())));
            if step.file.is_none() {
                self.complete();
            }
        }
    }

    /// Removes the files that are neither listed nor offered from `stream_files`.
    fn prune(&mut self) {
        if !self.stream_files.is_empty() {
            let files = self.list.files.iter().chain(self.offered().and_then(|step| step.file.as_ref()));
            self.stream_files = Arc::new(files.map(|file| file.id).filter(|id| self.has_only_streams(*id)).collect());
        }
    }

    fn complete(&mut self) {
        if let Some((step, _)) = self.offered.take() {
            self.list = Arc::new(self.list.after(&step));
        }
    }

    fn trim(&mut self, before: u64, index: u64) {
        let trimmed = self.list.files.partition_point(|file| file.next_offset <= before);
        if trimmed > 0 {
            let list = Arc::make_mut(&mut self.list);
            list.files.drain(..trimmed);
            list.as_of = index;
            let offered = self.offered.take();
            self.offer(offered.map(|(step, _)| step));
            self.prune();
        }
    }
}

impl Table for Archive {
    type Command = Change;
    const KIND: Kind = Kind::Trim;
    const SECTION: Option<u32> = Some(11);

    fn concerns(frame: &Frame) -> bool {
        let is_other = |body: &[u8]| changes_streams(body) || changes_transactional_ids(body);
        frame.header().kind == Kind::Trim && !is_other(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<Change> {
        match Trims::command(frame) {
            Some(before) => Some(Change::Trim { before, index: frame.header().index }),
            None => Change::of_archive(frame),
        }
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Command(ArchiveCommand::Offer(step)) => self.announce(step),
            Change::StreamOffer(step) => {
                self.announce(step);
                Arc::make_mut(&mut self.stream_files).extend(step.file.as_ref().map(|file| file.id));
            }
            Change::Command(ArchiveCommand::Complete(serial)) if *serial == self.list.serial => self.complete(),
            Change::Command(ArchiveCommand::Set(list)) => {
                let serial = list.serial.max(self.list.serial);
                (self.list, self.offered) = (Arc::new(FileList { serial, ..list.clone() }), None);
            }
            Change::Command(_) => {}
            Change::Trim { before, index } => return self.trim(*before, *index),
        }
        self.prune();
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let encode = || {
            if self.stream_files.is_empty() {
                wire::encode::<DECODED_BYTES_MAX>(&(&*self.list, self.offered()))
            } else {
                wire::encode::<DECODED_BYTES_MAX>(&(&*self.list, self.offered(), &*self.stream_files))
            }
        };
        (self.list.serial > 0).then(|| encode().expect("the table is bounded"))
    }

    fn decode(from: &mut Fields<'_>) -> Option<Archive> {
        let bytes = from.bytes(from.rest().len())?;
        let (list, offered, stream_files): (FileList, Option<Step>, _) =
            match wire::decode::<DECODED_BYTES_MAX, _>(bytes) {
                Ok((list, offered)) => (list, offered, BTreeSet::new()),
                Err(_) => wire::decode::<DECODED_BYTES_MAX, _>(bytes).ok()?,
            };
        let mut archive = Archive { list: Arc::new(list), offered: None, stream_files: Arc::new(stream_files) };
        archive.offer(offered.map(Arc::new));
        archive.prune();
        (archive.list.is_valid() && archive.encode()? == bytes).then_some(archive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(serial: u64, replaces: Range<u64>, records: Option<Range<u64>>) -> Change {
        let file = records.map(|records| ArchiveFile {
            id: FileId { serial, crc: 7 },
            first_offset: records.start,
            next_offset: records.end,
            last_ms: 5,
            bytes: 600,
            checksums: vec![1, 2],
        });
        Change::Command(ArchiveCommand::Offer(Step { serial, replaces, as_of: serial, file }))
    }

    fn complete(serial: u64) -> Change {
        Change::Command(ArchiveCommand::Complete(serial))
    }

    fn after(changes: &[Change]) -> Archive {
        let mut archive = Archive::default();
        changes.iter().for_each(|change| archive.apply(change));
        archive
    }

    fn shape(archive: &Archive) -> (u64, Vec<u64>) {
        (archive.list.front, archive.list.files.iter().map(|file| file.id.serial).collect())
    }

    #[test]
    fn a_step_with_a_file_counts_only_when_it_is_completed() {
        assert_eq!(shape(&after(&[step(1, 0..10, Some(2..4))])), (0, vec![]));
        assert_eq!(shape(&after(&[step(1, 0..10, Some(2..4)), complete(1)])), (10, vec![1]));
        assert_eq!(shape(&after(&[step(1, 0..10, None)])), (10, vec![]));
        let cancelled = after(&[step(1, 0..10, Some(2..4)), step(2, 0..0, None), complete(1), complete(2)]);
        assert_eq!(shape(&cancelled), (0, vec![]));
        assert_eq!(shape(&after(&[step(2, 0..10, None)])), (0, vec![]), "planned from another list");
    }

    #[test]
    fn a_rewrite_replaces_the_files_in_its_range_and_a_trim_removes_whole_ones() {
        let mut changes = vec![step(1, 0..10, Some(2..4)), complete(1), step(2, 10..20, Some(10..20)), complete(2)];
        changes.extend([step(3, 2..4, Some(3..4)), complete(3), Change::Trim { before: 3, index: 70 }]);
        assert_eq!((shape(&after(&changes)), after(&changes).list.as_of), ((20, vec![3, 2]), 3));
        changes.push(Change::Trim { before: 19, index: 80 });
        assert_eq!((shape(&after(&changes)), after(&changes).list.as_of), ((20, vec![2]), 80));
        changes.extend([step(4, 12..14, Some(12..14)), complete(4)]);
        assert_eq!(shape(&after(&changes)), (20, vec![2]), "the files would overlap");
    }

    #[test]
    fn a_file_is_noted_as_one_of_streams_while_it_is_listed() {
        let Change::Command(ArchiveCommand::Offer(first)) = step(1, 0..10, Some(2..4)) else { unreachable!() };
        let mut changes = vec![Change::StreamOffer(first), complete(1), step(2, 10..20, Some(10..20)), complete(2)];
        let bytes = after(&changes).encode().expect("not empty");
        assert!(bytes.ends_with(&[0, 1, 1, 7]), "no offered step, and one file: {bytes:?}");
        let again = Archive::decode(&mut Fields::new(&bytes)).expect("valid");
        assert_eq!([1, 2].map(|serial| again.has_only_streams(FileId { serial, crc: 7 })), [true, false]);
        changes.push(step(3, 2..4, None));
        assert!(after(&changes).stream_files.is_empty());
    }

    #[test]
    fn the_table_has_the_documented_bytes_and_comes_back_from_them() {
        assert_eq!(after(&[Change::Trim { before: 3, index: 7 }]).encode(), None);
        let archive = after(&[step(1, 0..10, Some(2..4)), complete(1), step(2, 10..20, Some(10..20))]);
        let bytes = archive.encode().expect("not empty");
        let list = [2, 10, 1, 1, 1, 7, 2, 4, 5, 251, 88, 2, 2, 1, 2];
        let offered = [1, 2, 10, 20, 2, 1, 2, 7, 10, 20, 5, 251, 88, 2, 2, 1, 2];
        assert_eq!(bytes, [&list[..], &offered].concat());
        let again = Archive::decode(&mut Fields::new(&bytes)).expect("valid");
        assert_eq!((again.list, again.offered), (archive.list, archive.offered));
        assert!((0..bytes.len()).all(|end| Archive::decode(&mut Fields::new(&bytes[..end])).is_none()));
    }
}
