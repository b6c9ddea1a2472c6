//! The bounds of the settings and numbers that a caller passes to the log.

use graven_frame::MAX_INDEX;

use crate::error::{AppendError, CreateError, OpenError};
use crate::types::Options;
use crate::writer::segment_fill::MIN_SEGMENT_BYTES;

/// Refuses an entry index or a record offset that recovery would take for damage.
pub(crate) fn check_numbers(index: u64, next_offset: u64) -> Result<(), AppendError> {
    for (what, number) in [("index", index), ("offset", next_offset)] {
        if number > MAX_INDEX {
            return Err(AppendError::OutOfRange { what, number, min: 0, max: MAX_INDEX });
        }
    }
    Ok(())
}

/// A setting of [`Options`] that is out of bounds.
pub(crate) struct InvalidOption {
    setting: &'static str,
    why: &'static str,
}

impl InvalidOption {
    pub(crate) fn into_open_error(self) -> OpenError {
        OpenError::Config { setting: self.setting, why: self.why }
    }

    pub(crate) fn into_create_error(self) -> CreateError {
        CreateError::Config { setting: self.setting, why: self.why }
    }
}

/// Validates the options and rounds the segment size up to a multiple of 4 KiB.
pub(crate) fn settled_options(options: &Options) -> Result<Options, InvalidOption> {
    if options.segment_bytes > MAX_SEGMENT_BYTES {
        return Err(InvalidOption { setting: "segment_bytes", why: "at most 64 GiB" });
    }
    if options.prepared_segments > MAX_PREPARED_SEGMENTS {
        return Err(InvalidOption { setting: "prepared_segments", why: "at most 1,048,576" });
    }

    let segment_bytes = options.segment_bytes.max(MIN_SEGMENT_BYTES).next_multiple_of(4096);
    Ok(Options { segment_bytes, prepared_segments: options.prepared_segments.max(1), ..options.clone() })
}

/// Maximum segment size. The format would allow 256 GiB: a hard-state record stores its file
/// position in 32 bits, in units of 64 bytes.
const MAX_SEGMENT_BYTES: u64 = 64 << 30;
/// Each spare segment is an open file, and Linux allows a process at most this many by default.
const MAX_PREPARED_SEGMENTS: usize = 1 << 20;
