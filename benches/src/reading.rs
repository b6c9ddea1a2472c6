//! Reads a log on disk in the same way as a node does for its subscribers.

use std::path::Path;

use graven::replica::workers::archive::reader::RecordReader;
use graven::replica::workers::log_reader::{ReadCursor, Step};
use graven::replica::{LogOffset, View};
use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
use graven_raft::{Role, Term};
use graven_wal::{Identity, Options, RealDisk, Wal};

/// Bytes per read, as in the node.
const READ_BYTES: usize = 64 << 10;

/// A log on disk and a subscription to it.
#[derive(Debug)]
pub struct Reading {
    _wal: Wal<RealDisk>,
    reader: RecordReader,
    view: View,
    feed: ReadCursor,
}

impl Reading {
    /// Creates a log in the empty directory `dir`, with `frames` frames of `records` records of
    /// `record_bytes` each.
    ///
    /// # Panics
    /// After a disk error.
    #[must_use]
    pub fn new(dir: &Path, frames: u64, records: u32, record_bytes: usize) -> Reading {
        let mut builder = GroupBuilder::new();
        for _ in 0..records {
            builder.push(&[], &vec![7; record_bytes]).expect("within the size limits");
        }
        let group = builder.finish(GroupHeaderSpec::default());

        // The first entry of a log is a control entry.
        let spec = HeaderSpec { kind: Kind::Noop, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 1 };
        let mut log = vec![Frame::seal(spec, Chain::START, Body::default(), Body::default().crc())];
        let mut chain = log[0].header().chain;
        let last = frames + 1;
        for index in 2..=last {
            let base_offset = (index - 2) * u64::from(records);
            let spec = HeaderSpec { kind: Kind::Records, term: 1, index, base_offset, count: records, timestamp_ms: 1 };
            let frame = Frame::seal(spec, chain, Body::from_chunks(group.body().chunks().to_vec()), group.crc());
            chain = frame.header().chain;
            log.push(frame);
        }

        let options = Options { segment_bytes: 16 << 20, ..Options::default() };
        let identity = Identity { cluster: 1, node: 1, incarnation: 1 };
        Wal::create(RealDisk::open(dir), identity, options.clone(), &log[..1]).expect("created");
        let (mut wal, _) = Wal::open(RealDisk::open(dir), options).expect("opened");
        for frames in log[1..].chunks(64) {
            wal.append(frames).expect("appended");
        }
        wal.sync().expect("synced");

        let view = View {
            term: Term(1),
            role: Role::Follower,
            leader: None,
            commit_index: last,
            last_index: last,
            durable_index: last,
            readable_index: last,
            applied_index: last,
            first_offset: 0,
            next_offset: frames * u64::from(records),
            diverged: false,
            disk_full: false,
            recovering: false,
            unsynced_since: None,
        };
        let feed = ReadCursor::new(LogOffset::ZERO);
        Reading { reader: RecordReader::without_archive(wal.reader()), _wal: wal, view, feed }
    }

    /// Reads and verifies the next frames. Returns the number of their records; 0 at the end, after
    /// which it starts again.
    ///
    /// # Panics
    /// If the log is damaged.
    #[inline(never)]
    pub fn read_next(&mut self) -> u64 {
        if self.feed.step(&self.view) != Step::Read {
            self.feed = ReadCursor::new(LogOffset::ZERO);
            return 0;
        }
        let frames = self.feed.read(&self.reader, &self.view, READ_BYTES).expect("intact log");
        frames.iter().for_each(|frame| frame.verify(None).expect("intact frame"));
        frames.iter().map(|frame| u64::from(frame.header().count)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_is_read_once_and_then_from_the_beginning() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut reading = Reading::new(dir.path(), 300, 16, 256);
        for _ in 0..2 {
            let read: u64 = std::iter::repeat_with(|| reading.read_next()).take_while(|records| *records > 0).sum();
            assert_eq!(read, 300 * 16);
        }
    }
}
