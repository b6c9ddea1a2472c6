//! The bincode encoding of the archive's commands and of its checkpoint section; see
//! `snapshot/FORMAT.md`.
//!
//! A value is written in the old encoding if that can represent it. Stored checkpoints depend on
//! this rule, because a section is accepted only if it encodes to the same bytes again.

use std::collections::BTreeSet;
use std::ops::Range;

use graven_protocol::wire;
use graven_raft::Index;
use serde::{Deserialize, Serialize};

use super::table::{ARCHIVE_BYTES_MAX, ArchiveCommand, ArchiveFile, FileId, FileList, Packed, PackedStep, Step};
use crate::codec::{TableError, Values};
use crate::features::bucket::findings::Findings;
use crate::features::bucket::uploads::{BucketCommand, Claims};
use crate::offsets::LogOffset;

/// Memory limit for decoding. Bincode counts each integer at its size in memory, which can exceed
/// its encoded size.
const DECODED_BYTES_MAX: usize = 2 * ARCHIVE_BYTES_MAX;
/// Marker byte after a stored `Offer`: all records in the offered format 1 file belong to streams.
const ONLY_STREAMS: u8 = 1;
/// The first byte of a checkpoint section in the newer encoding, which supports packed files. The
/// older encoding cannot begin with this byte, because it begins with a non-zero serial number.
const PACKED_SECTION: u8 = 0;

// The stored forms of the table's types. Their field order is part of the format. `Old` types are
// the encoding from before packed files.

#[derive(Serialize, Deserialize)]
struct OldFile {
    id: FileId,
    first_offset: u64,
    next_offset: u64,
    last_ms: u64,
    bytes: u64,
    checksums: Vec<u32>,
}

#[derive(Serialize, Deserialize)]
struct OldList {
    serial: u64,
    front: u64,
    as_of: u64,
    files: Vec<OldFile>,
}

#[derive(Serialize, Deserialize)]
struct OldStep {
    serial: u64,
    replaces: Range<LogOffset>,
    as_of: Index,
    file: Option<OldFile>,
}

#[derive(Serialize, Deserialize)]
struct NewFile {
    common: OldFile,
    packed: Option<Packed>,
}

#[derive(Serialize, Deserialize)]
struct NewList {
    serial: u64,
    front: u64,
    as_of: u64,
    whole_offsets: u64,
    files: Vec<NewFile>,
}

#[derive(Serialize, Deserialize)]
struct NewStep {
    serial: u64,
    replaces: Range<LogOffset>,
    as_of: Index,
    file: Option<NewFile>,
    packed: Option<NewPackedStep>,
}

#[derive(Serialize, Deserialize)]
struct NewPackedStep {
    replaces: Range<LogOffset>,
    file: Option<NewFile>,
    omits_before: LogOffset,
}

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
    wire::encode::<DECODED_BYTES_MAX>(&stored).expect("the list is bounded")
}

/// Decodes an archive command. The returned flag tells whether the [`ONLY_STREAMS`] marker follows
/// the command.
pub(crate) fn decode_command(bytes: &[u8]) -> Option<(ArchiveCommand, bool)> {
    let (stored, only_streams) = Values::<DECODED_BYTES_MAX>::decode(bytes, |values| {
        let stored: Stored = values.required()?;
        let has_marker = matches!(stored, Stored::Offer(_)) && !values.is_at_end();
        (!has_marker || values.required::<u8>()? == ONLY_STREAMS).then_some((stored, has_marker))
    })
    .ok()?;

    let command = match stored {
        Stored::Offer(step) => ArchiveCommand::Offer(step_of_old(step)),
        Stored::PackedOffer(step) => ArchiveCommand::Offer(step_of(step)),
        Stored::Complete(serial) => ArchiveCommand::Complete(serial),
        Stored::Set(list) => ArchiveCommand::Set(list_of_old(list)),
        Stored::PackedSet(list) => ArchiveCommand::Set(list_of(list)),
        Stored::UploadedSet(list, homes) => ArchiveCommand::Set(FileList { homes, ..list_of(list) }),
        Stored::Bucket(command) => ArchiveCommand::Bucket(command),
    };
    Some((command, only_streams))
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

pub(super) fn decode_section(bytes: &[u8]) -> Result<Section, TableError> {
    match bytes.strip_prefix(&[PACKED_SECTION]) {
        Some(bytes) => Values::decode(bytes, read_packed_section),
        None => Values::decode(bytes, read_old_section),
    }
}

fn read_packed_section(values: &mut Values<'_, DECODED_BYTES_MAX>) -> Option<Section> {
    let list: NewList = values.required()?;
    let offered: Option<NewStep> = values.required()?;
    let stream_files = values.required()?;
    let homes = values.optional()?;
    let claims = values.optional()?;
    let findings = values.optional()?;

    let list = FileList { homes, ..list_of(list) };
    Some(Section { list, offered: offered.map(step_of), stream_files, claims, findings })
}

fn read_old_section(values: &mut Values<'_, DECODED_BYTES_MAX>) -> Option<Section> {
    let list: OldList = values.required()?;
    let offered: Option<OldStep> = values.required()?;
    let stream_files = values.optional()?;

    Some(Section { list: list_of_old(list), offered: offered.map(step_of_old), stream_files, ..Section::default() })
}

fn old_file(file: &ArchiveFile) -> OldFile {
    let ArchiveFile { id, first_offset, next_offset, last_ms, bytes, .. } = *file;
    OldFile { id, first_offset, next_offset, last_ms, bytes, checksums: file.checksums.clone() }
}

fn new_file(file: &ArchiveFile) -> NewFile {
    NewFile { common: old_file(file), packed: file.packed }
}

fn file_of_old(file: OldFile) -> ArchiveFile {
    let OldFile { id, first_offset, next_offset, last_ms, bytes, checksums } = file;
    ArchiveFile { id, first_offset, next_offset, last_ms, bytes, checksums, packed: None }
}

fn file_of(file: NewFile) -> ArchiveFile {
    ArchiveFile { packed: file.packed, ..file_of_old(file.common) }
}

fn old_list(list: &FileList) -> OldList {
    let FileList { serial, front, as_of, .. } = *list;
    OldList { serial, front, as_of, files: list.files.iter().map(old_file).collect() }
}

fn new_list(list: &FileList) -> NewList {
    let FileList { serial, front, as_of, whole_offsets, .. } = *list;
    NewList { serial, front, as_of, whole_offsets, files: list.files.iter().map(new_file).collect() }
}

fn list_of_old(list: OldList) -> FileList {
    let OldList { serial, front, as_of, files } = list;
    FileList { serial, front, as_of, files: files.into_iter().map(file_of_old).collect(), ..FileList::default() }
}

fn list_of(list: NewList) -> FileList {
    let NewList { serial, front, as_of, whole_offsets, files } = list;
    FileList { serial, front, as_of, whole_offsets, files: files.into_iter().map(file_of).collect(), homes: Vec::new() }
}

fn old_step(step: &Step) -> OldStep {
    let file = step.file.as_ref().map(old_file);
    OldStep { serial: step.serial, replaces: step.replaces.clone(), as_of: step.as_of, file }
}

fn new_step(step: &Step) -> NewStep {
    let file = step.file.as_ref().map(new_file);
    let packed = step.packed.as_ref().map(|packed| NewPackedStep {
        replaces: packed.replaces.clone(),
        file: packed.file.as_ref().map(new_file),
        omits_before: packed.omits_before,
    });
    NewStep { serial: step.serial, replaces: step.replaces.clone(), as_of: step.as_of, file, packed }
}

fn step_of_old(step: OldStep) -> Step {
    let OldStep { serial, replaces, as_of, file } = step;
    Step { serial, replaces, as_of, file: file.map(file_of_old), packed: None }
}

fn step_of(step: NewStep) -> Step {
    let NewStep { serial, replaces, as_of, file, packed } = step;
    let packed = packed.map(|packed| PackedStep {
        replaces: packed.replaces,
        file: packed.file.map(file_of),
        omits_before: packed.omits_before,
    });
    Step { serial, replaces, as_of, file: file.map(file_of), packed }
}
