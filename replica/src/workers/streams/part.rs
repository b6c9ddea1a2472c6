//! One stream's appends within one log entry or one index row of the archive. Also converts appends
//! to frames for readers.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use crc32fast::Hasher;
use graven_frame::{
    Body, Chain, FEATURE_LARGE_META, Frame, Group, GroupBuilder, GroupHeaderSpec, Header, HeaderSpec, Kind, RecordRef,
};
use graven_protocol::streams::StreamHeadRef;
use graven_raft::Index;

use super::archived::{RowPart, Run};
use super::directory::{Directory, Entries, Listed, group_of};
use crate::features::streams::table::Limit;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::RecordReadError;

/// Describes one stream's appends within one log entry or one index row of the archive. It does not
/// hold the records themselves.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) records: Records,
    /// The stream offsets of the records.
    pub(super) offsets: Range<StreamOffset>,
    /// The stream offset of the first of these records that is not before the log's first offset.
    /// Trims of the stream itself are ignored.
    pub(super) begins: StreamOffset,
    /// The log position of the first of these appends.
    pub(super) first: LogPosition,
    /// The log position of the last of these appends.
    pub(super) last: LogPosition,
    /// The log position of the stream's append just before `first`.
    pub(super) previous: LogPosition,
    /// The log position of an even earlier append to the stream: a skip-list link.
    pub(super) jump: LogPosition,
    pub(super) reach: RunEnd,
}

/// Where a stream's consecutive appends (a [`Part`]) are stored: in a log entry, or in a block of
/// an archive file.
#[derive(Debug, Clone)]
pub(super) enum Records {
    Entry(EntryPart),
    Row(Arc<RowPart>),
}

#[derive(Debug, Clone)]
pub(super) struct EntryPart {
    directory: Arc<Directory>,
    /// The index range of the stream's appends in `directory.appends`; never empty.
    appends: Range<usize>,
    /// For appends that a fork inherits: the position where the fork branched off, which may be
    /// inside the last append. See [`Limit::end`].
    limit: Limit,
    /// The stream offset after the last record.
    end: StreamOffset,
}

/// The offsets and timestamps at the end of a run of appends. All fields are monotonic along a
/// stream, so searches can compare them.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunEnd {
    /// The stream offset after the last record.
    pub(super) end: StreamOffset,
    /// The log offset after the last record.
    pub(super) log_end: LogOffset,
    /// The timestamp of the log entry that contains the last append.
    pub(super) last_ms: u64,
    /// The stream's highest record timestamp up to the last append; see [`Listed::highest_ms`].
    pub(super) highest_ms: i64,
}

/// Where a search in a stream starts. The caller may know a stream offset, a log offset or both.
/// The record found is at or after `offset` in its stream, and at or after `log_offset` in the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    /// An offset within the stream.
    pub(super) offset: StreamOffset,
    pub(super) log_offset: LogOffset,
}

impl Start {
    /// A search start at the stream offset `offset`, with no lower limit on the log offset.
    pub(super) fn at(offset: StreamOffset) -> Start {
        Start { offset, log_offset: LogOffset::ZERO }
    }
}

/// The result of a search in a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct SearchResult {
    /// The stream offset of the record found.
    pub(super) next: StreamOffset,
    /// The log position of the append that contains the record found.
    pub(super) place: LogPosition,
    /// The log offset of the record found; an upper bound if compaction has removed that record.
    pub(super) log_offset: LogOffset,
    /// The log position at which the found record's [`Part`] begins. A part is the stream's appends
    /// in one log entry, or in one row of an archive file's index.
    pub(super) part_first: LogPosition,
    pub(super) reach: RunEnd,
    /// After a gap that compaction has left, this is the last record of the gap.
    pub(super) before: Before,
    /// The log offset after the record that precedes `next`, if an archived append ends with it.
    pub(super) previous_end: Option<LogOffset>,
}

impl SearchResult {
    /// An upper bound of the log offset at which the stream's records before `next` end.
    pub(super) fn earlier_records_end(&self) -> LogOffset {
        self.previous_end.unwrap_or(match self.before {
            Before::Record(log_offset) => log_offset.next().min(self.log_offset),
            Before::Append(_) => self.log_offset,
        })
    }
}

/// The location of the record that precedes [`SearchResult::next`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Before {
    /// The preceding record is at this log offset.
    Record(LogOffset),
    /// The preceding record is in the append at this log position. The position is
    /// `LogPosition::NONE` if the record found has no predecessor in its stream.
    Append(LogPosition),
}

impl Before {
    /// The location of the last record of the append at `place`. `count` is the append's number of
    /// records, or 0 if that is unknown.
    pub(super) fn end_of(place: LogPosition, count: u32) -> Before {
        match place.offset().zip(count.checked_sub(1)) {
            Some((first, later)) => Before::Record(first + u64::from(later)),
            None => Before::Append(place),
        }
    }
}

impl Part {
    /// Selects one stream's appends from `directory`, the list of a log entry's appends. The stream
    /// is that of the append at `place`. If a fork is reading its source stream, omits the records
    /// after the fork point, which `limits` gives. Also omits appends that end before the log's
    /// `first_offset`.
    pub(super) fn of(
        directory: Arc<Directory>,
        place: LogPosition,
        limits: &[Limit],
        first_offset: LogOffset,
    ) -> Option<Part> {
        let (all, limit) = limits.iter().find_map(|limit| {
            let all = directory.of_stream(limit.id);
            let found = directory.appends[all.clone()].binary_search_by_key(&place, |append| append.place);
            found.is_ok().then_some((all, limit))
        })?;

        let end = limit.next_offset();
        let listed = &directory.appends[all.clone()];
        let trimmed = listed.partition_point(|append| append.log_offsets().end <= first_offset);
        let kept = listed.get(trimmed..listed.partition_point(|append| append.number < end))?;
        let Listed { place: first, number, previous, .. } = *kept.first()?;
        let Listed { place: last, number: last_number, count: last_count, highest_ms, .. } = *kept.last()?;
        let offsets = number..end.min(last_number + u64::from(last_count));

        // Reject a `place` after the selected appends, but accept a trimmed one before them. A fork
        // created by an older release may link to a trimmed append, and still inherit later appends
        // of the same entry.
        if place > last {
            return None;
        }

        // Each append may have a skip-list link to an earlier append. Use the link that reaches
        // back farthest. Concurrent writers put many appends into one entry, and the first of them
        // rarely has a long link. With that link alone, a search would visit nearly every entry.
        let jumps = kept.iter().map(|append| append.jump).filter(|jump| jump.is_some() && *jump < first);
        let jump = jumps.min().unwrap_or(LogPosition::NONE);
        // If the stream has trimmed appends in this entry, clear the links to earlier appends. A
        // link could point to one of those, and a search would then return to this entry.
        let (previous, jump) = if trimmed > 0 { (LogPosition::NONE, LogPosition::NONE) } else { (previous, jump) };

        let begins = number + first_offset.since(first.offset_or_zero());
        // A trim of the log may end inside an append, and remove all records that the fork inherits
        // from that append.
        if begins >= offsets.end {
            return None;
        }

        let appends = all.start + trimmed..all.start + trimmed + kept.len();
        let log_end = last.offset_or_zero() + (offsets.end - last_number);
        let reach = RunEnd { end: offsets.end, log_end, last_ms: directory.header.timestamp_ms, highest_ms };
        let records = Records::Entry(EntryPart { directory, appends, limit: *limit, end: offsets.end });
        Some(Part { records, offsets, begins, first, last, previous, jump, reach })
    }

    /// Finds the first record in these appends that is at or after `from` and whose append
    /// satisfies `is_wanted`. Such a record must exist.
    pub(super) fn find(
        &self,
        entries: &Entries<'_>,
        from: Start,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<SearchResult, RecordReadError> {
        let entry = match &self.records {
            Records::Entry(entry) => entry,
            Records::Row(row) => return row.find(entries, self, from, is_wanted),
        };

        let next = entry.offset_at(from.log_offset).max(self.begins).max(from.offset);
        let before = if next > self.offsets.start {
            Before::Record(entry.log_offset_of(next - 1))
        } else {
            // The preceding record is in an earlier append. Take its position from the first append
            // here, because `self.previous` is cleared after a trim of the log.
            let first = entry.append_of(next);
            Before::end_of(first.previous, first.previous_count)
        };

        let log_offset = entry.log_offset_of(next);
        Ok(SearchResult {
            next,
            place: entry.place_of(next),
            log_offset,
            part_first: self.first,
            reach: self.reach,
            before,
            previous_end: None,
        })
    }

    /// Returns the records of the append at `place`, from the stream offset `min_offset` on. Also
    /// returns the log position of the previous append, or `LogPosition::NONE` if all earlier
    /// records are before `min_offset` or trimmed.
    pub(super) fn append_at(
        &self,
        entries: &Entries<'_>,
        place: LogPosition,
        min_offset: StreamOffset,
    ) -> Result<(Vec<Run>, LogPosition), RecordReadError> {
        let entry = match &self.records {
            Records::Entry(entry) => entry,
            Records::Row(row) => return row.append_at(entries, self, place, min_offset),
        };

        let begins = entry.offset_at(place.offset_or_zero());
        let end = entry.end_of(place);
        let from = begins.max(self.begins).max(min_offset);
        let runs = Vec::from_iter(
            (from < end).then(|| Run { offsets: from..end, log_end: entry.log_offset_of(end - 1).next() }),
        );
        if from > begins || begins <= min_offset {
            return Ok((runs, LogPosition::NONE));
        }
        Ok((runs, if place > self.first { entry.place_of(begins - 1) } else { self.previous }))
    }
}

impl EntryPart {
    /// Whether the log entry comes from an archive file. If so, `self` keeps that file open.
    pub(super) fn is_archived(&self) -> bool {
        self.directory.is_archived()
    }

    fn listed(&self) -> &[Listed] {
        &self.directory.appends[self.appends.clone()]
    }

    /// The append that contains the stream offset `offset`. If `offset` precedes all of these
    /// appends, returns the first.
    fn append_of(&self, offset: StreamOffset) -> &Listed {
        &self.listed()[self.listed().partition_point(|append| append.number <= offset).saturating_sub(1)]
    }

    /// The log position of [the append](EntryPart::append_of) that contains the stream offset
    /// `offset`.
    fn place_of(&self, offset: StreamOffset) -> LogPosition {
        self.append_of(offset).place
    }

    /// The stream offset just after the last record of the append at `place`.
    fn end_of(&self, place: LogPosition) -> StreamOffset {
        let later = self.listed().iter().find(|append| append.place > place);
        later.map_or(self.end, |append| append.number)
    }

    /// Converts the stream offset of a record in these appends to its log offset.
    fn log_offset_of(&self, offset: StreamOffset) -> LogOffset {
        let append = self.append_of(offset);
        append.log_offset() + offset.since(append.number)
    }

    /// The stream offset of the first record at or after `log_offset`. If these appends have no
    /// such record, returns the stream offset after them.
    fn offset_at(&self, log_offset: LogOffset) -> StreamOffset {
        let append = self.listed().get(self.listed().partition_point(|append| append.log_offsets().end <= log_offset));
        let offset = append.map(|append| append.number + log_offset.since(append.log_offset()));
        offset.unwrap_or(StreamOffset::MAX).min(self.end)
    }

    /// The stream offset and the verified records of the append at the log position `place`. `None`
    /// if the append's segment was deleted.
    pub(super) fn group_at(
        &self,
        entries: &mut Entries<'_>,
        place: LogPosition,
    ) -> Result<Option<(StreamOffset, Group)>, RecordReadError> {
        let Ok(at) = self.listed().binary_search_by_key(&place, |append| append.place) else { return Ok(None) };
        let listed = &self.listed()[at];
        entries.load(&self.directory)?.map(|frame| Ok((listed.number, group_of(frame, listed)?))).transpose()
    }

    /// Verifies the appends and adds them to `out`. Returns `false` if their segment was deleted.
    pub(super) fn read(&self, entries: &mut Entries<'_>, out: &mut Vec<Append>) -> Result<bool, RecordReadError> {
        let Some(frame) = entries.load(&self.directory)? else { return Ok(false) };
        let Header { term, index, timestamp_ms, .. } = *frame.header();
        let index = Index(index);
        for listed in self.listed() {
            let group = up_to(group_of(frame, listed)?, listed.number, self.limit);
            out.push(Append {
                log_offset: listed.log_offset(),
                offset: listed.number,
                timestamp_ms,
                term,
                index,
                group,
            });
        }
        Ok(true)
    }
}

/// Truncates an append at `limit`, where a fork branched off. `number` is the stream offset of the
/// append's first record, which must be before the cut.
pub(super) fn up_to(group: Group, number: StreamOffset, limit: Limit) -> Group {
    let (offset, bytes) = limit.end;
    if number + u64::from(group.header().count) <= offset {
        return group;
    }

    let mut builder = GroupBuilder::new();
    let end = offset + u64::from(bytes > 0);
    for (at, record) in (number.0..end.0).map(StreamOffset).zip(group.records()) {
        let payload = record.payload();
        let kept = if at < offset { payload.len() } else { (bytes as usize).min(payload.len()) };
        // Cannot fail: the result is smaller than the original group.
        let _ = builder.push(&record.meta(), &payload[..kept]);
    }
    builder.finish(GroupHeaderSpec::default())
}

/// The verified records of one append to a stream.
#[derive(Debug, Clone)]
pub struct Append {
    /// The log offset of the first record.
    pub log_offset: LogOffset,
    /// The stream offset of the first record.
    pub offset: StreamOffset,
    /// The time of the log entry.
    pub timestamp_ms: u64,
    pub(super) term: u64,
    pub(super) index: Index,
    /// The append's records. The first record's metadata begins with the stream header.
    pub(super) group: Group,
}

impl Append {
    /// The stream offset after the last record.
    #[must_use]
    pub fn end(&self) -> StreamOffset {
        self.offset + u64::from(self.group.header().count)
    }

    /// The size of the records as they are stored.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.group.body().len()
    }

    /// The user's metadata and the payload of each record from the stream offset `from` on.
    pub fn records_from(&self, from: StreamOffset) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
        let skipped = usize::try_from(from.since(self.offset)).unwrap_or(usize::MAX);
        let records = self.group.records().enumerate().skip(skipped);
        records.map(|(nth, record)| (if nth == 0 { own_meta(record) } else { record.meta() }, record.payload()))
    }

    /// Like [`Append::records_from`], but borrows the bytes, which saves reference counting.
    pub fn borrowed_records_from(&self, from: StreamOffset) -> impl Iterator<Item = (Cow<'_, [u8]>, Cow<'_, [u8]>)> {
        let skipped = usize::try_from(from.since(self.offset)).unwrap_or(usize::MAX);
        self.group.records().enumerate().skip(skipped).map(|(nth, record)| {
            let meta = match record.borrowed_meta() {
                meta if nth > 0 => meta,
                Cow::Borrowed(meta) => Cow::Borrowed(&meta[head_len(meta)..]),
                Cow::Owned(meta) => Cow::Owned(meta[head_len(&meta)..].to_vec()),
            };
            (meta, record.borrowed_payload())
        })
    }

    pub(super) fn shares_entry(&self, other: &Append) -> bool {
        self.index == other.index
    }

    /// Builds a frame from `groups`, with this append's entry header. `base_offset` is the frame's
    /// first offset: a log offset for a reader of several streams, a stream offset for a reader of
    /// one stream.
    pub(super) fn seal(&self, base_offset: u64, groups: impl Iterator<Item = Group>) -> Frame {
        let mut count = 0;
        let mut chunks = Vec::new();
        let mut crc = Hasher::new();
        let mut features = 0;
        for group in groups {
            if group.has_large_meta() {
                features = FEATURE_LARGE_META;
            }
            count += group.header().count;
            crc.combine(&Hasher::new_with_initial_len(group.crc(), group.body().len() as u64));
            chunks.extend_from_slice(group.body().chunks());
        }

        let Append { term, index, timestamp_ms, .. } = *self;
        let spec = HeaderSpec { kind: Kind::Records, term, index: index.0, base_offset, count, timestamp_ms };
        Frame::seal_requiring(features, spec, Chain::START, Body::from_chunks(chunks), crc.finalize())
    }
}

/// The metadata of an append's first record, without the stream header.
fn own_meta(first: RecordRef<'_>) -> Bytes {
    let meta = first.meta();
    meta.slice(head_len(&meta)..)
}

/// The size of the stream header in the metadata of an append's first record.
fn head_len(meta: &[u8]) -> usize {
    StreamHeadRef::decode(meta).map_or(0, |head| head.len)
}

/// Builds the frame that a reader gets for `appends`: numbered with stream offsets, and without
/// stream headers. `None` if `appends` is empty.
pub(super) fn frame_of(appends: &[Append]) -> Option<Frame> {
    let plain = |append: &Append| Some(append.group.with_first_meta(&own_meta(append.group.records().next()?), None));
    appends.first().map(|first| first.seal(first.offset.0, appends.iter().filter_map(plain)))
}
