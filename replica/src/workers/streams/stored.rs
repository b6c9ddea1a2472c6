//! Random access to whole appends, for readers that remember log positions and return to them.

use graven_frame::Group;

use super::directory::Entries;
use super::part::Records;
use super::reader::{Peeked, StreamCursor};
use crate::features::streams::table::{Limit, Stream};
use crate::workers::archive::reader::RecordReadError;

/// A verified append, with its stream header.
pub(crate) struct Stored {
    /// The log offset of the first record, plus one.
    pub(crate) place: u64,
    /// The stream offset of the first record.
    pub(crate) offset: u64,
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
            Peeked::Trimmed(to) if stream.mark().place <= entries.first_offset => drop(self.skip_to(to)),
            Peeked::Trimmed(_) | Peeked::End => return Err(RecordReadError::Missing { offset: self.reads_from() }),
        }

        let unread = appends.into_iter().filter(|append| append.offset >= from);
        Ok(unread
            .map(|append| Stored { place: append.log_offset + 1, offset: append.offset, group: append.group })
            .collect())
    }
}

impl Entries<'_> {
    /// The append of the stream `id` at the log position `place`; `None` if a trim of the log has
    /// removed it.
    pub(crate) fn stored_at(&mut self, id: u64, place: u64) -> Result<Option<Stored>, RecordReadError> {
        if place <= self.first_offset {
            return Ok(None);
        }

        let missing = || RecordReadError::Missing { offset: place - 1 };
        let limits = [Limit { id, end: (u64::MAX, 0) }];
        // Retry once: if the segment is deleted during the first lookup, the append is in the
        // archive.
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
