//! Hides the records of dropped streams from a reader of the whole log.
//!
//! The filter comes after the reader's own cursor and the shared tail, so it sees every frame,
//! whether from a segment, the archive or the bucket. Hidden records become a gap, like those that
//! the archive has left out. Frames that are newer than the last drop pass unread.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{
    Body, Chain, Frame, Group, GroupBuilder, GroupHeader, GroupHeaderSpec, Header, HeaderSpec, Kind, RecordRef,
};
use graven_net::server::{ErrorCode, Failure, FeedItem};
use graven_protocol::streams::StreamHeadRef;
use graven_replica::StreamOffset;
use graven_replica::features::streams::table::{DroppedRecords, stream_of};
use tokio::sync::watch;

use crate::context::tails::copy_of;

/// One reader's filter.
#[derive(Debug)]
pub(super) struct DropFilter {
    dropped: watch::Receiver<Arc<DroppedRecords>>,
    /// The rest of the last batch with hidden records. Its frames are copies, so that a stalled
    /// reader keeps no deleted segment on the disk.
    unsent: VecDeque<FeedItem>,
    is_at_gap: bool,
}

impl DropFilter {
    pub(super) fn new(dropped: watch::Receiver<Arc<DroppedRecords>>) -> DropFilter {
        DropFilter { dropped, unsent: VecDeque::new(), is_at_gap: false }
    }

    /// Checks the `frames` of a reader at the offset `from`. Returns whether they may have hidden
    /// records. If so, the reader must get the items of [`DropFilter::pop`] in their place.
    pub(super) fn absorb(&mut self, frames: &[Frame], mut from: u64) -> Result<bool, Failure> {
        let dropped = Arc::clone(&self.dropped.borrow());
        if !frames.iter().any(|frame| has_dropped(frame, &dropped)) {
            return Ok(false);
        }

        let mut visible = Vec::new();
        for frame in frames {
            if has_dropped(frame, &dropped) {
                visible.extend(visible_parts(frame, &dropped)?);
            } else {
                visible.push(copy_of(frame).map_err(damaged)?);
            }
        }
        visible.retain(|frame| frame.next_offset() > from);

        for run in visible.chunk_by(|one, next| one.next_offset() == next.header().base_offset) {
            self.push_gap(from..run[0].header().base_offset);
            self.unsent.push_back(FeedItem::Frames(run.to_vec()));
            from = run.last().map_or(from, Frame::next_offset);
        }
        self.push_gap(from..frames.last().map_or(from, Frame::next_offset));
        Ok(true)
    }

    fn push_gap(&mut self, offsets: Range<u64>) {
        if !offsets.is_empty() {
            self.unsent.push_back(FeedItem::Trimmed { from: offsets.start, to: offsets.end });
        }
    }

    /// The next item of the absorbed frames. Call it before each read.
    pub(super) fn pop(&mut self) -> Option<FeedItem> {
        let item = self.unsent.pop_front();
        self.is_at_gap = matches!(item, Some(FeedItem::Trimmed { .. }));
        item
    }

    /// Whether the reader's last item was a gap of hidden records.
    pub(super) fn is_at_gap(&self) -> bool {
        self.is_at_gap
    }

    /// Whether [`DropFilter::pop`] has nothing left.
    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }
}

/// Whether `frame` may have an append to a dropped stream. Looks at no record but the first of each
/// append.
fn has_dropped(frame: &Frame, dropped: &DroppedRecords) -> bool {
    frame.header().base_offset < dropped.end().0
        && frame.group_starts().any(|start| match start {
            Ok((header, _)) => stream_of(header.fence).is_some_and(|id| dropped.is_dropped(id)),
            Err(_) => true,
        })
}

/// The visible records of an append, counted from its first record; `None` if all are visible.
fn visible_in(header: &GroupHeader, first: &RecordRef<'_>, dropped: &DroppedRecords) -> Option<Vec<Range<u64>>> {
    let id = stream_of(header.fence).filter(|id| dropped.is_dropped(*id))?;
    // An old append's fencing token may look like a stream id, but then there is no stream header.
    let first = StreamOffset(StreamHeadRef::decode(&first.borrowed_meta())?.number);
    let inherited = dropped.inherited(id, first..first.saturating_add(header.count.into()));
    Some(inherited.into_iter().map(|range| range.start.since(first)..range.end.since(first)).collect())
}

/// The log offsets of the visible records of `frame`, in ascending order.
pub(crate) fn visible_offsets(frame: &Frame, dropped: &DroppedRecords) -> Result<Vec<Range<u64>>, Failure> {
    let mut at = frame.header().base_offset;
    let mut offsets = Vec::new();
    for start in frame.group_starts() {
        let (header, first) = start.map_err(damaged)?;
        let end = at + u64::from(header.count);
        match visible_in(&header, &first, dropped) {
            None => offsets.push(at..end),
            Some(parts) => offsets.extend(parts.into_iter().map(|part| at + part.start..at + part.end)),
        }
        at = end;
    }
    Ok(offsets)
}

/// Splits `frame` into one new frame for each run of visible records.
fn visible_parts(frame: &Frame, dropped: &DroppedRecords) -> Result<Vec<Frame>, Failure> {
    // A huge append fills its frame, and passing over its records would hold the port's thread.
    if visible_offsets(frame, dropped)?.is_empty() {
        return Ok(Vec::new());
    }

    let mut runs: Vec<Run> = Vec::new();
    let mut add = |at: u64, group: &Group| match runs.last_mut() {
        Some(run) if run.base_offset + u64::from(run.count) == at => run.push(group),
        _ => runs.push(Run::new(at, group)),
    };

    let mut at = frame.header().base_offset;
    for group in frame.groups() {
        let group = group.map_err(damaged)?;
        match visible_in(group.header(), &group.first_record(), dropped) {
            None => add(at, &group),
            Some(parts) => {
                for part in parts {
                    add(at + part.start, &part_of(&group, part)?);
                }
            }
        }
        at += u64::from(group.header().count);
    }
    Ok(runs.into_iter().map(|run| run.into_frame(frame)).collect())
}

/// An append with only the `records` of `group`, an append to a stream.
fn part_of(group: &Group, records: Range<u64>) -> Result<Group, Failure> {
    let first_meta = group.first_record().borrowed_meta();
    let head = StreamHeadRef::decode(&first_meta).ok_or_else(|| damaged("an append lacks its stream header"))?;

    let mut builder = GroupBuilder::new();
    for (number, record) in (0..records.end).zip(group.records()).filter(|(number, _)| records.contains(number)) {
        let mut meta = record.borrowed_meta();
        if number > 0 && number == records.start {
            meta = with_head(head, number, &meta).into();
        }
        builder.push(&meta, &record.borrowed_payload()).map_err(damaged)?;
    }
    Ok(builder.finish(GroupHeaderSpec { fence: group.header().fence, ..GroupHeaderSpec::default() }))
}

/// The metadata with which the record `number` of an append begins an append of its own. `head` is
/// the stream header of the whole append.
pub(super) fn with_head(head: StreamHeadRef<'_>, number: u64, meta: &[u8]) -> Vec<u8> {
    let mut with_head = Vec::new();
    StreamHeadRef { number: head.number + number, ..head }.encode(&mut with_head);
    with_head.extend_from_slice(meta);
    with_head
}

/// Consecutive appends of one entry.
struct Run {
    base_offset: u64,
    count: u32,
    body: Vec<u8>,
}

impl Run {
    fn new(base_offset: u64, first: &Group) -> Run {
        let mut run = Run { base_offset, count: 0, body: Vec::new() };
        run.push(first);
        run
    }

    fn push(&mut self, group: &Group) {
        self.count += group.header().count;
        for chunk in group.body().chunks() {
            self.body.extend_from_slice(chunk);
        }
    }

    fn into_frame(self, entry: &Frame) -> Frame {
        frame_like(entry, self.base_offset, self.count, Body::from(Bytes::from(self.body)))
    }
}

/// A frame with the index, term and time of `entry`. Readers do not check the hash chain.
pub(super) fn frame_like(entry: &Frame, base_offset: u64, count: u32, body: Body) -> Frame {
    let Header { term, index, timestamp_ms, .. } = *entry.header();
    let crc = body.crc();
    Frame::seal(
        HeaderSpec { kind: Kind::Records, term, index, base_offset, count, timestamp_ms },
        Chain::START,
        body,
        crc,
    )
}

pub(super) fn damaged(cause: impl ToString) -> Failure {
    Failure::refused(ErrorCode::Damaged, cause.to_string())
}
