//! Decides which records are *live*: those that a client can still read from the log, a stream or a
//! fork. All other records are *dead*.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use graven_frame::{Frame, Group};
use graven_protocol::streams::StreamHead;

use super::packed::{PLAIN, Row};
use crate::features::retention::expiry::Expiry;
use crate::features::streams::entry::commands_of;
use crate::features::streams::table::{Stream, StreamCommand, stream_of};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::tables::table::Table as _;
use crate::trims::table::Trims;

/// The set of live records as of one committed entry.
#[derive(Debug)]
pub(crate) struct LiveRecords {
    first_offset: LogOffset,
    last_id: u64,
    /// By stream id: the offsets that can still be read, from the stream itself or from its forks.
    ranges: HashMap<u64, Vec<Range<StreamOffset>>>,
    /// For each fork: the log offset of the source stream's append that the fork links to, and the
    /// stream offset at which the fork's inherited records end.
    links: BTreeMap<LogOffset, StreamOffset>,
    /// All records from this log offset on count as live, because a named snapshot needs them.
    keeps_from: LogOffset,
    /// The records outside of streams are dead before this log offset.
    expired_before: LogOffset,
    /// The ids of the streams in which scheduled records wait.
    hidden: HashSet<u64>,
}

/// The reason why records are live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LiveReason {
    /// The records belong to no stream, and the log has neither trimmed nor expired them.
    Log,
    /// The records can be read from their own stream, which has this id.
    Stream(u64),
    /// The records can be read only from forks of the stream with this id.
    Forks(u64),
    /// No reader can get the records. They are kept because a named snapshot needs all records from
    /// its offset on.
    Snapshot,
}

impl LiveRecords {
    /// Computes the live records. `last_id` is the highest stream id assigned so far, and
    /// `first_offset` is the log's first offset.
    pub(super) fn new(streams: &[Arc<Stream>], last_id: u64, first_offset: LogOffset) -> LiveRecords {
        // Keep each stream's records from its `Mark` (its oldest kept record) on, not from its
        // first offset. After a client's trim, the mark lags behind, because the leader still has
        // to read the trimmed records to count their bytes.
        LiveRecords { first_offset, ..LiveRecords::starting_at(streams, last_id, |stream| stream.mark().offset) }
    }

    /// Computes the live records, ignoring trims of the log: the records that can be read from
    /// `streams`, and all records outside of streams.
    pub(crate) fn returned_by(streams: &[Arc<Stream>], last_id: u64) -> LiveRecords {
        LiveRecords::starting_at(streams, last_id, Stream::first_offset)
    }

    fn starting_at(streams: &[Arc<Stream>], last_id: u64, first_of: fn(&Stream) -> StreamOffset) -> LiveRecords {
        let mut ranges: HashMap<u64, Vec<Range<StreamOffset>>> = HashMap::new();
        for stream in streams.iter().filter(|stream| !stream.info.is_dropped) {
            let first = first_of(stream);
            ranges.entry(stream.info.id).or_default().push(first..StreamOffset::MAX);
            for source in stream.sources() {
                let (offset, bytes) = source.end;
                ranges.entry(source.id).or_default().push(first..offset + u64::from(bytes > 0));
            }
        }

        let mut links = BTreeMap::new();
        for source in streams.iter().filter_map(|stream| stream.info.source) {
            let Some(link) = LogPosition(source.place).offset() else { continue };
            let end: &mut StreamOffset = links.entry(link).or_default();
            *end = StreamOffset(source.next_offset()).max(*end);
        }

        let hidden = streams.iter().filter(|stream| stream.is_hidden()).map(|stream| stream.info.id).collect();
        LiveRecords {
            first_offset: LogOffset::ZERO,
            last_id,
            ranges,
            links,
            keeps_from: LogOffset::MAX,
            expired_before: LogOffset::ZERO,
            hidden,
        }
    }

    /// Marks all records before the log offset `first_offset` as dead.
    pub(crate) fn trimmed(self, first_offset: LogOffset) -> LiveRecords {
        LiveRecords { first_offset, ..self }
    }

    /// Marks the records that belong to no stream and precede the log offset `expired_before` as
    /// dead.
    pub(crate) fn expiring(self, expired_before: LogOffset) -> LiveRecords {
        LiveRecords { expired_before, ..self }
    }

    /// Whether an entry has nothing that readers of streams or of plain records ever see: only
    /// commands, staged batches or scheduled records.
    pub(super) fn is_housekeeping(&self, frame: &Frame) -> bool {
        let is_hidden = |group: Group| self.place_in_stream(&group).is_some_and(|(id, _)| self.hidden.contains(&id));
        frame.header().count == 0 || frame.groups().map_while(Result::ok).all(is_hidden)
    }

    /// Marks all records at or after the log offset `keeps_from` as live.
    pub(crate) fn keeping(self, keeps_from: LogOffset) -> LiveRecords {
        LiveRecords { keeps_from, ..self }
    }

    /// The appends in `frame` that must be archived, each with its log offset.
    pub(super) fn appends(&self, frame: &Frame) -> Vec<(LogOffset, Group)> {
        let base_offset = LogOffset(frame.header().base_offset);
        let mut appends = Vec::new();
        let mut log_offset = base_offset;
        for group in frame.groups().map_while(Result::ok) {
            let count = u64::from(group.header().count);
            appends.push((log_offset, group));
            log_offset += count;
        }

        let links = self.links.range(base_offset..LogOffset(frame.next_offset()));
        let linked: Vec<_> = links.filter_map(|(link, end)| self.linked(&appends, *link, *end)).collect();
        appends.retain(|(offset, group)| self.has(*offset, group) || linked.iter().any(|range| range.contains(offset)));
        appends
    }

    /// The log offsets that a fork needs from one log entry's `appends`. The range starts at
    /// `link`, the append of the source stream that the fork points to. It ends at the last
    /// inherited append that the fork can still read.
    ///
    /// A fork created by an older release points to the source's first append in the entry, not to
    /// the append at the fork point. A reader finds the later appends only if they are in the same
    /// frame, and a gap would split the frame. So even unneeded appends in the range are kept.
    fn linked(
        &self,
        appends: &[(LogOffset, Group)],
        link: LogOffset,
        end: StreamOffset,
    ) -> Option<RangeInclusive<LogOffset>> {
        let (_, linked) = appends.iter().find(|(offset, _)| *offset == link)?;
        let source = linked.header().fence;
        let is_inherited =
            |group: &Group| group.header().fence == source && number_of(group).is_some_and(|number| number < end);
        let (last, _) = appends.iter().rfind(|(offset, group)| is_inherited(group) && self.has(*offset, group))?;
        Some(link..=*last)
    }

    fn has(&self, log_offset: LogOffset, group: &Group) -> bool {
        let count = u64::from(group.header().count);
        if log_offset + count <= self.first_offset {
            return false;
        }
        let Some((id, number)) = self.place_in_stream(group) else { return log_offset + count > self.expired_before };
        self.has_any(id, number..number.saturating_add(count), log_offset + count)
    }

    /// Whether `stream` has a live record in `offsets`. `log_end` is the log offset after that
    /// range.
    pub(super) fn has_any(&self, stream: u64, offsets: Range<StreamOffset>, log_end: LogOffset) -> bool {
        self.keeper(stream, offsets, log_end).is_some()
    }

    /// The reason to keep the records of `stream` in `offsets`; `None` if none of them is needed.
    pub(super) fn keeper(&self, stream: u64, offsets: Range<StreamOffset>, log_end: LogOffset) -> Option<LiveReason> {
        if log_end <= self.first_offset {
            return None;
        }
        if stream == PLAIN && log_end > self.expired_before {
            return Some(LiveReason::Log);
        }

        let overlaps = |live: &Range<StreamOffset>| live.start.max(offsets.start) < live.end.min(offsets.end);
        let ranges = self.ranges.get(&stream).map_or(&[][..], Vec::as_slice);
        // A range without an end can be read from the stream itself. A range with an end is
        // inherited by a fork.
        if ranges.iter().any(|live| live.end == StreamOffset::MAX && overlaps(live)) {
            Some(LiveReason::Stream(stream))
        } else if ranges.iter().any(overlaps) {
            Some(LiveReason::Forks(stream))
        } else {
            (log_end > self.keeps_from).then_some(LiveReason::Snapshot)
        }
    }

    /// Whether a fork inherits, and can still read, the record of `stream` just before the offset
    /// `end`.
    pub(crate) fn is_inherited(&self, stream: u64, end: StreamOffset) -> bool {
        let mut ranges = self.ranges.get(&stream).into_iter().flatten();
        ranges.any(|live| live.end != StreamOffset::MAX && live.start < end && end <= live.end)
    }

    /// Estimates how many bytes a rewrite of an archive file would remove from the appends that
    /// `row` describes. `row` is an entry in that file's index.
    pub(super) fn dead_bytes(&self, row: &Row) -> u64 {
        if !self.has_any(row.stream, row.offsets.clone(), row.log_end) {
            return row.stored_bytes;
        }

        let share = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let Range { start, end } = row.offsets.clone();
        let begins = row.first.offset_or_zero();
        let ranges = self.ranges.get(&row.stream).filter(|_| row.log_end <= self.keeps_from).into_iter().flatten();
        let live = ranges.map(|live| live.end.min(end).since(live.start.max(start))).max();
        let of_stream = live.map_or(0.0, |live| 1.0 - share(live, end - start));
        let of_log = share(self.first_offset.since(begins), row.log_end.since(begins));
        (row.stored_bytes as f64 * of_stream.max(of_log)) as u64
    }

    /// The id of an append's stream, and the stream offset of its first record. `None` for an
    /// append outside of streams.
    pub(super) fn place_in_stream(&self, group: &Group) -> Option<(u64, StreamOffset)> {
        // The fence field holds a stream id or a fencing token. An old append's token may look like
        // a stream id, so ignore ids that were never assigned.
        let id = stream_of(group.header().fence).filter(|id| *id <= self.last_id)?;
        Some((id, number_of(group)?))
    }

    /// The fraction of an entry's bytes that belong to dead records, from 0 to 1.
    pub(super) fn dead_fraction(&self, frame: &Frame) -> f64 {
        let live: usize = self.appends(frame).iter().map(|(_, group)| group.body().len()).sum();

        // Compute the fraction from the appends alone, ignoring the entry's commands. So if half of
        // a transaction's records can be removed, half of its whole entry counts as removable.
        let all: usize = frame.groups().map_while(Result::ok).map(|group| group.body().len()).sum();
        1.0 - live as f64 / all.max(1) as f64
    }
}

/// The stream offset of an append's first record.
fn number_of(group: &Group) -> Option<StreamOffset> {
    Some(StreamOffset(StreamHead::decode(&group.records().next()?.meta())?.0.number))
}

/// Whether an entry can make records dead: it trims the log, or it trims, drops or compacts a
/// stream.
#[must_use]
pub fn removes_records(frame: &Frame) -> bool {
    let removes = |command: &StreamCommand| {
        matches!(command, StreamCommand::Drop(_) | StreamCommand::Trim { .. } | StreamCommand::Advance { .. })
            || matches!(command, StreamCommand::Compact(_, true))
    };
    if frame.header().has_commands() {
        return frame.commands().is_ok_and(|commands| commands.iter().any(removes_records));
    }
    Trims::concerns(frame)
        || Expiry::concerns(frame)
        || commands_of(frame).ok().flatten().is_some_and(|commands| commands.iter().any(removes))
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_protocol::streams::{STREAM_BIT, StreamAttributes, StreamSource};

    use super::*;
    use crate::features::streams::front::Mark;

    /// Builds an entry at log offset 0, with one record for each (stream id, stream offset) pair.
    fn entry(appends: &[(u64, u64)]) -> Frame {
        let mut body = Vec::new();
        for (id, number) in appends {
            let mut builder = GroupBuilder::new();
            builder.push(&StreamHead { number: *number, ..StreamHead::default() }.encode(), b"a").expect("small");
            let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..Default::default() });
            body.extend(group.body().concat());
        }
        let (count, crc) = (appends.len() as u32, crc32fast::hash(&body));
        let spec = HeaderSpec { kind: Kind::Records, term: 1, index: 1, base_offset: 0, count, timestamp_ms: 1 };
        Frame::seal(spec, Chain::START, Body::from_chunks(vec![body.into()]), crc)
    }

    #[test]
    fn an_old_fork_keeps_the_appends_between_its_link_and_its_records() {
        // Streams 1 and 2 are dropped. Stream 3 is a fork of 1 after its third record.
        let entry = entry(&[(2, 0), (1, 0), (2, 1), (1, 1), (2, 2), (1, 2), (2, 3), (1, 3)]);
        let kept = |place: u64, first_offset: u64| -> Vec<u64> {
            let stream = |id| Stream::new(id, "a", &StreamAttributes::default(), false, 0);
            let mut fork = stream(3);
            fork.fork(StreamSource { id: 1, offset: 3, bytes: 0, place }, &stream(1));
            fork.advance(Mark { offset: StreamOffset(first_offset), ..Mark::default() });
            let live = LiveRecords::new(&[Arc::new(fork)], 3, LogOffset::ZERO);
            live.appends(&entry).iter().map(|(offset, _)| offset.0).collect()
        };
        assert_eq!(kept(6, 0), [1, 3, 5], "a link to the last append needs nothing dead");
        assert_eq!(kept(2, 0), [1, 2, 3, 4, 5]);
        assert_eq!(kept(2, 2), [1, 2, 3, 4, 5], "the linked append is trimmed");
        assert_eq!(kept(2, 3), [0; 0], "all inherited records are trimmed");
    }
}
