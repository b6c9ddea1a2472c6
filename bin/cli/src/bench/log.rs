//! Builds log entries for benchmarks that write a log directly, without a node.

use std::path::Path;

use graven_frame::{Body, Frame, HeaderSpec, Kind};
use graven_wal::{CreateError, Identity, LogBase, Options, RealDisk, Wal};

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
