//! Creation of a new log.

use std::io;

use graven_frame::{Frame, Kind};

use crate::error::{CreateError, OpenError};
use crate::format::{OPENING_BYTES, Opening, Prefix, RecordKind, extent, segment_name, segment_of};
use crate::inspect;
use crate::limits::{InvalidOption, settled_options};
use crate::open::torn_tail::{self, CUT_AREA};
use crate::open::{LOCK_NAME, NO_DIRECT, io_at, knows_direct, list_segments, lock};
use crate::storage::disk::{Disk, DiskFile, LockError, WriteMode};
use crate::types::{HardState, Identity, LogBase, Options, SyncMethod};
use crate::writer::log::{follows, head_crc};

/// Temporary file name of a new log's first segment, until its content is durable.
pub(crate) const UNFINISHED: &str = "first.new";
/// A directory that the root of a new ext4 file system has.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

pub(crate) fn create<D: Disk>(
    disk: &D,
    identity: Identity,
    options: &Options,
    first: &[Frame],
) -> Result<(), CreateError> {
    let options = settled_options(options).map_err(InvalidOption::into_create_error)?;
    check_empty(disk)?;
    let _lock = disk.lock(LOCK_NAME).map_err(|error| match error {
        LockError::Held { pid } => CreateError::Locked { pid },
        LockError::Io(cause) => CreateError::Io { operation: "take the lock", cause },
    })?;
    // Check again under the lock: another process may have created a log since the first check.
    check_empty(disk)?;

    let bytes = first_segment(disk, identity, &options, first)?;
    if disk.open(UNFINISHED, None).is_ok() {
        torn_tail::remove_if_unused(disk).map_err(io("remove an unfinished log"))?;
    }
    disk.remove_unfinished(UNFINISHED).map_err(io("remove an unfinished log"))?;

    if let Err(error) = store_first_segment(disk, &options, &bytes) {
        // Best effort: the next creation removes what is left.
        let _ = remove_failed(disk);
        return Err(error);
    }
    disk.sync_dir().map_err(io("sync the directory"))
}

/// Writes the first segment, and gives it its final name. The caller syncs the directory.
fn store_first_segment<D: Disk>(disk: &D, options: &Options, bytes: &[u8]) -> Result<(), CreateError> {
    let file = disk.create(UNFINISHED, WriteMode::Buffered).map_err(io("create the first segment"))?;
    file.allocate(options.segment_bytes).map_err(io("allocate the first segment"))?;
    file.write_at(0, bytes).map_err(io("write the first segment"))?;
    file.sync_data().map_err(io("sync the first segment"))?;

    if options.sync == SyncMethod::Direct && !knows_direct(disk, UNFINISHED).map_err(io("open the first segment"))? {
        return Err(CreateError::Config { setting: "sync", why: NO_DIRECT });
    }

    // The file for cut bytes must not survive a power failure alone: see `has_lost_its_segments`.
    disk.sync_dir().map_err(io("sync the directory"))?;
    torn_tail::reserve(disk).map_err(io("allocate space for cut bytes"))?;

    // The rename creates the log atomically: after a power failure there is either a complete first
    // segment or no log.
    disk.rename(UNFINISHED, &segment_name(1)).map_err(io("name the first segment"))
}

/// Removes the files of a failed creation, which may have taken all free space.
fn remove_failed<D: Disk>(disk: &D) -> io::Result<()> {
    torn_tail::remove_if_unused(disk)?;

    // The file for cut bytes must not stay alone: see `has_lost_its_segments`.
    if disk.list()?.iter().any(|name| name == CUT_AREA) {
        return Ok(());
    }
    disk.remove(UNFINISHED)
}

/// Undoes the creation of a closed log, unless it has had an entry. `other_files` are those that
/// its owner has created beside it.
pub(crate) fn remove_unused<D: Disk>(disk: &D, other_files: &[&str]) -> Result<(), OpenError> {
    // Another process may have opened and used the log since its creation.
    let _lock = lock(disk)?;
    let log = inspect::scan(disk)?;
    if log.tail.index > 0 || !log.damage.is_empty() {
        return Ok(());
    }

    // Power fails here: up to the rename the log opens empty, and after it the directory is that of
    // an unfinished creation.
    let spares = list_segments(disk)?.into_iter().skip(1).rev().map(segment_name);
    let remove = || {
        for name in other_files.iter().map(ToString::to_string).chain(spares) {
            disk.remove_unfinished(&name)?;
        }
        disk.rename(&segment_name(1), UNFINISHED)?;
        disk.sync_dir()?;
        remove_failed(disk)
    };
    remove().map_err(io_at("remove an unused log from", 0, 0))
}

fn io(operation: &'static str) -> impl FnOnce(io::Error) -> CreateError {
    move |cause| CreateError::Io { operation, cause }
}

/// Whether a directory without segments once held a log. During a creation, the file for cut bytes
/// exists only together with the unfinished first segment.
pub(crate) fn has_lost_its_segments<D: Disk>(disk: &D) -> bool {
    let names = disk.list().unwrap_or_default();
    let has_segment = names.iter().any(|name| name == UNFINISHED || segment_of(name).is_some());
    !has_segment && names.iter().any(|name| name == CUT_AREA)
}

/// Checks that the directory is empty, apart from files that an unfinished creation left.
fn check_empty<D: Disk>(disk: &D) -> Result<(), CreateError> {
    let names = disk.list().map_err(|cause| CreateError::Io { operation: "list", cause })?;
    match names.into_iter().find(|name| ![LOCK_NAME, CUT_AREA, UNFINISHED, LOST_AND_FOUND].contains(&name.as_str())) {
        Some(found) => Err(CreateError::NotEmpty { found }),
        None => Ok(()),
    }
}

fn first_segment<D: Disk>(
    disk: &D,
    identity: Identity,
    options: &Options,
    first: &[Frame],
) -> Result<Vec<u8>, CreateError> {
    if identity.node == 0 {
        return Err(CreateError::First("node ids count from 1"));
    }

    let salt = disk.random().map_err(|cause| CreateError::Io { operation: "draw a salt", cause })?;
    let term = first.first().map_or(0, |frame| frame.header().term);
    let opening = Opening {
        segment: 1,
        salt,
        identity,
        capacity: options.segment_bytes,
        hard_state: HardState { term, vote: None },
        base: LogBase::default(),
        known_commit: 0,
    };
    let mut bytes = opening.encode();

    let mut before = LogBase::default();
    for frame in first {
        let header = frame.header();
        if header.kind == Kind::Records {
            return Err(CreateError::First("a log starts with control entries"));
        }
        follows(&before, header).map_err(CreateError::First)?;
        frame.verify(Some(before.chain)).map_err(|_| CreateError::First("a body is damaged"))?;

        let position = bytes.len() as u64;
        let prefix = Prefix {
            kind: RecordKind::Frame,
            copy: 0,
            salt,
            segment: 1,
            position,
            // The watermark (the synced length of the file) is 0, because the whole file is synced
            // only once, just before it gets its final name.
            watermark: 0,
            known_commit: 0,
            head_crc: head_crc(frame.head()),
            body_crc: header.body_crc,
            payload_len: frame.encoded_len() as u32,
        };
        bytes.extend_from_slice(&prefix.encode());
        bytes.extend_from_slice(frame.head());
        bytes.extend_from_slice(&frame.body().concat());
        bytes.resize((position + extent(frame.encoded_len())) as usize, 0);
        before = LogBase::after(header);
    }

    // Leave half of the segment free, which is always enough for the segment's footer.
    if bytes.len() as u64 > OPENING_BYTES + options.segment_bytes / 2 {
        return Err(CreateError::First("more than half a segment"));
    }
    Ok(bytes)
}
