//! The bincode encoding of the archive's commands and of its checkpoint section; see
//! `snapshot/FORMAT.md`.
//!
//! Values that older nodes can represent are still written in the old encoding.

use std::collections::BTreeSet;
use std::ops::Range;

use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use super::table::{ARCHIVE_BYTES_MAX, ArchiveCommand, ArchiveFile, FileId, FileList, Packed, PackedStep, Step};
use crate::bucket::Findings;
use crate::bucket::table::{BucketCommand, Claims};

/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 2 * ARCHIVE_BYTES_MAX;
/// Marker byte after an encoded `Offer`: all records in the offered file belong to streams.
pub(super) const ONLY_STREAMS: u8 = 1;
/// Marks a checkpoint section that lists packed files. It is unambiguous, because the older
/// encoding begins with a non-zero serial number.
const PACKED_SECTION: u8 = 0;

type OldFile = (FileId, u64, u64, u64, u64, Vec<u32>);
type OldList = (u64, u64, u64, Vec<OldFile>);
type OldStep = (u64, Range<u64>, u64, Option<OldFile>);
type NewFile = (OldFile, Option<Packed>);
type NewList = (u64, u64, u64, u64, Vec<NewFile>);
type NewStep = (u64, Range<u64>, u64, Option<NewFile>, Option<(Range<u64>, Option<NewFile>, u64)>);

#[derive(Serialize, Deserialize)]
enum Stored {
    Offer(OldStep),
    Complete(u64),
    Set(OldList),
    PackedOffer(NewStep),
    PackedSet(NewList),
    UploadedSet(NewList, Vec<u128>),
    Bucket(BucketCommand),
}

/// The archive's checkpoint section.
#[derive(Default)]
pub(super) struct Section {
    pub(super) list: FileList,
    pub(super) offered: Option<Step>,
    /// The format 1 files whose records all belong to streams.
    pub(super) stream_files: BTreeSet<FileId>,
    pub(super) claims: Claims,
    pub(super) findings: Findings,
}

pub(crate) fn encode_command(command: &ArchiveCommand) -> Vec<u8> {
    let stored = match command {
        ArchiveCommand::Offer(step) if step.packed.is_none() => Stored::Offer(old_step(step)),
        ArchiveCommand::Offer(step) => Stored::PackedOffer(new_step(step)),
        ArchiveCommand::Complete(serial) => Stored::Complete(*serial),
        ArchiveCommand::Bucket(command) => Stored::Bucket(command.clone()),
        ArchiveCommand::Set(list) if !list.homes.is_empty() => Stored::UploadedSet(new_list(list), list.homes.clone()),
        ArchiveCommand::Set(list) if list.is_packed() => Stored::PackedSet(new_list(list)),
        ArchiveCommand::Set(list) => Stored::Set(old_list(list)),
    };
    wire::encode::<DECODED_BYTES_MAX>(&stored).unwrap_or_default()
}

/// Decodes an archive command. The returned flag tells whether the [`ONLY_STREAMS`] marker follows
/// the command.
pub(crate) fn decode_command(bytes: &[u8]) -> Option<(ArchiveCommand, bool)> {
    let decode = |bytes| wire::decode::<DECODED_BYTES_MAX, Stored>(bytes).ok();
    let Some(stored) = decode(bytes) else {
        let Stored::Offer(step) = decode(bytes.strip_suffix(&[ONLY_STREAMS])?)? else { return None };
        return Some((ArchiveCommand::Offer(step_of_old(step)), true));
    };
    let command = match stored {
        Stored::Offer(step) => ArchiveCommand::Offer(step_of_old(step)),
        Stored::PackedOffer(step) => ArchiveCommand::Offer(step_of(step)),
        Stored::Complete(serial) => ArchiveCommand::Complete(serial),
        Stored::Set(list) => ArchiveCommand::Set(list_of_old(list)),
        Stored::PackedSet(list) => ArchiveCommand::Set(list_of(list)),
        Stored::UploadedSet(list, homes) => ArchiveCommand::Set(FileList { homes, ..list_of(list) }),
        Stored::Bucket(command) => ArchiveCommand::Bucket(command),
    };
    Some((command, false))
}

pub(super) fn encode_section(
    list: &FileList,
    offered: Option<&Step>,
    stream_files: &BTreeSet<FileId>,
    claims: &Claims,
    findings: &Findings,
) -> Vec<u8> {
    let encoded = if !findings.is_empty() {
        let packed = (PACKED_SECTION, new_list(list), offered.map(new_step), stream_files);
        wire::encode::<DECODED_BYTES_MAX>(&(packed, &list.homes, claims, findings))
    } else if !list.homes.is_empty() || !claims.is_empty() {
        let packed = (PACKED_SECTION, new_list(list), offered.map(new_step), stream_files);
        wire::encode::<DECODED_BYTES_MAX>(&(packed, &list.homes, claims))
    } else if list.is_packed() || offered.is_some_and(|step| step.packed.is_some()) {
        wire::encode::<DECODED_BYTES_MAX>(&(PACKED_SECTION, new_list(list), offered.map(new_step), stream_files))
    } else if stream_files.is_empty() {
        wire::encode::<DECODED_BYTES_MAX>(&(old_list(list), offered.map(old_step)))
    } else {
        wire::encode::<DECODED_BYTES_MAX>(&(old_list(list), offered.map(old_step), stream_files))
    };
    encoded.expect("the table is bounded")
}

pub(super) fn decode_section(bytes: &[u8]) -> Option<Section> {
    if let Some(bytes) = bytes.strip_prefix(&[PACKED_SECTION]) {
        let (packed, homes, claims, findings) = if let Ok(packed) = wire::decode::<DECODED_BYTES_MAX, _>(bytes) {
            (packed, Vec::new(), Claims::default(), Findings::default())
        } else if let Ok((packed, homes, claims)) = wire::decode::<DECODED_BYTES_MAX, _>(bytes) {
            (packed, homes, claims, Findings::default())
        } else {
            wire::decode::<DECODED_BYTES_MAX, _>(bytes).ok()?
        };
        let (list, offered, stream_files): (_, Option<_>, _) = packed;
        let list = FileList { homes, ..list_of(list) };
        return Some(Section { list, offered: offered.map(step_of), stream_files, claims, findings });
    }
    let (list, offered, files): (_, Option<_>, _) = match wire::decode::<DECODED_BYTES_MAX, _>(bytes) {
        Ok((list, offered)) => (list, offered, BTreeSet::new()),
        Err(_) => wire::decode::<DECODED_BYTES_MAX, _>(bytes).ok()?,
    };
    Some(Section {
        list: list_of_old(list),
        offered: offered.map(step_of_old),
        stream_files: files,
        ..Section::default()
    })
}

fn old_file(file: &ArchiveFile) -> OldFile {
    (file.id, file.first_offset, file.next_offset, file.last_ms, file.bytes, file.checksums.clone())
}

fn new_file(file: &ArchiveFile) -> NewFile {
    (old_file(file), file.packed)
}

fn file_of(((id, first_offset, next_offset, last_ms, bytes, checksums), packed): NewFile) -> ArchiveFile {
    ArchiveFile { id, first_offset, next_offset, last_ms, bytes, checksums, packed }
}

fn old_list(list: &FileList) -> OldList {
    (list.serial, list.front, list.as_of, list.files.iter().map(old_file).collect())
}

fn new_list(list: &FileList) -> NewList {
    (list.serial, list.front, list.as_of, list.whole_offsets, list.files.iter().map(new_file).collect())
}

fn list_of_old((serial, front, as_of, files): OldList) -> FileList {
    list_of((serial, front, as_of, 0, files.into_iter().map(|file| (file, None)).collect()))
}

fn list_of((serial, front, as_of, whole_offsets, files): NewList) -> FileList {
    FileList { serial, front, as_of, whole_offsets, files: files.into_iter().map(file_of).collect(), homes: Vec::new() }
}

fn old_step(step: &Step) -> OldStep {
    (step.serial, step.replaces.clone(), step.as_of, step.file.as_ref().map(old_file))
}

fn new_step(step: &Step) -> NewStep {
    let packed = step.packed.as_ref().map(|it| (it.replaces.clone(), it.file.as_ref().map(new_file), it.omits_before));
    (step.serial, step.replaces.clone(), step.as_of, step.file.as_ref().map(new_file), packed)
}

fn step_of_old((serial, replaces, as_of, file): OldStep) -> Step {
    step_of((serial, replaces, as_of, file.map(|file| (file, None)), None))
}

fn step_of((serial, replaces, as_of, file, packed): NewStep) -> Step {
    let packed =
        packed.map(|(replaces, file, omits_before)| PackedStep { replaces, file: file.map(file_of), omits_before });
    Step { serial, replaces, as_of, file: file.map(file_of), packed }
}
