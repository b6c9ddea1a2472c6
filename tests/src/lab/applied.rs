//! The records that one server has applied: those that its own readers receive, in order, since
//! each start of its process.

use std::collections::HashMap;

use bytes::Bytes;
use graven_frame::Frame;
use graven_replica::LogOffset;
use graven_replica::workers::archive::reader::{RecordReadError, RecordReader};
use graven_replica::workers::log_reader::{ReadCursor, Step};
use graven_wal::ReadError;

use crate::check::{Checked, violated};
use crate::node::Process;

/// Size of a read: a few frames, so that a long log takes several reads.
const READ_BYTES: usize = 16 << 10;

/// The newest snapshot of a server's state machine: the state after all records before an offset,
/// and the committed log up to there.
pub(super) type State<'a> = (u64, &'a [Frame]);

/// The records that a server has applied.
#[derive(Debug, Default)]
pub(super) struct Applied {
    life: u64,
    feed: Option<ReadCursor>,
    commands: Vec<Bytes>,
    /// The offset of the snapshot that the current process started from.
    restored: u64,
    /// The first offset of each command. Never iterated.
    first: HashMap<Bytes, u64>,
}

impl Applied {
    /// Applies all records that are readable on `process`, number `life` of `server`.
    ///
    /// # Errors
    /// Its files cannot be read, or offsets have a gap.
    pub(super) fn catch_up(&mut self, server: u64, life: u64, process: &Process, state: State<'_>) -> Checked {
        if self.life != life || self.feed.is_none() {
            *self = Applied { life, ..Applied::default() };
            self.restore(state);
        }
        let mut view = process.replica.view();
        // The state machine also needs records that are trimmed for other readers, unless its
        // snapshot covers them.
        view.first_offset = 0;
        while let Some(feed) = &mut self.feed
            && feed.step(&view) == Step::Read
        {
            let frames = match feed.read(&RecordReader::without_archive(process.reader.clone()), &view, READ_BYTES) {
                Ok(frames) => frames,
                Err(RecordReadError::Log(ReadError::Trimmed { .. })) if state.0 > self.commands.len() as u64 => {
                    self.restore(state);
                    continue;
                }
                Err(error) => return violated("P4", format!("server {server} cannot read its own log: {error:?}")),
            };
            for record in frames.iter().flat_map(|frame| frame.records()) {
                match record {
                    Ok((offset, record)) if offset == self.commands.len() as u64 => {
                        self.first.entry(record.payload()).or_insert(offset);
                        self.commands.push(record.payload());
                    }
                    other => {
                        let next = self.commands.len();
                        return violated("P3", format!("server {server} applies {other:?} at {next}"));
                    }
                }
            }
        }
        // A snapshot may be ahead of the commit index that a server knows when it starts.
        if self.commands.len() as u64 != view.next_offset.max(self.restored) {
            let applied = self.commands.len();
            return violated("P4", format!("server {server} applied {applied} records, it shows {}", view.next_offset));
        }
        Ok(())
    }

    fn restore(&mut self, (offset, log): State<'_>) {
        let records = log.iter().take_while(|frame| frame.header().base_offset < offset).flat_map(Frame::records);
        self.commands =
            records.filter_map(Result::ok).map(|(_, record)| record.payload()).take(offset as usize).collect();
        self.first.clear();
        for (command, at) in self.commands.iter().zip(0..) {
            self.first.entry(command.clone()).or_insert(at);
        }
        self.feed = Some(ReadCursor::new(LogOffset(offset)));
        self.restored = offset;
    }

    pub(super) fn at(&self, offset: u64) -> Option<&Bytes> {
        self.commands.get(usize::try_from(offset).ok()?)
    }

    pub(super) fn offset_of(&self, command: &Bytes) -> Option<u64> {
        self.first.get(command).copied()
    }
}
