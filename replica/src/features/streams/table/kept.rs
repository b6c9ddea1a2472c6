//! The part of the log that streams still need, which limits the log's trims.

use std::sync::Arc;

use graven_protocol::stream_retention::StreamRetention;

use super::{Stream, Streams};
use crate::offsets::{LogOffset, LogPosition};

impl Streams {
    /// The oldest log offset that a stream's own retention still needs. The log must not be trimmed
    /// beyond this offset.
    #[must_use]
    pub fn first_kept(&self) -> Option<LogOffset> {
        self.summary.pins.first().map(|(place, _)| place.offset_or_zero())
    }

    /// Lists the streams that block the log's retention below the offset `limit`. Each comes with
    /// the oldest offset that it needs (as in [`Streams::first_kept`]), lowest first. Only two
    /// kinds of stream can block: those that an admin created, and the internal streams that hold
    /// scheduled records. The latter block only until their records are copied to the end of the
    /// log.
    pub(crate) fn kept_for_admin(&self, limit: LogOffset) -> impl Iterator<Item = (LogOffset, &Arc<Stream>)> {
        let pins = self.summary.admin_pins.iter().take_while(move |(place, _)| *place < LogPosition::of(limit));
        let kept = pins.filter_map(move |(place, id)| Some((place.offset_or_zero(), self.latest(*id)?)));
        kept.filter(move |(offset, _)| *offset < limit)
    }

    /// Lists the streams whose own retention may keep records below the offset `limit`. Each comes
    /// with a lower bound of its oldest record's log offset, lowest first.
    pub(crate) fn keeping_before(&self, limit: LogOffset) -> impl Iterator<Item = (LogOffset, &Arc<Stream>)> {
        let pins = self.summary.pins.iter().map(|(place, id)| (place.offset_or_zero(), *id));
        let rows = pins.take_while(move |(offset, _)| *offset < limit);
        let rows = rows.filter_map(|(offset, id)| Some((offset, self.latest(id)?)));
        rows.filter(|(_, row)| row.retention() != StreamRetention::default() && !row.is_hidden())
    }

    /// The oldest log offset that must stay when the log is trimmed only to remove records that no
    /// stream needs. Unlike [`Streams::first_kept`], this also protects the offsets of records that
    /// compaction has removed. Otherwise a consumer at such an offset would get an out-of-range
    /// error. Takes time linear in the number of streams.
    #[must_use]
    pub fn first_in_use(&self) -> Option<LogOffset> {
        let with_gaps = self.latest.by_id.values().filter(|row| row.may_have_gaps());

        // If compaction has removed records of a stream, keep the whole log. A reader of the topic
        // may resume at the log offset of a removed record, and those offsets are not known here.
        let first_place =
            |row: &Arc<Stream>| if row.removals().is_some() { LogPosition::NONE } else { row.mark().place };
        let marks = with_gaps.filter(|row| row.mark().offset < row.next_offset()).map(first_place);
        marks.map(LogPosition::offset_or_zero).chain(self.first_kept()).min()
    }

    /// Whether any stream may have untrimmed records in a log that begins at `log_first`.
    pub(crate) fn may_have_records(&self, log_first: LogOffset) -> bool {
        /// Bounds the protocol thread's work. A larger table is assumed to have records.
        const SCANNED_MAX: usize = 256;
        self.latest_len() > SCANNED_MAX || self.latest.by_id.values().any(|row| row.may_have_records(log_first))
    }
}
