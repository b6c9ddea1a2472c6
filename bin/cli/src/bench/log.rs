//! Entries and errors of benchmarks that write a log directly, without a node.

use std::path::Path;

use graven_frame::{Body, Frame, HeaderSpec, Kind};
use graven_wal::{AppendError, CreateError, Identity, LogBase, Options, RealDisk, Wal};

use crate::error::{ErrorCode, Failure};

pub(super) fn create_log(dir: &Path, options: &Options) -> Result<(), CreateError> {
    Wal::create(RealDisk::open(dir), Identity { cluster: 1, node: 1, incarnation: 1 }, options.clone(), &[])
}

/// Builds the log entry that follows the entry `before`. `body` holds `count` encoded records.
pub(super) fn records_after(before: &LogBase, count: u32, body: Body, crc: u32) -> Frame {
    let index = before.index + 1;
    let base_offset = before.next_offset;
    let spec = HeaderSpec { kind: Kind::Records, term: 1, index, base_offset, count, timestamp_ms: 0 };
    Frame::seal(spec, before.chain, body, crc)
}

pub(super) fn append_failure(error: AppendError) -> Failure {
    match error {
        AppendError::DiskFull { .. } => Failure::new(ErrorCode::DiskFull, format!("graven's log: {error}")),
        _ => log_failure(&error),
    }
}

pub(super) fn log_failure(error: &dyn std::error::Error) -> Failure {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    Failure::internal(format!("graven's log: {error}{cause}"))
}
