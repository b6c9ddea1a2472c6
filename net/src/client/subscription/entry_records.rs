//! The records of one log entry, as a subscription delivers them.

use std::borrow::Cow;

use bytes::Bytes;
use graven_frame::{Frame, RecordRef};
use graven_protocol::streams::{StreamHeadRef, is_of_stream};

/// Consecutive records from one log entry. Clones share the bytes.
#[derive(Debug, Clone)]
pub struct Records {
    pub(crate) frame: Frame,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl Records {
    /// The records of the log entry `frame`, starting at the offset `from`; `None` if there are
    /// none.
    ///
    /// # Errors
    /// The append groups in the frame are malformed.
    pub fn of_frame(frame: Frame, from: u64) -> Result<Option<Records>, graven_frame::FrameError> {
        frame.check_groups()?;
        let from = from.max(frame.header().base_offset);
        let to = frame.next_offset();
        Ok((from < to).then_some(Records { frame, from, to }))
    }

    /// Iterates over the records in offset order. Each one is decoded when it is reached.
    #[must_use]
    pub fn iter(&self) -> RecordsIter<'_> {
        RecordsIter {
            records: self.frame.records(),
            stream: None,
            stream_offset: None,
            timestamp: self.frame.header().timestamp_ms,
            from: self.from,
            to: self.to,
        }
    }

    /// Like [`Records::iter`], but the records borrow their bytes from `self`. That is faster for
    /// small records, because no reference count is updated.
    pub fn iter_borrowed(&self) -> impl Iterator<Item = BorrowedRecord<'_>> {
        let mut records = self.iter();
        std::iter::from_fn(move || records.next_borrowed())
    }

    /// The number of records, at least one.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "there is always a record")]
    pub fn len(&self) -> usize {
        // The cast is lossless: a frame has at most `u32::MAX` records.
        (self.to - self.from) as usize
    }

    /// The offset of the first of these records. The others follow without gaps.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.from
    }

    /// The offset of the last of these records, inclusive.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.to - 1
    }

    /// The Raft term of the log entry that contains these records.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.frame.header().term
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = Record;
    type IntoIter = RecordsIter<'a>;

    fn into_iter(self) -> RecordsIter<'a> {
        self.iter()
    }
}

/// Iterator that decodes the records of one [`Records`] item, in offset order.
#[derive(Debug)]
pub struct RecordsIter<'a> {
    records: graven_frame::Records<'a>,
    /// Name of the stream that the last returned record belongs to, if any.
    stream: Option<String>,
    stream_offset: Option<u64>,
    timestamp: u64,
    from: u64,
    to: u64,
}

impl<'a> RecordsIter<'a> {
    /// Name of the stream to which the last returned record belongs. `None` for a record outside
    /// any stream, and in a subscription to a single stream.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        self.stream.as_deref()
    }

    /// The offset of the last returned record within its [stream](RecordsIter::stream).
    #[must_use]
    pub fn stream_offset(&self) -> Option<u64> {
        self.stream_offset
    }

    /// Like [`Iterator::next`], but borrows the record's bytes: see [`Records::iter_borrowed`].
    pub fn next_borrowed(&mut self) -> Option<BorrowedRecord<'a>> {
        let timestamp = self.timestamp;
        self.next_with(|offset, record, head_len| {
            let meta = match record.borrowed_meta() {
                Cow::Borrowed(meta) => Cow::Borrowed(&meta[head_len..]),
                Cow::Owned(meta) => Cow::Owned(meta[head_len..].to_vec()),
            };
            BorrowedRecord { offset, timestamp, meta, payload: record.borrowed_payload() }
        })
    }

    /// Advances to the next record. Calls `build` with the record's offset, the record, and the
    /// length of the stream header that precedes the user's metadata.
    #[inline]
    fn next_with<T>(&mut self, build: impl FnOnce(u64, &RecordRef<'a>, usize) -> T) -> Option<T> {
        loop {
            // Decoding cannot fail: the frame's structure was verified before it was delivered.
            let (offset, record) = self.records.next()?.ok()?;
            if offset >= self.to {
                return None;
            }

            let (fence, begins_append) = self.records.fence();
            let head_len = if begins_append {
                self.begin_append(fence, &record)
            } else {
                self.stream_offset = self.stream_offset.map(|offset| offset.wrapping_add(1));
                0
            };

            if offset >= self.from {
                return Some(build(offset, &record, head_len));
            }
        }
    }

    /// Sets the current stream from the stream header in the metadata of an append's `first`
    /// record. Returns the header's length, which is 0 outside any stream.
    fn begin_append(&mut self, fence: Option<u64>, first: &RecordRef<'_>) -> usize {
        let meta = fence.is_some_and(is_of_stream).then(|| first.borrowed_meta());
        let head = meta.as_deref().and_then(StreamHeadRef::decode);

        self.stream = head.map(|head| head.name.to_owned());
        self.stream_offset = head.map(|head| head.number);
        head.map_or(0, |head| head.len)
    }
}

impl Iterator for RecordsIter<'_> {
    type Item = Record;

    #[inline]
    fn next(&mut self) -> Option<Record> {
        let timestamp = self.timestamp;
        self.next_with(|offset, record, head_len| {
            let meta = if head_len == 0 { record.meta() } else { record.meta().slice(head_len..) };
            Record { offset, timestamp, meta, payload: record.payload() }
        })
    }
}

/// A committed record, as a subscription delivers it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Record {
    /// Position in the log. Offsets start at 0 and have no gaps.
    pub offset: u64,
    /// The time at which the leader received the record, in milliseconds since 1970. Timestamps
    /// never decrease along the log.
    pub timestamp: u64,
    /// Metadata that the appending client stored with the record, usually empty.
    pub meta: Bytes,
    /// The appended bytes. Like `meta`, they share the buffer in which they arrived, and keep all
    /// of it in memory. Use `Bytes::copy_from_slice` for a small value that is kept for long.
    pub payload: Bytes,
}

/// A [`Record`] that borrows its bytes from a [`Records`] item. Only bytes that span two receive
/// buffers are copied.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BorrowedRecord<'a> {
    /// See [`Record::offset`].
    pub offset: u64,
    /// See [`Record::timestamp`].
    pub timestamp: u64,
    /// See [`Record::meta`].
    pub meta: Cow<'a, [u8]>,
    /// The appended bytes.
    pub payload: Cow<'a, [u8]>,
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_protocol::streams::{STREAM_BIT, StreamHead};

    use super::*;

    #[test]
    fn borrowed_records_equal_owned_ones_however_the_frame_is_split() {
        let mut meta = StreamHead { name: "orders".to_owned(), ..StreamHead::default() }.encode();
        meta.extend(b"own");
        let mut builder = GroupBuilder::new();
        builder.push(&meta, b"first").unwrap();
        builder.push(b"", b"second").unwrap();
        let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | 1), ..GroupHeaderSpec::default() });
        let bytes = group.body().concat();
        let spec = HeaderSpec { kind: Kind::Records, term: 1, index: 1, base_offset: 0, count: 2, timestamp_ms: 7 };

        let expected = [
            Record { offset: 0, timestamp: 7, meta: "own".into(), payload: "first".into() },
            Record { offset: 1, timestamp: 7, meta: Bytes::new(), payload: "second".into() },
        ];
        for chunk_bytes in 1..=bytes.len() {
            let body = Body::from_chunks(bytes.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect());
            let records = Records::of_frame(Frame::seal(spec, Chain::START, body, group.crc()), 0).unwrap().unwrap();
            let borrowed = records.iter_borrowed().map(|BorrowedRecord { offset, timestamp, meta, payload }| Record {
                offset,
                timestamp,
                meta: meta.into_owned().into(),
                payload: payload.into_owned().into(),
            });

            assert_eq!(borrowed.collect::<Vec<_>>(), expected);
            assert_eq!(records.iter().collect::<Vec<_>>(), expected);
        }
    }
}
