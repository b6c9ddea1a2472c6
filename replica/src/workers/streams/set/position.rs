//! Finds a reader's next record in each stream of a set, given the reader's log offset. Also
//! decides whether records of the stream were trimmed before the reader got them.
//!
//! A reader has lost records of a stream exactly if the stream's last trimmed record was at or
//! after the reader's log offset. That record may already be deleted, so its log offset is derived
//! from the data that remains:
//!
//! | stream | source |
//! |---|---|
//! | keeps no record | the stream table, which has the position and size of the newest append |
//! | keeps records | the first kept append, which has the previous append's position and size |
//! | is compacted | the stream table, which has the log offset after the last trimmed record |
//!
//! In a compacted stream, a missing previous append proves no trim: compaction may have removed it.
//!
//! An append's size is unknown if the next append's header lacks it, as in old logs. It is also
//! unknown if the append has more than 65,535 records, or ends what a fork inherits. A trim of the
//! stream then stores the end in the table as well. Without that, the append counts as unread
//! unless the log shows that it ends before the reader's offset.

use std::sync::Arc;

use super::{Joined, Loss, Misses};
use crate::features::streams::table::Stream;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::RecordReadError;
use crate::workers::streams::directory::Entries;
use crate::workers::streams::part::{Before, SearchResult, Start};
use crate::workers::streams::reader::StreamCursor;

/// A reader's position in a set of streams: a log offset, with cached lookups around that offset.
pub(super) struct Position {
    log_offset: LogOffset,
    horizon: LogOffset,
    /// The entry with the reader's next record begins at or after this log offset.
    entry_begins: LogOffset,
    /// The append that contains the record at `log_offset`. Looked up lazily, because in an archive
    /// file the lookup may decompress one block per stream.
    within: Option<Within>,
}

/// Which append to a stream, if any, contains the record at the reader's log offset ([`Position`]).
#[derive(Clone, Copy)]
enum Within {
    /// The record is in the append at this log position.
    Append(LogPosition),
    /// The reader's log offset is not in the middle of any append to a stream.
    Nothing,
    /// The reader's log offset may be in the middle of any earlier append. The log cannot tell,
    /// because the records on both sides of that offset are deleted.
    Unknown,
}

impl Position {
    pub(super) fn new(
        entries: &mut Entries<'_>,
        log_offset: LogOffset,
        horizon: LogOffset,
    ) -> Result<Position, RecordReadError> {
        let next = log_offset.max(entries.first_offset);
        let entry_begins = if log_offset >= horizon {
            log_offset
        } else if entries.is_archived(next) {
            entries.reader.file_begins(next)
        } else {
            match entries.directory(next)?.filter(|directory| !directory.is_archived()) {
                Some(directory) => LogOffset(directory.header.base_offset),
                None => entries.reader.file_begins(next),
            }
        };
        Ok(Position { log_offset, horizon, entry_begins, within: None })
    }

    /// Opens a cursor at the reader's next record in one stream. Also returns a `Loss` if records
    /// of that stream were trimmed before the reader got them.
    pub(super) fn open(
        &mut self,
        entries: &mut Entries<'_>,
        Joined { stream, min_offset, misses }: &Joined,
    ) -> Result<(StreamCursor, Option<Loss>), RecordReadError> {
        let from = Start { offset: stream.first_offset().max(*min_offset), log_offset: self.log_offset };
        let (cursor, found) = StreamCursor::open_at(entries, stream, from, self.entry_begins)?;
        let to = cursor.next_offset();

        let is_lost = match misses {
            _ if to <= *min_offset => false,
            Misses::Nothing => false,
            Misses::FromMinOffset => true,
            Misses::FromPosition if found.is_some_and(|found| found.earlier_records_end() <= self.log_offset) => false,
            Misses::FromPosition => {
                // The log offset at which the trimmed records end. A trim of the stream removes
                // only records before the stream's first offset. So if the cursor is beyond that
                // offset, only a trim of the whole log can have removed the record just before the
                // cursor.
                let trimmed_end =
                    if to > stream.first_offset() { Some(entries.first_offset) } else { stream.trimmed_end() };
                trimmed_end.is_none_or(|end| end > self.log_offset) && self.may_precede(entries, stream, found)?
            }
        };
        Ok((cursor, is_lost.then(|| Loss::of(stream, to))))
    }

    /// Whether the reader may not have passed the stream's previous record yet, judging by their
    /// log offsets. The previous record is the one just before the search result `found`. If
    /// `found` is `None`, it is the stream's last record.
    fn may_precede(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        found: Option<SearchResult>,
    ) -> Result<bool, RecordReadError> {
        let place = match found.map_or(Before::end_of(stream.newest(), stream.newest_count), |found| found.before) {
            Before::Record(log_offset) => return Ok(log_offset >= self.log_offset),
            Before::Append(LogPosition::NONE) => return Ok(false),
            Before::Append(place) if place >= LogPosition::of(self.log_offset) => return Ok(true),
            Before::Append(place) => place,
        };

        // The number of records in the append at `place` is unknown. It cannot exceed the stream's
        // total number of records up to the end of that append.
        let count_max = found.map_or(stream.next_offset(), |found| found.next).since(StreamOffset::ZERO);
        if place.offset_or_zero().saturating_add(count_max) <= self.log_offset {
            return Ok(false);
        }

        let within = match self.within {
            Some(within) => within,
            None => *self.within.insert(Within::find(entries, self.log_offset, self.horizon)?),
        };
        Ok(match within {
            Within::Append(containing) => containing == place,
            Within::Nothing => false,
            Within::Unknown => true,
        })
    }
}

impl Within {
    fn find(entries: &mut Entries<'_>, log_offset: LogOffset, horizon: LogOffset) -> Result<Within, RecordReadError> {
        if log_offset >= horizon {
            return Ok(Within::Nothing);
        }

        let mut directory = |offset: LogOffset| {
            let is_deleted = offset < entries.first_offset && entries.is_archived(offset);
            if is_deleted { Ok(None) } else { entries.directory(offset) }
        };
        if let Some(directory) = directory(log_offset)? {
            let append = directory.appends.iter().find(|append| append.log_offsets().contains(&log_offset));
            return Ok(append.map_or(Within::Nothing, |append| Within::Append(append.place)));
        }

        // The record at `log_offset` is deleted. Trimmed appends are deleted whole. So if the
        // previous record still exists, the two were in different appends, and `log_offset` is not
        // in the middle of an append.
        Ok(if directory(log_offset.saturating_sub(1))?.is_some() { Within::Nothing } else { Within::Unknown })
    }
}

/// Whether the record at `log_offset` may have belonged to one of `streams`. Use this if a read of
/// the streams did not return the record: a trim or compaction may have removed it.
///
/// `horizon` is the log offset up to which `streams` reflect all appends. `log_offset` must be
/// before it.
///
/// # Errors
/// The log cannot be read.
pub fn may_have_had_record(
    entries: &mut Entries<'_>,
    streams: &[Arc<Stream>],
    log_offset: LogOffset,
    horizon: LogOffset,
) -> Result<bool, RecordReadError> {
    let mut position = Position::new(entries, log_offset, horizon)?;
    for stream in streams {
        let after = Start { offset: stream.first_offset(), log_offset: log_offset.next() };
        let (_, found) = StreamCursor::open_at(entries, stream, after, position.entry_begins)?;

        let begins_later = found
            .is_some_and(|found| found.next == StreamOffset::ZERO && found.part_first > LogPosition::of(log_offset));
        if !begins_later && position.may_precede(entries, stream, found)? {
            return Ok(true);
        }
    }
    Ok(false)
}
