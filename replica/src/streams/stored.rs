//! Reads of whole appends, for a reader that remembers their places and returns to them.

use graven_frame::Group;

use super::directory::{Entries, group_of};
use super::reader::{Peeked, StreamCursor};
use super::table::Stream;
use crate::archive::RecordReadError;

/// A verified append, with its stream header.
pub(crate) struct Stored {
    /// The log offset of the first record, plus one.
    pub(crate) place: u64,
    /// The stream offset of the first record.
    pub(crate) offset: u64,
    pub(crate) group: Group,
}

impl StreamCursor {
    /// The unread appends of the stream's next entry; maybe none. Skips those that a trim of the
    /// log has removed.
    pub(crate) fn next_stored(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
    ) -> Result<Vec<Stored>, RecordReadError> {
        let (from, mut appends) = (self.next_offset(), Vec::new());
        match self.peek(entries, stream)? {
            Peeked::Part(part) => self.take(entries, stream, &part, &mut appends)?,
            Peeked::Trimmed(to) if stream.mark().place <= entries.first_offset => drop(self.skip_to(to)),
            Peeked::Trimmed(_) | Peeked::End => return Err(RecordReadError::Missing { offset: self.reads_from() }),
        }
        let unread = appends.into_iter().filter(|append| append.offset >= from);
        Ok(unread.map(|it| Stored { place: it.log_offset + 1, offset: it.offset, group: it.group }).collect())
    }
}

impl Entries<'_> {
    /// The append of the stream `id` at `place`; `None` if a trim of the log has removed it.
    pub(crate) fn stored_at(&mut self, id: u64, place: u64) -> Result<Option<Stored>, RecordReadError> {
        if place <= self.first_offset {
            return Ok(None);
        }
        let missing = || RecordReadError::Missing { offset: place - 1 };
        let directory = self.directory(place - 1)?.ok_or_else(missing)?;
        let appends = &directory.appends[directory.of_stream(id)];
        let listed = appends[appends.binary_search_by_key(&place, |it| it.place).map_err(|_| missing())?];
        let group = group_of(self.load(&directory)?.ok_or_else(missing)?, &listed)?;
        Ok(Some(Stored { place, offset: listed.number, group }))
    }
}
