//! Reads a stream from [packed](crate::features::archive) archive files.
//!
//! Such a file stores appends in compressed blocks, and has an index. Each *row* of the index
//! describes consecutive appends to one stream. The row also stores the log positions of earlier
//! appends to that stream. So a backward search can pass the row without decompressing its block.

use std::ops::Range;
use std::sync::Arc;

use graven_frame::{Body, Group};

use super::directory::Entries;
use super::part::{Append, Before, Part, Records, RunEnd, SearchResult, Start, up_to};
use crate::features::archive::table::FileId;
use crate::features::streams::table::Limit;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::packed::{ArchivedBatch, PackedFile, Row};
use crate::workers::archive::reader::RecordReadError;

/// An index row of the archive. If a fork inherits the row from its source stream, the row is cut
/// off where the fork branched off.
#[derive(Debug)]
pub(super) struct RowPart {
    row: Row,
    file: Arc<PackedFile>,
    limit: Limit,
}

/// The archived appends that a cursor is reading. They are consecutive appends to one stream,
/// described by one row of an archive file's index.
#[derive(Debug, Clone)]
pub(super) struct OpenRow {
    block: Arc<Vec<ArchivedBatch>>,
    /// The index range of the unread appends in `block`.
    unread: Range<usize>,
    /// The stream offset after the index row's last record.
    end: StreamOffset,
    /// The log position of the last of these appends, whether read or unread.
    last: LogPosition,
    limit: Limit,
    /// The archive file that contains these appends, for reporting damage.
    file: FileId,
}

impl RowPart {
    /// Describes the archived appends that `row`, a row of an archive file's index, refers to.
    /// Omits records beyond `limit` (where a fork branched off) and before the log's first offset.
    /// Returns `None` unless the result includes the append at the log position `place`.
    ///
    /// The compressed records are read only if some must be omitted. If the index alone shows that
    /// no append satisfies `is_wanted`, returns `None` without reading them. So a search for recent
    /// records does not fetch old records from the bucket. Once true for an append, `is_wanted`
    /// must be true for all later ones.
    pub(super) fn part(
        entries: &Entries<'_>,
        row: Row,
        file: Arc<PackedFile>,
        limit: Limit,
        place: LogPosition,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        let end = row.offsets.end.min(limit.next_offset());
        let first_offset = entries.first_offset;
        if row.offsets.start >= end || row.log_end <= first_offset {
            return Ok(None);
        }

        let Row { first, mut last, mut previous, mut jump, log_end, last_ms, highest_ms, .. } = row;
        let mut begins = row.offsets.start;
        let mut reach = RunEnd { end, log_end, last_ms, highest_ms };

        // `highest_ms` belongs to the last append in `row`, but a fork may inherit only the earlier
        // appends. Those can have higher timestamps, because a stream's highest timestamp is reset
        // when all its records are trimmed. So assume the maximum for such a fork.
        let bound = if end < row.offsets.end { RunEnd { highest_ms: i64::MAX, ..reach } } else { reach };
        if !is_wanted(&bound) {
            return Ok(None);
        }

        let own = RowPart { row, file, limit };
        if end < own.row.offsets.end || first < LogPosition::of(first_offset) {
            let (block, positions) = own.pieces(entries)?;
            let pieces = &block[positions];
            if let Some(piece) = pieces.last().filter(|_| end < own.row.offsets.end) {
                last = piece.place();
                reach = reach_of(piece, end);
            }
            if let Some(piece) = pieces.iter().rfind(|piece| piece.log_offset < first_offset) {
                begins = piece.end().min(piece.number + (first_offset - piece.log_offset));
                previous = LogPosition::NONE;
                jump = LogPosition::NONE;
            }
        }

        let offsets = own.row.offsets.start..end;
        let records = Records::Row(Arc::new(own));
        Ok((place <= last && begins < end).then_some(Part {
            records,
            offsets,
            begins,
            first,
            last,
            previous,
            jump,
            reach,
        }))
    }

    /// Decompresses the archive block that stores these appends. Returns all appends in the block,
    /// and the range of those that `self.row` refers to. For a fork, the range ends with the last
    /// inherited append.
    fn pieces(&self, entries: &Entries<'_>) -> Result<(Arc<Vec<ArchivedBatch>>, Range<usize>), RecordReadError> {
        if self.row.records == 0 {
            return Ok((Arc::default(), 0..0));
        }

        let damaged = || entries.reader.damaged(self.file.id, self.row.first.offset_or_zero());
        let block = self.file.block(entries.reader.cache(), &self.row.block).ok_or_else(damaged)?;
        let Range { start, end } = self.row.within(&block);
        let pieces = block.get(start..end).filter(|pieces| !pieces.is_empty()).ok_or_else(damaged)?;
        let inherited = pieces.partition_point(|piece| piece.number < self.limit.next_offset());
        Ok((block, start..start + inherited))
    }

    /// Reads the append at the log position `place`, and returns its stream offset and records. The
    /// stream must not be compacted.
    pub(super) fn group_at(
        &self,
        entries: &Entries<'_>,
        place: LogPosition,
    ) -> Result<Option<(StreamOffset, Group)>, RecordReadError> {
        let (block, positions) = self.pieces(entries)?;
        let pieces = &block[positions];
        let Ok(at) = pieces.binary_search_by_key(&place, ArchivedBatch::place) else { return Ok(None) };
        let Some((offset, bytes)) = pieces[at].groups().into_iter().next() else { return Ok(None) };
        let group = Group::parse(Body::from(bytes))
            .map_err(|_| entries.reader.damaged(self.file.id, place.offset_or_zero()))?;
        Ok(Some((offset, group)))
    }

    /// Whether compaction has removed any record.
    pub(super) fn has_gaps(&self) -> bool {
        self.row.has_gaps()
    }

    /// The size of the metadata and payloads of the index row's records, without those removed by
    /// compaction.
    pub(super) fn record_bytes(&self) -> u64 {
        self.row.record_bytes
    }

    /// Implements [`Part::find`] for an index row of the archive. The offset found may be that of a
    /// record removed by compaction.
    pub(super) fn find(
        &self,
        entries: &Entries<'_>,
        part: &Part,
        from: Start,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<SearchResult, RecordReadError> {
        let (block, positions) = self.pieces(entries)?;
        let pieces = &block[positions];
        let least = from.offset.max(part.begins);
        let is_found = |piece: &ArchivedBatch| piece.end() > least && is_wanted(&reach_of(piece, part.offsets.end));
        let at = pieces.iter().position(is_found).unwrap_or(pieces.len());
        let gap_begins = pieces[..at].last().map_or(part.offsets.start, ArchivedBatch::end).max(least);

        let previous_end = |next: StreamOffset| {
            pieces[..at]
                .last()
                .filter(|previous| previous.end() == next)
                .map(|previous| reach_of(previous, next).log_end)
        };
        let Some(piece) = pieces.get(at) else {
            return Ok(SearchResult {
                next: gap_begins,
                place: part.last,
                log_offset: part.reach.log_end.saturating_sub(1),
                part_first: part.first,
                reach: part.reach,
                before: Before::Record(part.reach.log_end.saturating_sub(1)),
                previous_end: previous_end(gap_begins),
            });
        };

        let within = (from.log_offset > piece.log_offset).then(|| piece.number + (from.log_offset - piece.log_offset));
        let next = within.unwrap_or(StreamOffset::ZERO).max(gap_begins);
        let before = if next > piece.number {
            Before::Record(piece.log_offset + (next - piece.number - 1))
        } else {
            let previous = piece.head().map_or(LogPosition::NONE, |head| LogPosition(head.previous));
            Before::end_of(previous, piece.previous_count().unwrap_or(0))
        };

        let log_offset = piece.log_offset + next.since(piece.number);
        let reach = reach_of(piece, part.offsets.end);
        Ok(SearchResult {
            next,
            place: piece.place(),
            log_offset,
            part_first: part.first,
            reach,
            before,
            previous_end: previous_end(next),
        })
    }

    /// Decompresses these archived appends, for reading from the stream offset `next` on.
    pub(super) fn open(
        &self,
        entries: &Entries<'_>,
        part: &Part,
        next: StreamOffset,
    ) -> Result<OpenRow, RecordReadError> {
        self.file.read_ahead(entries.reader.cache(), &self.row);
        let (block, Range { start, end }) = self.pieces(entries)?;
        let unread = start + block[start..end].partition_point(|piece| piece.end() <= next)..end;
        Ok(OpenRow { block, unread, end: part.offsets.end, last: part.last, limit: self.limit, file: self.file.id })
    }

    /// Returns the records of the append at `place`, from the stream offset `min_offset` on. Also
    /// returns the log position of the previous append, or `LogPosition::NONE` if all earlier
    /// records are before `min_offset` or trimmed.
    pub(super) fn append_at(
        &self,
        entries: &Entries<'_>,
        part: &Part,
        place: LogPosition,
        min_offset: StreamOffset,
    ) -> Result<(Vec<Run>, LogPosition), RecordReadError> {
        let (block, positions) = self.pieces(entries)?;
        let pieces = &block[positions];
        let min_offset = if part.begins > part.offsets.start { min_offset.max(part.begins) } else { min_offset };

        let (earlier, rest) = pieces.split_at(pieces.partition_point(|piece| piece.place() < place));
        let runs = rest.first().filter(|piece| piece.place() == place).into_iter().flat_map(|piece| {
            let runs = piece.runs().map(|run| run.start.max(min_offset)..run.end.min(part.offsets.end));
            runs.map(|offsets| Run { log_end: reach_of(piece, offsets.end).log_end, offsets })
        });
        let (end, before) =
            earlier.last().map_or((part.offsets.start, part.previous), |piece| (piece.end(), piece.place()));
        Ok((runs.collect(), if end > min_offset { before } else { LogPosition::NONE }))
    }
}

/// A run of consecutive records.
pub(super) struct Run {
    /// The stream offsets of the records.
    pub(super) offsets: Range<StreamOffset>,
    /// The log offset after the last record.
    pub(super) log_end: LogOffset,
}

/// The end offsets and the timestamps (the [`RunEnd`]) of an archived append. Ignores records at or
/// after the stream offset `end`.
fn reach_of(piece: &ArchivedBatch, end: StreamOffset) -> RunEnd {
    let end = end.min(piece.end());
    let log_end = piece.log_offset + end.since(piece.number);
    RunEnd { end, log_end, last_ms: piece.timestamp_ms, highest_ms: piece.highest_ms() }
}

impl OpenRow {
    /// The log position of the next unread append; `None` if compaction removed all further appends
    /// of the index row.
    pub(super) fn next_place(&self) -> Option<LogPosition> {
        self.block[self.unread.clone()].first().map(ArchivedBatch::place)
    }

    /// Reads the next archived appends into `out`, all from the same log entry. Also skips the
    /// offsets after them that compaction has removed. Stops at `stream_end`. Returns the new
    /// stream offset, and the log position of the last append that was read or skipped.
    pub(super) fn take(
        &mut self,
        entries: &Entries<'_>,
        next: StreamOffset,
        stream_end: StreamOffset,
        out: &mut Vec<Append>,
    ) -> Result<(StreamOffset, LogPosition), RecordReadError> {
        let unread = &self.block[self.unread.clone()];
        let index = unread.first().map(|piece| piece.index);

        let mut passed = LogPosition::NONE;
        for piece in unread.iter().take_while(|piece| Some(piece.index) == index && piece.number < stream_end) {
            for (offset, bytes) in piece.groups() {
                let group =
                    Group::parse(Body::from(bytes)).map_err(|_| entries.reader.damaged(self.file, piece.log_offset))?;
                let append = Append {
                    log_offset: piece.log_offset + (offset - piece.number),
                    offset,
                    timestamp_ms: piece.timestamp_ms,
                    term: piece.term,
                    index: piece.index,
                    group: up_to(group, offset, self.limit),
                };
                if append.end() > next {
                    out.push(append);
                }
            }
            self.unread.start += 1;
            passed = piece.place();
        }

        let reached = self.block[self.unread.clone()].first().map_or(self.end, |piece| piece.number).min(stream_end);
        Ok((reached.max(next), if reached == self.end { self.last } else { passed }))
    }
}
