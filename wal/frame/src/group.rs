//! Append groups: the records of one append call. The client encodes the records, and all nodes
//! store the same bytes.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::{BufMut, Bytes, BytesMut};

use crate::body::{Place, combine_crc};
use crate::header::{read_u32, read_u64};
use crate::{
    Body, FrameError, GROUP_HEADER_BYTES, MAX_GROUP_BYTES, MAX_LARGE_META_BYTES, MAX_META_BYTES, MAX_RECORD_BYTES,
    RECORD_HEADER_BYTES,
};

/// When an append call gets new metadata, its records are copied if they have at most this many
/// bytes. Copying so few bytes costs less than sharing them in a separate buffer.
const COPIED_BYTES_MAX: usize = 512;

/// The encoded records of one append call, with all lengths verified. Clones share the bytes.
#[derive(Debug, Clone)]
pub struct Group {
    header: GroupHeader,
    body: Body,
    /// The CRC of `body`, computed lazily: readers of an already verified log entry do not need the
    /// CRC.
    crc: OnceLock<u32>,
    survey: OnceLock<Survey>,
    has_large_meta: bool,
}

/// What a node has found in the records of one append call after the first. This crate only caches
/// it, and does not interpret metadata.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Survey {
    /// The highest timestamp in the records' metadata; `i64::MIN` if none has one.
    pub highest_ms: i64,
    /// Whether a record's metadata has no timestamp.
    pub has_untimed: bool,
    /// Whether each record is a tombstone.
    pub are_tombstones: bool,
}

/// The header that precedes the records of one append call: their size and the call's options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupHeader {
    /// Size in bytes of this header plus the records that follow it.
    pub len: u32,
    /// Number of records in the append call; at least one.
    pub count: u32,
    /// The id of the client session that deduplicates this append, or an idempotency key.
    /// `graven_protocol::group_header::Dedup` decodes it.
    pub session: Option<u64>,
    /// The append's sequence number within its client session, starting at 1. If `session` is an
    /// idempotency key, this is a hash of the records instead. Present if and only if `session` is
    /// present.
    pub sequence: Option<u64>,
    /// The append is refused unless its first record gets this offset.
    pub expected_offset: Option<u64>,
    /// A client's fencing token, a lock's fencing token, or the id of the append's stream; never 0.
    /// `graven_protocol::group_header::Fence` tells which.
    pub fence: Option<u64>,
}

/// The options of an append. A plain append has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupHeaderSpec {
    /// The client session that deduplicates this append. Requires `sequence`.
    pub session: Option<u64>,
    /// The append's sequence number within its client session, from 1. Requires `session`.
    pub sequence: Option<u64>,
    /// The append is refused unless its first record gets this log offset. `u64::MAX` is encoded as
    /// `u64::MAX - 1`; no log reaches either.
    pub expected_offset: Option<u64>,
    /// A fencing token, at least 1. The append is refused if an earlier append used a higher token.
    pub fence: Option<u64>,
}

/// A borrowed view of one encoded record.
///
/// The view stores only the record's position. The accessors create [`Bytes`] on demand, because
/// creating them costs more than skipping over a record.
#[derive(Clone, Copy)]
pub struct RecordRef<'a> {
    body: &'a Body,
    at: RecordAt,
}

impl<'a> RecordRef<'a> {
    /// Like [`RecordRef::meta`], but borrows the bytes, which avoids updating a reference count.
    #[inline]
    #[must_use]
    pub fn borrowed_meta(&self) -> Cow<'a, [u8]> {
        self.body.borrow_at(self.at.place, self.at.meta..self.at.payload)
    }

    /// Like [`RecordRef::payload`], but borrows the bytes, which avoids updating a reference count.
    #[inline]
    #[must_use]
    pub fn borrowed_payload(&self) -> Cow<'a, [u8]> {
        self.body.borrow_at(self.at.place, self.at.payload..self.at.end)
    }

    /// The record's metadata, usually empty.
    #[inline]
    #[must_use]
    pub fn meta(&self) -> Bytes {
        let range = self.at.meta..self.at.payload;
        if range.is_empty() { Bytes::new() } else { self.body.slice_at(self.at.place, range) }
    }

    /// The record's payload. Copied only if it spans several buffers.
    #[inline]
    #[must_use]
    pub fn payload(&self) -> Bytes {
        self.body.slice_at(self.at.place, self.at.payload..self.at.end)
    }

    /// The positions of the metadata and the payload in the body that holds the record.
    #[inline]
    #[must_use]
    pub fn ranges(&self) -> (Range<usize>, Range<usize>) {
        (self.at.meta..self.at.payload, self.at.payload..self.at.end)
    }

    /// Length of the metadata; cheaper than `meta().len()`.
    #[inline]
    #[must_use]
    pub fn meta_len(&self) -> usize {
        self.at.payload - self.at.meta
    }

    /// Length of the payload; cheaper than `payload().len()`.
    #[inline]
    #[must_use]
    pub fn payload_len(&self) -> usize {
        self.at.end - self.at.payload
    }
}

impl fmt::Debug for RecordRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordRef").field("meta", &self.meta()).field("payload", &self.payload()).finish()
    }
}

impl Group {
    /// Parses the encoded records of one append call, which must fill `body` exactly.
    ///
    /// Verifies only the structure. To detect damaged records, compare [`Group::crc`] or use
    /// [`Group::parse_checked`].
    ///
    /// # Errors
    /// If a length exceeds its limit, or the lengths do not match.
    pub fn parse(body: Body) -> Result<Group, FrameError> {
        let mut place = Place::default();
        let header = decode_group_header(&body, &mut place, 0)?;
        if header.len as usize != body.len() {
            return Err(FrameError::Malformed { what: "group length differs from its bytes", at: 0 });
        }
        let has_large_meta = RecordCursor::new(place, 0, &header).finish(&body)?.has_large_meta;
        Ok(Group { header, body, crc: OnceLock::new(), survey: OnceLock::new(), has_large_meta })
    }

    /// Like [`Group::parse`], but also verifies the CRC.
    ///
    /// # Errors
    /// [`FrameError::GroupCrc`], or as [`Group::parse`].
    pub fn parse_checked(body: Body, crc: u32) -> Result<Group, FrameError> {
        if body.crc() != crc {
            return Err(FrameError::GroupCrc);
        }
        let group = Group::parse(body)?;
        Ok(Group { crc: OnceLock::from(crc), ..group })
    }

    /// The number of records and the options of the append call.
    #[must_use]
    pub fn header(&self) -> &GroupHeader {
        &self.header
    }

    /// The encoded header and records, exactly as they are stored in a log entry.
    #[must_use]
    pub fn body(&self) -> &Body {
        &self.body
    }

    /// CRC32 of the encoded header and records. Computed on first use, then cached.
    #[must_use]
    pub fn crc(&self) -> u32 {
        *self.crc.get_or_init(|| self.body.crc())
    }

    /// The cache for the [`Survey`] of these records. A clone gets a copy of it.
    #[doc(hidden)]
    #[must_use]
    pub fn cached_survey(&self) -> &OnceLock<Survey> {
        &self.survey
    }

    /// Whether a record's metadata exceeds [`MAX_META_BYTES`], so that a frame with this group
    /// needs [`crate::FEATURE_LARGE_META`].
    #[must_use]
    pub fn has_large_meta(&self) -> bool {
        self.has_large_meta
    }

    /// Returns a copy of these records, with a new `fence` field in the header and new metadata for
    /// the first record. The payloads are shared, unless they are so small that copying is cheaper.
    ///
    /// The result must not exceed [`MAX_GROUP_BYTES`]: every reader would refuse it.
    #[must_use]
    pub fn with_first_meta(&self, meta: &[u8], fence: Option<u64>) -> Group {
        const FRONT: usize = GROUP_HEADER_BYTES + RECORD_HEADER_BYTES;
        let front = self.body.slice(0..FRONT);
        let payload_at = FRONT + read_u32(&front, FRONT - 4) as usize;
        let header =
            GroupHeader { len: (self.body.len() - payload_at + FRONT + meta.len()) as u32, fence, ..self.header };
        let rest = self.body.share(payload_at..self.body.len());

        let is_copied = rest.len() <= COPIED_BYTES_MAX;
        let mut changed = Vec::with_capacity(FRONT + meta.len() + if is_copied { rest.len() } else { 0 });
        changed.extend_from_slice(&front);
        changed[0..4].copy_from_slice(&header.len.to_le_bytes());
        changed[32..40].copy_from_slice(&fence.unwrap_or(0).to_le_bytes());
        changed[FRONT - 4..].copy_from_slice(&(meta.len() as u32).to_le_bytes());
        changed.extend_from_slice(meta);

        // If the original's CRC is cached, derive the new CRC from it incrementally, so that the
        // payloads need not be read.
        let crc = self.crc.get().map_or_else(OnceLock::new, |crc| {
            let difference = self.body.share(0..payload_at).crc() ^ crc32fast::hash(&changed);
            OnceLock::from(crc ^ combine_crc(difference, 0, rest.len()))
        });

        let body = if is_copied {
            rest.chunks().iter().for_each(|chunk| changed.extend_from_slice(chunk));
            Body::from(Bytes::from(changed))
        } else {
            Body::from_chunks(std::iter::once(Bytes::from(changed)).chain(rest.chunks().iter().cloned()).collect())
        };
        let has_large_meta = meta.len() > MAX_META_BYTES
            || self.has_large_meta && self.records().skip(1).any(|record| record.meta_len() > MAX_META_BYTES);
        Group { header, body, crc, survey: self.survey.clone(), has_large_meta }
    }

    /// The first record.
    ///
    /// # Panics
    /// Never: a group has at least one record.
    #[must_use]
    pub fn first_record(&self) -> RecordRef<'_> {
        self.records().next().expect("a group has at least one record")
    }

    /// Iterates over the records without copying. Cannot fail, because their lengths are already
    /// verified.
    #[must_use]
    pub fn records(&self) -> GroupRecords<'_> {
        GroupRecords { body: &self.body, cursor: RecordCursor::new(Place::default(), 0, &self.header) }
    }
}

/// Iterator over the records of one append call; see [`Group::records`].
#[derive(Debug)]
pub struct GroupRecords<'a> {
    body: &'a Body,
    cursor: RecordCursor,
}

impl<'a> Iterator for GroupRecords<'a> {
    type Item = RecordRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordRef<'a>> {
        // The structure was verified when the `Group` was built, so no error is possible here.
        self.cursor.next_in(self.body).ok().flatten()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.cursor.left as usize, Some(self.cursor.left as usize))
    }
}

impl ExactSizeIterator for GroupRecords<'_> {}

/// Decodes the header of an append call at byte `at` of `body`, and checks that the call's records
/// fit into `body`.
pub(crate) fn decode_group_header(body: &Body, place: &mut Place, at: usize) -> Result<GroupHeader, FrameError> {
    let Some(head) = body.read::<GROUP_HEADER_BYTES>(place, at) else {
        return Err(FrameError::Truncated { need: at + GROUP_HEADER_BYTES, have: body.len() });
    };
    let nonzero_at = |at: usize| Some(read_u64(&head, at)).filter(|number| *number != 0);
    let header = GroupHeader {
        len: read_u32(&head, 0),
        count: read_u32(&head, 4),
        session: nonzero_at(8),
        sequence: nonzero_at(16),
        expected_offset: nonzero_at(24).map(|plus_one| plus_one - 1),
        fence: nonzero_at(32),
    };

    if header.len as usize > MAX_GROUP_BYTES {
        return Err(FrameError::TooLarge {
            what: "append group",
            size: header.len.into(),
            limit: MAX_GROUP_BYTES as u64,
        });
    }
    if header.count == 0 {
        return Err(FrameError::Malformed { what: "group without a record", at: at + 4 });
    }
    let min_len = GROUP_HEADER_BYTES as u64 + u64::from(header.count) * RECORD_HEADER_BYTES as u64;
    if u64::from(header.len) < min_len {
        return Err(FrameError::Malformed { what: "more records than the group can hold", at: at + 4 });
    }
    if header.session.is_some() != header.sequence.is_some() {
        return Err(FrameError::Malformed { what: "session and sequence come together or not at all", at: at + 8 });
    }
    if head[40..].iter().any(|byte| *byte != 0) {
        return Err(FrameError::Malformed { what: "reserved bytes are not zero", at: at + 40 });
    }
    if at + header.len as usize > body.len() {
        return Err(FrameError::Truncated { need: at + header.len as usize, have: body.len() });
    }
    Ok(header)
}

/// A cursor over the encoded records of one append call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordCursor {
    at: usize,
    end: usize,
    left: u32,
    /// The cached position in the body's list of buffers, from which the next read starts
    /// searching.
    place: Place,
    /// Whether any record read so far has more metadata than [`MAX_META_BYTES`].
    pub(crate) has_large_meta: bool,
}

/// The byte offsets of a record's metadata, payload and end within a body.
#[derive(Clone, Copy)]
struct RecordAt {
    place: Place,
    meta: usize,
    payload: usize,
    end: usize,
}

impl RecordCursor {
    /// A cursor at the first record of a group: a header, followed by the records of one append
    /// call. The group begins at byte `start` of the body, and must lie within the body.
    pub(crate) fn new(place: Place, start: usize, header: &GroupHeader) -> RecordCursor {
        let at = start + GROUP_HEADER_BYTES;
        let end = start + header.len as usize;
        RecordCursor { at, end, left: header.count, place, has_large_meta: false }
    }

    /// Checks the lengths of all remaining records. Returns the cursor after the last record.
    pub(crate) fn finish(mut self, body: &Body) -> Result<RecordCursor, FrameError> {
        while self.next_in(body)?.is_some() {}
        Ok(self)
    }

    pub(crate) fn place(&self) -> Place {
        self.place
    }

    /// The next record, or `None` after the last one. Bytes left over after the last record are an
    /// error.
    // Inlined, because returning the result by copy would take longer than computing it.
    #[inline(always)]
    pub(crate) fn next_in<'a>(&mut self, body: &'a Body) -> Result<Option<RecordRef<'a>>, FrameError> {
        if self.left == 0 {
            return if self.at == self.end {
                Ok(None)
            } else {
                Err(FrameError::Malformed { what: "bytes after the last record of a group", at: self.at })
            };
        }

        let fits = self.at + RECORD_HEADER_BYTES <= self.end;
        let Some(head) = body.read::<RECORD_HEADER_BYTES>(&mut self.place, self.at).filter(|_| fits) else {
            return Err(FrameError::Truncated { need: self.at + RECORD_HEADER_BYTES, have: self.end });
        };

        let payload_len = read_u32(&head, 0) as usize;
        let meta_len = read_u32(&head, 4) as usize;
        if payload_len > MAX_RECORD_BYTES {
            return Err(FrameError::TooLarge {
                what: "record",
                size: payload_len as u64,
                limit: MAX_RECORD_BYTES as u64,
            });
        }
        if meta_len > MAX_META_BYTES {
            if meta_len > MAX_LARGE_META_BYTES {
                return Err(FrameError::TooLarge {
                    what: "record meta",
                    size: meta_len as u64,
                    limit: MAX_LARGE_META_BYTES as u64,
                });
            }
            self.has_large_meta = true;
        }

        let meta = self.at + RECORD_HEADER_BYTES;
        let at = RecordAt { place: self.place, meta, payload: meta + meta_len, end: meta + meta_len + payload_len };
        if at.end > self.end {
            return Err(FrameError::Truncated { need: at.end, have: self.end });
        }
        self.at = at.end;
        self.left -= 1;
        Ok(Some(RecordRef { body, at }))
    }
}

/// Encodes the records of one append call. Reusable after each [`GroupBuilder::finish`].
#[derive(Clone, Debug, Default)]
pub struct GroupBuilder {
    buffer: BytesMut,
    count: u32,
    has_large_meta: bool,
}

impl GroupBuilder {
    /// An empty builder. Allocates nothing until the first record is added.
    #[must_use]
    pub fn new() -> GroupBuilder {
        GroupBuilder::default()
    }

    /// Creates an empty builder with capacity for `bytes` bytes of encoded records.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> GroupBuilder {
        GroupBuilder { buffer: BytesMut::with_capacity(bytes), count: 0, has_large_meta: false }
    }

    /// Adds a record. After an error the builder is unchanged.
    ///
    /// # Errors
    /// If the payload or the metadata is too large, or if adding the record would make the batch
    /// too large.
    #[inline]
    pub fn push(&mut self, meta: &[u8], payload: &[u8]) -> Result<(), RecordError> {
        if payload.len() > MAX_RECORD_BYTES {
            return Err(RecordError::PayloadTooLarge { size: payload.len(), limit: MAX_RECORD_BYTES });
        }
        if meta.len() > MAX_LARGE_META_BYTES {
            return Err(RecordError::MetaTooLarge { size: meta.len(), limit: MAX_LARGE_META_BYTES });
        }
        let size = self.len_bytes() + RECORD_HEADER_BYTES + meta.len() + payload.len();
        if size > MAX_GROUP_BYTES {
            return Err(RecordError::GroupFull { size, limit: MAX_GROUP_BYTES });
        }

        self.buffer.reserve(size - self.buffer.len());
        if self.buffer.is_empty() {
            self.buffer.put_bytes(0, GROUP_HEADER_BYTES);
        }
        // The casts are safe: both lengths were checked against limits far below `u32::MAX`.
        let lengths = [payload.len() as u32, meta.len() as u32].map(u32::to_le_bytes);
        self.buffer.extend_from_slice(lengths.as_flattened());
        if !meta.is_empty() {
            self.buffer.extend_from_slice(meta);
        }
        self.buffer.extend_from_slice(payload);
        self.count += 1;
        self.has_large_meta |= meta.len() > MAX_META_BYTES;
        Ok(())
    }

    /// Encoded size of the records added so far, including all headers.
    #[inline]
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.buffer.len().max(GROUP_HEADER_BYTES)
    }

    /// Number of records since the last [`GroupBuilder::finish`].
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The metadata and the payload of each record since the last [`GroupBuilder::finish`].
    pub fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.buffer.get(GROUP_HEADER_BYTES..).unwrap_or_default();
        std::iter::from_fn(move || {
            let head = rest.split_off(..RECORD_HEADER_BYTES)?;
            let meta = rest.split_off(..read_u32(head, 4) as usize)?;
            Some((meta, rest.split_off(..read_u32(head, 0) as usize)?))
        })
    }

    /// Returns the group with all records added. The builder is empty afterwards.
    ///
    /// # Panics
    /// If there is no record, only one of session and sequence is given, or one of the given
    /// numbers is zero. Every reader would refuse such a group.
    pub fn finish(&mut self, spec: GroupHeaderSpec) -> Group {
        assert!(self.count > 0, "a group has at least one record");
        assert_eq!(spec.session.is_some(), spec.sequence.is_some(), "session and sequence come together");
        for number in [spec.session, spec.sequence, spec.fence] {
            assert_ne!(number, Some(0), "session, sequence and fence count from 1");
        }

        let mut buffer = self.buffer.split();
        let header = GroupHeader {
            len: buffer.len() as u32,
            count: std::mem::take(&mut self.count),
            session: spec.session,
            sequence: spec.sequence,
            expected_offset: spec.expected_offset.map(|offset| offset.min(u64::MAX - 1)),
            fence: spec.fence,
        };

        let expected_plus_one = header.expected_offset.map(|offset| offset + 1);
        let numbers = [spec.session, spec.sequence, expected_plus_one, spec.fence];
        buffer[0..4].copy_from_slice(&header.len.to_le_bytes());
        buffer[4..8].copy_from_slice(&header.count.to_le_bytes());
        for (slot, number) in buffer[8..40].chunks_exact_mut(8).zip(numbers) {
            slot.copy_from_slice(&number.unwrap_or(0).to_le_bytes());
        }

        let has_large_meta = std::mem::take(&mut self.has_large_meta);
        Group {
            header,
            body: Body::from(buffer.freeze()),
            crc: OnceLock::new(),
            survey: OnceLock::new(),
            has_large_meta,
        }
    }
}

/// Why [`GroupBuilder::push`] refused a record. The builder keeps the records that were added
/// earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The payload is larger than [`MAX_RECORD_BYTES`].
    #[error("record of {size} bytes is larger than the limit of {limit}")]
    PayloadTooLarge {
        /// Size of the refused payload in bytes, without the record's metadata.
        size: usize,
        /// The limit in bytes: always [`MAX_RECORD_BYTES`].
        limit: usize,
    },
    /// The metadata is larger than [`MAX_LARGE_META_BYTES`].
    #[error("record meta of {size} bytes is larger than the limit of {limit}")]
    MetaTooLarge {
        /// Size of the refused metadata in bytes, without the record's payload.
        size: usize,
        /// The limit in bytes: always [`MAX_LARGE_META_BYTES`].
        limit: usize,
    },
    /// The record would make this batch too large. The record would fit into a new batch.
    #[error("the batch would have {size} bytes with this record, the limit is {limit}; send the current batch first")]
    GroupFull {
        /// The encoded size that the append call would have with this record.
        size: usize,
        /// The limit in bytes: always [`MAX_GROUP_BYTES`].
        limit: usize,
    },
}
