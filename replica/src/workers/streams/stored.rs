//! Random access to whole appends, for readers that remember log positions and return to them.

use graven_frame::Group;

use super::directory::Entries;
use super::part::Records;
use super::reader::{Peeked, StreamCursor};
use crate::features::streams::table::{Limit, Stream};
use crate::offsets::{LogPosition, StreamOffset};
use crate::workers::archive::reader::RecordReadError;

/// One append to a stream, read from the log or the archive and verified. It includes its stream
/// header.
pub(crate) struct Stored {
    pub(crate) place: LogPosition,
    /// The stream offset of the first record.
    pub(crate) offset: StreamOffset,
    pub(crate) group: Group,
}

impl StreamCursor {
    /// Reads the cursor's next appends, all from one log entry; the result may be empty. Skips
    /// appends that a trim of the log has removed.
    pub(crate) fn next_stored(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
    ) -> Result<Vec<Stored>, RecordReadError> {
        let from = self.next_offset();
        let mut appends = Vec::new();
        match self.peek(entries, stream)? {
            Peeked::Part(part) => self.take(entries, stream, part.as_ref(), &mut appends)?,
            Peeked::Trimmed(to) if stream.mark().place < LogPosition::of(entries.first_offset) => {
                self.skip_to(to);
            }
            Peeked::Trimmed(_) | Peeked::End => return Err(RecordReadError::Missing { offset: self.reads_from() }),
        }

        let unread = appends.into_iter().filter(|append| append.offset >= from);
        Ok(unread
            .map(|append| Stored {
                place: LogPosition::of(append.log_offset),
                offset: append.offset,
                group: append.group,
            })
            .collect())
    }
}

impl Entries<'_> {
    /// The append of the stream `id` at the log position `place`; `None` if a trim of the log has
    /// removed it.
    pub(crate) fn stored_at(&mut self, id: u64, place: LogPosition) -> Result<Option<Stored>, RecordReadError> {
        if place < LogPosition::of(self.first_offset) {
            return Ok(None);
        }

        let missing = || RecordReadError::Missing { offset: place.offset_or_zero() };
        let limits = [Limit { id, end: (StreamOffset::MAX, 0) }];
        // Retry once: the append's segment may be deleted during the first lookup. The second
        // lookup then finds the append in the archive.
        for _ in 0..2 {
            let found = match self.part(place, &limits, false, &|_| true)?.ok_or_else(missing)?.records {
                Records::Entry(entry) => entry.group_at(self, place)?,
                Records::Row(row) => row.group_at(self, place)?,
            };
            if let Some((offset, group)) = found {
                return Ok(Some(Stored { place, offset, group }));
            }
        }
        Err(missing())
    }
}
