//! The list of [archive](crate::features::archive) files, and the pending change of that list (a
//! [`Step`]).
//!
//! Commands are stored in `Trim` entries, which a full disk accepts. The body: version 8 (`u32`,
//! little-endian), then one [`ArchiveCommand`] in its encoding.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_raft::Index;
use serde::{Deserialize, Serialize};

use super::encoding::{Section, decode_command, decode_section, encode_command, encode_section};
use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::features::bucket::findings::Findings;
use crate::features::bucket::uploads::{BucketCommand, Claims};
use crate::features::retention::expiry::is_expiry;
use crate::features::staged::entry::changes_transactional_ids;
use crate::features::streams::table::changes_streams;
use crate::membership::machine::is_machine_record;
use crate::offsets::LogOffset;
use crate::tables::table::Table;
use crate::tables::tags;
use crate::trims::table::Trims;

/// Maximum number of archive files, if all have the older format 1. With log segments of the
/// default size, they hold between one and two TiB.
pub const FILES_MAX: usize = 32_768;
/// This many packed files count as one format 1 file towards [`FILES_MAX`]. A packed file takes
/// less room in the file list, because its chunk checksums are stored in the file instead.
const PACKED_PER_FILE: usize = 5;
/// Maximum size of a new archive file, which is held in memory while it is built or fetched. A file
/// of this size has chunks of 1 MiB.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of a packed file. It exceeds the limit for new files, because a rewritten file may
/// compress worse than the original and cannot be split.
pub(crate) const PACKED_BYTES_MAX: u64 = 2 * FILE_BYTES_MAX;
/// Maximum size of a checksummed chunk of an archive file, and of a packed file's footer (its
/// root).
pub(crate) const CHUNK_BYTES_MAX: u64 = FILE_BYTES_MAX / CHUNKS;
/// Upper bound of the archive table's size in a checkpoint.
pub(crate) const ARCHIVE_BYTES_MAX: usize = (FILES_MAX + 1) * (8 * 9 + 2 + 5 * CHUNKS as usize);
/// A file of up to [`FILE_BYTES_MAX`] has at most this many chunks, each with a checksum.
const CHUNKS: u64 = 64;
const CHUNK_BYTES_MIN: u64 = 512;

/// The name of an archive file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// Serial number of the archive step that wrote the file.
    pub serial: u64,
    /// CRC-32 of the whole file. It tells apart the files that two leaders wrote with the same
    /// serial number.
    pub crc: u32,
}

/// The metadata of an archive file, as stored in the file list.
///
/// The offsets are `u64`, because programs can read them through `graven::backup`.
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
    /// CRC-32 of each chunk. Empty for a packed file, which stores the checksums in its own footer.
    pub checksums: Vec<u32>,
    /// Additional metadata of a file in the packed format (sorted by stream, and compressed);
    /// `None` for the older format 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packed: Option<Packed>,
}

/// The fields of an [`ArchiveFile`] that only a packed file has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Packed {
    pub lane: FileClass,
    /// Whether any record in the file belongs to no stream.
    pub has_plain: bool,
    /// Size of the appends without compression.
    pub raw_bytes: u64,
    /// Size of the file's index, including the footer (root). The index is the last part of the
    /// file.
    pub index_bytes: u64,
    pub root_bytes: u64,
    pub root_crc: u32,
    /// Which folder of the bucket holds the file, as a 1-based index into [`FileList::homes`]; 0 if
    /// the file is not in the bucket.
    pub prefix: u16,
}

/// Which records an archive file holds: those of compacted streams, or all others. Each class has
/// its own sequence of files, ordered by offset, and both sequences cover the same range of the
/// log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileClass {
    /// Records that are not subject to compaction: they belong to no stream, or to a stream that
    /// never enabled compaction.
    Main,
    /// Records of compacted streams. They are kept apart, so that compaction rewrites only these
    /// files.
    Compacted,
}

impl ArchiveFile {
    /// The log offset of the file's first record.
    #[must_use]
    pub fn first_offset(&self) -> LogOffset {
        LogOffset(self.first_offset)
    }

    /// The log offset after the file's last record.
    #[must_use]
    pub fn next_offset(&self) -> LogOffset {
        LogOffset(self.next_offset)
    }

    /// Splits a file of size `bytes` into the chunks in which it is verified and fetched.
    pub fn chunks(bytes: u64) -> impl Iterator<Item = Range<u64>> {
        let size = bytes.div_ceil(CHUNKS).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        (0..bytes).step_by(size as usize).map(move |from| from..bytes.min(from + size))
    }

    /// The byte range and the CRC-32 of the footer at the end of this archive file. `None` for the
    /// older file format 1, which has no such footer.
    #[must_use]
    pub fn root(&self) -> Option<(Range<u64>, u32)> {
        self.packed.map(|packed| (self.bytes.saturating_sub(packed.root_bytes)..self.bytes, packed.root_crc))
    }

    /// The byte range of each chunk, followed by the range of the file's footer (root), if it has
    /// one.
    pub fn parts(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let root = self.root().map(|(range, _)| range);
        ArchiveFile::chunks(root.as_ref().map_or(self.bytes, |root| root.start)).chain(root)
    }

    /// Whether this file holds the records of compacted streams, or the other records. Always
    /// `FileClass::Main` for the older format 1.
    #[must_use]
    pub fn class(&self) -> FileClass {
        self.packed.map_or(FileClass::Main, |packed| packed.lane)
    }

    /// Size of the file's appends without compression.
    #[must_use]
    pub fn raw_bytes(&self) -> u64 {
        self.packed.map_or(self.bytes, |packed| packed.raw_bytes)
    }

    /// This file's weight towards the limit on the number of files. A packed file has the weight 1.
    fn weight(&self) -> usize {
        if self.packed.is_some() { 1 } else { PACKED_PER_FILE }
    }

    /// Whether the fields are within their bounds, and consistent.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let has_valid_sizes = match self.packed {
            None => self.bytes <= FILE_BYTES_MAX && ArchiveFile::chunks(self.bytes).count() == self.checksums.len(),
            Some(Packed { raw_bytes, index_bytes, root_bytes, .. }) => {
                [root_bytes, index_bytes, self.bytes, PACKED_BYTES_MAX].is_sorted()
                    && root_bytes <= CHUNK_BYTES_MAX
                    && raw_bytes <= u32::MAX.into()
                    && self.checksums.is_empty()
            }
        };
        self.first_offset() < self.next_offset() && has_valid_sizes
    }
}

/// The list of archive files. Together they hold all live records before `front`.
///
/// The fields are `u64`, because programs can read them through `graven::backup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    /// Serial number of the last change to this list that was announced in the log; 0 if the log
    /// was never archived.
    pub serial: u64,
    /// The offset up to which the log is archived.
    pub front: u64,
    /// The index of the log entry whose state decided which records are live. Records that were
    /// trimmed or dropped up to that entry may be missing from the files.
    pub as_of: u64,
    /// The length of the archive's complete tail: in this many offsets at its end, the archive has
    /// every record, even trimmed and dropped ones.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub whole_offsets: u64,
    /// The files: first those of `FileClass::Main`, then those of compacted streams. Each of the
    /// two groups is sorted by offset.
    pub files: Vec<ArchiveFile>,
    /// The ids of the clusters whose folders in the [bucket](crate::features::bucket) hold files of
    /// this list. Empty if the list is part of a backup to a directory.
    #[serde(skip)]
    pub homes: Vec<u128>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl FileList {
    /// The log offset up to which the log is archived.
    #[must_use]
    pub fn front(&self) -> LogOffset {
        LogOffset(self.front)
    }

    /// The index of the log entry whose state decided which records the files keep.
    #[must_use]
    pub fn as_of(&self) -> Index {
        Index(self.as_of)
    }

    /// Whether the files are valid and sorted, and none extends beyond the archived part of the
    /// log.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.front().checked_sub(self.whole_offsets).is_some() && self.would_accept(self.files.iter(), self.front())
    }

    /// Whether this list would be valid with these `files` and this `front`.
    fn would_accept<'a>(&self, files: impl Iterator<Item = &'a ArchiveFile>, front: LogOffset) -> bool {
        let mut weight = 0;
        let mut previous_end = (FileClass::Main, LogOffset::ZERO);
        for file in files {
            let has_home = file.packed.is_none_or(|packed| usize::from(packed.prefix) <= self.homes.len());
            let is_in_order = previous_end <= (file.class(), file.first_offset()) && file.next_offset() <= front;
            if !(file.is_valid() && has_home && is_in_order) {
                return false;
            }

            weight += file.weight();
            previous_end = (file.class(), file.next_offset());
        }
        weight <= FILES_MAX * PACKED_PER_FILE
    }

    fn weight(&self) -> usize {
        self.files.iter().map(ArchiveFile::weight).sum()
    }

    /// The number of files as a percentage of the maximum number, rounded down.
    #[must_use]
    pub fn used_percent(&self) -> u64 {
        ((self.weight() + PACKED_PER_FILE - 1) * 100 / (FILES_MAX * PACKED_PER_FILE)) as u64
    }

    /// Whether this list has packed files or a complete tail, which the encoding for lists of
    /// format 1 files cannot represent.
    #[must_use]
    pub fn is_packed(&self) -> bool {
        self.whole_offsets > 0 || self.files.iter().any(|file| file.packed.is_some())
    }

    /// The files of compacted streams, or the other files, as `class` selects. Sorted by offset.
    #[must_use]
    pub fn files_of(&self, class: FileClass) -> &[ArchiveFile] {
        let (main, compacted) = self.files.split_at(self.files.partition_point(|file| file.class() == FileClass::Main));
        if class == FileClass::Main { main } else { compacted }
    }

    /// The files of both file classes, by descending end offset.
    pub fn newest_first(&self) -> impl Iterator<Item = &ArchiveFile> {
        let mut classes = [FileClass::Main, FileClass::Compacted].map(|class| self.files_of(class));
        std::iter::from_fn(move || {
            classes.iter_mut().max_by_key(|files| files.last().map(|file| file.next_offset()))?.split_off_last()
        })
    }

    /// The log offset from which the archive has every record, including trimmed and dropped ones.
    /// A named snapshot may be taken at or after this offset.
    #[must_use]
    pub fn complete_from(&self) -> LogOffset {
        self.front().saturating_sub(self.whole_offsets)
    }

    /// Total size of the files' appends without compression.
    #[must_use]
    pub fn raw_bytes(&self) -> u64 {
        self.files.iter().map(ArchiveFile::raw_bytes).sum()
    }

    /// Total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns a copy of this file list with the change `step` applied.
    #[must_use]
    pub fn after(&self, step: &Step) -> FileList {
        let mut files = Vec::with_capacity(self.files.len() + 2);
        files.extend(self.files_after(step).cloned());

        let front = self.front().max(step.replaces.end);
        let whole_offsets = front.since(self.complete_from().max(step.omits_before()));
        let as_of = self.as_of().max(step.as_of);
        FileList {
            serial: step.serial,
            front: front.0,
            as_of: as_of.0,
            whole_offsets,
            files,
            homes: self.homes.clone(),
        }
    }

    /// Iterates over the files that this list would have after the change `step`, without copying
    /// the list.
    fn files_after<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a ArchiveFile> {
        let spliced = |class, replaces: &Range<LogOffset>, new: Option<&'a ArchiveFile>| {
            let files = self.files_of(class);
            let position = |offset| files.partition_point(|file| file.first_offset() < offset);
            files[..position(replaces.start)].iter().chain(new).chain(&files[position(replaces.end)..])
        };

        let main = spliced(FileClass::Main, &step.replaces, step.file.as_ref());
        main.chain(match &step.packed {
            Some(packed) => spliced(FileClass::Compacted, &packed.replaces, packed.file.as_ref()),
            None => spliced(FileClass::Compacted, &(LogOffset::ZERO..LogOffset::ZERO), None),
        })
    }

    /// Whether the change `step` would remove a file that extends beyond the replaced range of
    /// offsets. The records in the rest of that file would be lost.
    pub(crate) fn is_split_by(&self, step: &Step) -> bool {
        let splits = |class, range: &Range<LogOffset>| {
            self.files_of(class)
                .iter()
                .any(|file| range.contains(&file.first_offset()) && file.next_offset() > range.end)
        };
        splits(FileClass::Main, &step.replaces)
            || step.packed.as_ref().is_some_and(|packed| splits(FileClass::Compacted, &packed.replaces))
    }

    /// A hash of the file names. A node reports this hash to tell the leader that it has all these
    /// files.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        fingerprint_of(self.files.iter())
    }
}

fn fingerprint_of<'a>(files: impl Iterator<Item = &'a ArchiveFile>) -> u64 {
    let mix = |sum: u64, number: u64| (sum ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    files.fold(1 << 63, |sum, file| mix(mix(sum, file.id.serial), file.id.crc.into()))
}

/// A change to the list of archive files. The live records in a range of offsets move into at most
/// two new files: one for compacted streams, and one for all other records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    /// The serial number of this change. The change is ignored unless this number is one more than
    /// [`FileList::serial`].
    pub serial: u64,
    /// The range of log offsets whose archive files are replaced, except the separate files of
    /// compacted streams. Afterwards the log is archived at least up to the end of the range.
    pub replaces: Range<LogOffset>,
    /// The log index at which this change was planned. The new files keep the records that were
    /// live at that index.
    pub as_of: Index,
    /// The new file that covers `replaces`; `None` if no record in that range is live. The separate
    /// file for compacted streams is in `packed`.
    pub file: Option<ArchiveFile>,
    /// Additional fields for the packed file format. A stored change that adds a file of format 1
    /// has none, and a change that adds no file may have none.
    pub packed: Option<PackedStep>,
}

/// The additional fields of an archive change ([`Step`]) that writes files in the packed format,
/// which is sorted by stream and compressed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackedStep {
    /// The range of log offsets in which the archive files of compacted streams are replaced.
    pub replaces: Range<LogOffset>,
    /// The new archive file for the records of compacted streams.
    pub file: Option<ArchiveFile>,
    /// The log offset after the last record that is left out of the new archive files; 0 if no
    /// record is left out.
    pub omits_before: LogOffset,
}

impl Step {
    /// The archive files that this change adds. The file of compacted streams comes last.
    pub fn files(&self) -> impl Iterator<Item = &ArchiveFile> {
        self.file.iter().chain(self.packed.iter().flat_map(|packed| &packed.file))
    }

    /// The log offset from which the new archive files omit no record, not even a trimmed or
    /// dropped one.
    pub(super) fn omits_before(&self) -> LogOffset {
        self.packed.as_ref().map_or(self.replaces.end, |packed| packed.omits_before)
    }
}

/// A change of the archive table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveCommand {
    /// Announces a change to the file list, and cancels any pending change. A change that adds no
    /// file takes effect at once.
    Offer(Step),
    /// Applies the pending change to the file list, if it has this serial number. Written once a
    /// majority of the voters has all files.
    Complete(u64),
    /// Replaces the whole file list. Written when a backup is restored.
    Set(FileList),
    /// Changes the replicated state of the bucket, for example to record an upload.
    Bucket(BucketCommand),
}

impl ArchiveCommand {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [&tags::ARCHIVE.to_le_bytes()[..], &encode_command(self)].concat()
    }

    /// Decodes the archive command in a log entry; `None` if the entry has no such command, or the
    /// command is malformed.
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
    /// An [`ArchiveCommand::Offer`] whose file has format 1, and only records of streams.
    StreamOffer(Step),
    Command(ArchiveCommand),
    /// A trim of the log, made by the entry `index`.
    Trim {
        before: LogOffset,
        index: Index,
    },
}

impl Change {
    fn of_archive(frame: &Frame) -> Option<Change> {
        let body = (frame.header().kind == Kind::RESERVE_COMMAND).then(|| frame.body().concat())?;
        let bytes = body.strip_prefix(&tags::ARCHIVE.to_le_bytes())?;
        let change = match decode_command(bytes)? {
            (ArchiveCommand::Offer(step), true) => Change::StreamOffer(step),
            (command, _) => Change::Command(command),
        };

        let is_valid = match &change {
            Change::Command(ArchiveCommand::Offer(step)) | Change::StreamOffer(step) => {
                step.files().all(ArchiveFile::is_valid)
            }
            Change::Command(ArchiveCommand::Set(list)) => list.is_valid(),
            _ => true,
        };
        is_valid.then_some(change)
    }
}

/// The replicated archive table: the list of files, and a pending change to that list. Clones share
/// the list.
#[derive(Debug, Clone, Default)]
pub struct Archive {
    list: Arc<FileList>,
    offered: Option<PendingStep>,
    /// The files that are known to hold only records of streams. Covers the file list and the
    /// pending change to it.
    stream_files: Arc<BTreeSet<FileId>>,
    pub(crate) claims: Claims,
    pub(crate) findings: Arc<Findings>,
}

/// A change to the file list that the leader has announced in the log. It stays pending until a
/// majority of the voters has the new files.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PendingStep {
    step: Arc<Step>,
    /// The hash that the file list will have after this change.
    fingerprint: u64,
}

impl Archive {
    /// The current file list, without any pending change.
    #[must_use]
    pub fn list(&self) -> &Arc<FileList> {
        &self.list
    }

    /// The pending change to the file list, if any: it was announced in the log, but is not
    /// completed yet.
    #[must_use]
    pub fn offered(&self) -> Option<&Step> {
        self.offered.as_ref().map(|pending| &*pending.step)
    }

    /// The files in the file list, followed by those that a pending change will add.
    pub(crate) fn files(&self) -> impl Iterator<Item = &ArchiveFile> {
        self.list.files.iter().chain(self.offered().into_iter().flat_map(Step::files))
    }

    /// Whether `file` is known to have only records of streams. If so, the stream table shows
    /// whether the file is still needed, even if the file is unreadable.
    pub(crate) fn has_only_streams(&self, file: &ArchiveFile) -> bool {
        file.packed.map_or_else(|| self.stream_files.contains(&file.id), |packed| !packed.has_plain)
    }

    /// The hash that the file list will have once the pending change is applied; `None` if no
    /// change is pending.
    pub(crate) fn offered_fingerprint(&self) -> Option<u64> {
        self.offered.as_ref().map(|pending| pending.fingerprint)
    }

    /// The log offset from which the archive will have every record, once the pending change to the
    /// file list is applied. See [`FileList::complete_from`].
    pub(crate) fn next_complete_from(&self) -> LogOffset {
        self.offered().map_or(LogOffset::ZERO, Step::omits_before).max(self.list.complete_from())
    }

    /// Stores `step` as the pending change to the file list, unless the list would become invalid.
    fn offer(&mut self, step: Option<Arc<Step>>) {
        self.offered = step.and_then(|step| {
            let list = &self.list;
            let is_valid = list.would_accept(list.files_after(&step), list.front().max(step.replaces.end));
            let fingerprint = fingerprint_of(list.files_after(&step));
            is_valid.then_some(PendingStep { step, fingerprint })
        });
    }

    /// Makes `step` the pending change to the file list, unless it was planned against an outdated
    /// list.
    fn announce(&mut self, step: &Step) {
        if step.serial.checked_sub(1) == Some(self.list.serial) {
            self.offer(Some(Arc::new(step.clone())));
            if step.files().next().is_none() {
                self.complete();
            }
            // Set the serial number last, to avoid copying the list twice. `make_mut` copies a
            // shared list, but not the new list that `complete` has just built.
            Arc::make_mut(&mut self.list).serial = step.serial;
        }
    }

    /// Removes from `stream_files` each file that is neither in the file list nor about to be added
    /// to it.
    fn prune(&mut self) {
        if !self.stream_files.is_empty() {
            let files = self.list.files.iter().chain(self.offered().and_then(|step| step.file.as_ref()));
            self.stream_files =
                Arc::new(files.map(|file| file.id).filter(|id| self.stream_files.contains(id)).collect());
        }
    }

    fn complete(&mut self) {
        if let Some(PendingStep { step, .. }) = self.offered.take() {
            self.list = Arc::new(self.list.after(&step));
        }
    }

    fn trim(&mut self, before: LogOffset, index: Index) {
        let is_trimmed = |class| self.list.files_of(class).first().is_some_and(|file| file.next_offset() <= before);
        if is_trimmed(FileClass::Main) || is_trimmed(FileClass::Compacted) {
            let list = Arc::make_mut(&mut self.list);
            list.files.retain(|file| file.next_offset() > before);
            list.as_of = index.0;
            let offered = self.offered.take();
            self.offer(offered.map(|pending| pending.step));
            self.prune();
        }
    }
}

impl Table for Archive {
    type Command = Change;
    const KIND: Kind = Kind::RESERVE_COMMAND;
    const SECTION: Option<u32> = Some(11);

    fn concerns(frame: &Frame) -> bool {
        let is_other = |body: &[u8]| {
            is_expiry(body) || is_machine_record(body) || changes_streams(body) || changes_transactional_ids(body)
        };
        frame.header().kind == Kind::RESERVE_COMMAND && !is_other(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<Change> {
        match Trims::command(frame) {
            Some(before) => Some(Change::Trim { before, index: Index(frame.header().index) }),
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
                self.list = Arc::new(FileList { serial, ..list.clone() });
                self.offered = None;
            }
            Change::Command(ArchiveCommand::Bucket(BucketCommand::Uploaded(home, files))) => {
                Arc::make_mut(&mut self.list).set_home(*home, |file| files.contains(&file.id));
            }
            Change::Command(ArchiveCommand::Bucket(BucketCommand::Claim(base))) => self.claims.add(*base),
            Change::Command(ArchiveCommand::Bucket(BucketCommand::Findings(findings))) => {
                self.findings = Arc::new(findings.clone());
            }
            Change::Command(_) => {}
            Change::Trim { before, index } => return self.trim(*before, *index),
        }
        self.prune();
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (self.list.serial > 0 || !self.claims.is_empty() || !self.findings.is_empty())
            .then(|| encode_section(&self.list, self.offered(), &self.stream_files, &self.claims, &self.findings))
    }

    fn decode(from: &mut Fields<'_>) -> Result<Archive, TableError> {
        let bytes = from.bytes(from.rest().len()).ok_or(Malformed)?;
        let Section { list, offered, stream_files, claims, findings } = decode_section(bytes)?;
        let mut archive = Archive {
            list: Arc::new(list),
            offered: None,
            stream_files: Arc::new(stream_files),
            claims,
            findings: Arc::new(findings),
        };
        archive.offer(offered.map(Arc::new));
        archive.prune();

        if !archive.list.is_valid() {
            return Err(Invalid("the list of archive files is inconsistent"));
        }
        if archive.encode().as_deref() != Some(bytes) {
            return Err(Invalid("the encoding is not canonical"));
        }
        Ok(archive)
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
            packed: None,
        });
        let replaces = LogOffset(replaces.start)..LogOffset(replaces.end);
        Change::Command(ArchiveCommand::Offer(Step { serial, replaces, as_of: Index(serial), file, packed: None }))
    }

    fn trim(before: u64, index: u64) -> Change {
        Change::Trim { before: LogOffset(before), index: Index(index) }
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
        changes.extend([step(3, 2..4, Some(3..4)), complete(3), trim(3, 70)]);
        assert_eq!((shape(&after(&changes)), after(&changes).list.as_of()), ((20, vec![3, 2]), Index(3)));
        changes.push(trim(19, 80));
        assert_eq!((shape(&after(&changes)), after(&changes).list.as_of()), ((20, vec![2]), Index(80)));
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
        assert_eq!([1, 2].map(|serial| again.stream_files.contains(&FileId { serial, crc: 7 })), [true, false]);
        changes.push(step(3, 2..4, None));
        assert!(after(&changes).stream_files.is_empty());
    }

    #[test]
    fn the_table_has_the_documented_bytes_and_comes_back_from_them() {
        assert_eq!(after(&[trim(3, 7)]).encode(), None);
        let archive = after(&[step(1, 0..10, Some(2..4)), complete(1), step(2, 10..20, Some(10..20))]);
        let bytes = archive.encode().expect("not empty");
        let list = [2, 10, 1, 1, 1, 7, 2, 4, 5, 251, 88, 2, 2, 1, 2];
        let offered = [1, 2, 10, 20, 2, 1, 2, 7, 10, 20, 5, 251, 88, 2, 2, 1, 2];
        assert_eq!(bytes, [&list[..], &offered].concat());
        let again = Archive::decode(&mut Fields::new(&bytes)).expect("valid");
        assert_eq!((again.list, again.offered), (archive.list, archive.offered));
        assert!((0..bytes.len()).all(|end| Archive::decode(&mut Fields::new(&bytes[..end])).is_err()));
    }
}
