//! Decides which records are live: those that the plain log, a stream or a fork can still return.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use graven_frame::{Frame, Group};
use graven_net::protocol::streams::StreamHead;

use crate::tables::stream_entry::commands_of;
use crate::tables::streams::{Stream, StreamCommand, stream_of};
use crate::tables::table::Table as _;
use crate::tables::trims::Trims;

/// The live records after one committed entry.
#[derive(Debug)]
pub(super) struct LiveRecords {
    first_offset: u64,
    last_id: u64,
    /// The live offsets of each stream, by its id.
    ranges: HashMap<u64, Vec<Range<u64>>>,
}

impl LiveRecords {
    /// `last_id` is the last stream id that was given out, and `first_offset` that of the log.
    pub(super) fn new(streams: &[Arc<Stream>], last_id: u64, first_offset: u64) -> LiveRecords {
        let mut ranges: HashMap<u64, Vec<Range<u64>>> = HashMap::new();
        for stream in streams.iter().filter(|stream| !stream.info.is_dropped) {
            // After a client's trim, the leader still reads the records from the mark on, to count
            // their bytes.
            let first = stream.mark().offset;
            ranges.entry(stream.info.id).or_default().push(first..u64::MAX);
            for source in stream.sources() {
                let (offset, bytes) = source.end;
                ranges.entry(source.id).or_default().push(first..offset + u64::from(bytes > 0));
            }
        }
        LiveRecords { first_offset, last_id, ranges }
    }

    /// The appends in `frame` that have a live record, each with its log offset.
    pub(super) fn appends<'a>(&'a self, frame: &'a Frame) -> impl Iterator<Item = (u64, Group)> + 'a {
        let placed = frame.groups().map_while(Result::ok).scan(frame.header().base_offset, |next, group| {
            Some((std::mem::replace(next, *next + u64::from(group.header().count)), group))
        });
        placed.filter(|(offset, group)| self.has(*offset, group))
    }

    fn has(&self, log_offset: u64, group: &Group) -> bool {
        let count = u64::from(group.header().count);
        if log_offset + count <= self.first_offset {
            return false;
        }
        // An old append may have a fencing token that looks like the id of a stream.
        let Some(id) = stream_of(group.header().fence).filter(|id| *id <= self.last_id) else { return true };
        let Some((head, _)) = group.records().next().and_then(|first| StreamHead::decode(&first.meta())) else {
            return true;
        };
        let overlaps =
            |live: &Range<u64>| live.start.max(head.number) < live.end.min(head.number.saturating_add(count));
        self.ranges.get(&id).is_some_and(|ranges| ranges.iter().any(overlaps))
    }

    /// The part of an entry's bytes that is not live, from 0 to 1.
    pub(super) fn dead_share(&self, frame: &Frame) -> f64 {
        let live: usize = self.appends(frame).map(|(_, group)| group.body().len()).sum();
        1.0 - live as f64 / frame.body().len().max(1) as f64
    }
}

/// Whether an entry can end the life of a record: it trims the log, or trims or drops a stream.
#[must_use]
pub fn removes_records(frame: &Frame) -> bool {
    let removes = |command: &StreamCommand| {
        matches!(command, StreamCommand::Drop(_) | StreamCommand::Trim { .. } | StreamCommand::Advance { .. })
    };
    Trims::concerns(frame) || commands_of(frame).ok().flatten().is_some_and(|commands| commands.iter().any(removes))
}
