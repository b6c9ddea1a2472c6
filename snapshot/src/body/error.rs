//! Errors from writing, reading and receiving snapshot files.

use std::io;

use graven_wal::is_unreadable;

use super::format::BODY_FORMAT_VERSION;

/// Why a snapshot was not written, read or received.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BodyError {
    /// A file operation failed. [`BodyError::is_full`] and [`BodyError::is_missing`] identify two
    /// common causes.
    #[error("cannot {operation} {file}: {cause}")]
    Io {
        /// The verb for the error message, such as "open" or "sync".
        operation: &'static str,
        /// The file's name. If an operation on the whole directory failed, this is the common
        /// prefix of snapshot file names.
        file: String,
        /// The operating system's error. Its kind distinguishes a full disk or a missing file from
        /// other failures.
        #[source]
        cause: io::Error,
    },
    /// Writing more data would use disk space that is reserved for the log. The unfinished snapshot
    /// was removed.
    #[error(
        "cannot continue writing {file}: {free} bytes are free, {keep} of them are kept for the log; free some space"
    )]
    Full {
        /// The temporary name of the file, which was removed.
        file: String,
        /// Free bytes on the disk when the write was refused.
        free: u64,
        /// Bytes reserved for the log: [`super::Options::keep_free_bytes`].
        keep: u64,
    },
    /// The file is damaged, holds a different snapshot, or has a newer format.
    #[error("{file} is not usable: {flaw}")]
    Flawed {
        /// The file's name within the data directory.
        file: String,
        /// The first check that the file failed.
        flaw: BodyFlaw,
    },
    /// The snapshot's data does not have the length that was declared in advance, or exceeds the
    /// maximum snapshot size. The unfinished file was removed.
    #[error("the body of {file} has {have} bytes, {expected} were announced")]
    Length {
        /// The temporary name under which the snapshot was being written or received.
        file: String,
        /// Bytes passed to the writer, including the bytes of the refused write.
        have: u64,
        /// The length in bytes that was declared in advance, or [`super::BODY_BYTES_MAX`] if that
        /// limit was exceeded.
        expected: u64,
    },
    /// A received chunk is out of order or has a wrong checksum. The chunk was not stored, and the
    /// transfer can continue.
    #[error("the bytes sent as chunk {number} of {file} are not that chunk; ask another node")]
    Refused {
        /// The name of the partly received file. Nothing was written to the file.
        file: String,
        /// The chunk number that the sender gave. It may differ from the number that the receiver
        /// expected.
        number: u64,
    },
    /// The receiver tried to finish a transfer before all chunks of the snapshot had arrived.
    #[error("{file} is incomplete: chunk {wanted} is missing")]
    Incomplete {
        /// The name of the partly received file, which is kept so that the transfer can resume.
        file: String,
        /// The number of the first missing chunk, from 0. All later chunks are missing too.
        wanted: u64,
    },
    /// The snapshot writer was used after an earlier error had closed and removed its file.
    #[error("{file} was removed after an earlier error; start again")]
    Closed {
        /// The temporary name of the file, which was removed.
        file: String,
    },
    /// An argument is invalid. Nothing was changed.
    #[error("{reason}")]
    InvalidArgument {
        /// The argument and the rule that it violates.
        reason: String,
    },
}

impl BodyError {
    /// Whether the disk is full. If so, the unfinished file was removed. Unlike other I/O errors,
    /// this error does not mean that the disk is faulty.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            BodyError::Io { cause, .. } => graven_wal::is_full(cause),
            BodyError::Full { .. } => true,
            _ => false,
        }
    }

    /// Whether the snapshot file is damaged. If so, rename it with [`super::set_aside`] and fetch
    /// the snapshot from another node. False for a file that a newer version wrote.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, BodyError::Flawed { flaw, .. } if !matches!(flaw, BodyFlaw::Newer { .. }))
    }

    /// Whether this is an I/O error of the kind `NotFound`.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, BodyError::Io { cause, .. } if cause.kind() == io::ErrorKind::NotFound)
    }
}

impl From<BodyError> for io::Error {
    /// Converts the error, and preserves the `ErrorKind` of an I/O error. A full disk becomes
    /// `StorageFull`, and a damaged file `InvalidData`.
    fn from(error: BodyError) -> io::Error {
        let kind = match &error {
            BodyError::Io { cause, .. } => cause.kind(),
            BodyError::Full { .. } => io::ErrorKind::StorageFull,
            BodyError::Flawed { .. } => io::ErrorKind::InvalidData,
            BodyError::Length { .. } | BodyError::InvalidArgument { .. } => io::ErrorKind::InvalidInput,
            BodyError::Refused { .. } => io::ErrorKind::InvalidData,
            BodyError::Incomplete { .. } | BodyError::Closed { .. } => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// The reason why a snapshot file failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BodyFlaw {
    /// The file ends within its header, or is shorter than its footer says.
    #[error("it is cut off after {have} bytes")]
    Short {
        /// The actual length of the file.
        have: u64,
    },
    /// The file does not begin with the magic bytes `GRVNSNAP`.
    #[error("it does not begin with a snapshot header")]
    Magic,
    /// The CRC of the header or footer does not match.
    #[error("the checksum of its {part} is wrong")]
    Sum {
        /// The part whose CRC is wrong: "header" or "footer".
        part: &'static str,
    },
    /// The disk reports a read error for the header or footer, which counts as damage.
    #[error("the disk cannot read its {part}")]
    Unreadable {
        /// The part that cannot be read: "header" or "footer".
        part: &'static str,
    },
    /// A chunk of data is unreadable or fails its checksum. The checksum also fails for a chunk
    /// that belongs at another position or to another snapshot.
    #[error("its chunk {number} is not what was written")]
    Chunk {
        /// The chunk's number, from 0.
        number: u64,
    },
    /// The chunks are intact, but the digest of the snapshot's whole data is wrong.
    #[error("its body has digest {have:016x}, {expected:016x} was written")]
    Digest {
        /// The XXH3-64 computed from the bytes that were read or received.
        have: u64,
        /// The XXH3-64 that the file's footer or the sending node gave.
        expected: u64,
    },
    /// A length stored in the file is out of bounds, or contradicts the file's size.
    #[error("its {part} has an invalid length")]
    Length {
        /// The part whose length is invalid: "name", "footer" or "file".
        part: &'static str,
    },
    /// The header has a valid checksum, but an invalid snapshot name or an id of 0.
    #[error("its {part} is invalid")]
    Field {
        /// The invalid field of the header: "name" or "id".
        part: &'static str,
    },
    /// The file's name does not match the snapshot id or offset in its header.
    #[error("it holds another snapshot than its name says")]
    Other,
    /// A newer version of the software wrote the file. This does not count as damage.
    #[error(
        "it has format version {version} with features {features:#x}, this version reads {BODY_FORMAT_VERSION} and none; upgrade first"
    )]
    Newer {
        /// The format version in the file's header.
        version: u32,
        /// The feature bits that the file requires. This version supports none.
        features: u32,
    },
}

pub(super) fn failed(operation: &'static str, file: &str) -> impl FnOnce(io::Error) -> BodyError {
    let file = file.to_owned();
    move |cause| BodyError::Io { operation, file, cause }
}

/// Maps a failed read to an error. An unreadable sector is reported as damage, described by `flaw`;
/// any other failure is an I/O error.
pub(super) fn read_error(file: &str, flaw: BodyFlaw) -> impl FnOnce(io::Error) -> BodyError {
    move |cause| if is_unreadable(&cause) { flawed(file)(flaw) } else { failed("read", file)(cause) }
}

pub(super) fn flawed(file: &str) -> impl FnOnce(BodyFlaw) -> BodyError {
    let file = file.to_owned();
    move |flaw| BodyError::Flawed { file, flaw }
}
