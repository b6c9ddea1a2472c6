//! A log entry in memory: building, parsing, verifying and reading it.

use bytes::Bytes;

use crate::body::Place;
use crate::group::{RecordCursor, decode_group_header};
use crate::{
    Body, Chain, FEATURE_LARGE_META, FrameError, Group, GroupHeader, HEADER_BYTES, Header, HeaderSpec, Kind,
    MAX_META_BYTES, RecordRef, decode_header,
};

/// One log entry: its encoded header and its body. The body stays in the buffers in which it
/// arrived, and clones share those buffers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    header: Header,
    head: Bytes,
    body: Body,
}

impl Frame {
    /// Builds a log entry. `prev` is the running hash of the log up to the previous entry.
    ///
    /// `body_crc` is not checked against `body`. A leader computes that CRC by combining the
    /// already verified CRCs of the clients' appends, so that no byte is read twice.
    ///
    /// # Panics
    /// If the frame would be invalid: the frame would otherwise be written and replicated, and then
    /// be refused by every reader.
    #[must_use]
    pub fn seal(spec: HeaderSpec, prev: Chain, body: Body, body_crc: u32) -> Frame {
        let is_large = spec.kind == Kind::Records && has_large_meta(&body).unwrap_or(false);
        Frame::seal_requiring(if is_large { FEATURE_LARGE_META } else { 0 }, spec, prev, body, body_crc)
    }

    /// Like [`Frame::seal`], for a caller that knows which feature bits the body requires. That
    /// saves a pass over the records.
    ///
    /// # Panics
    /// As [`Frame::seal`].
    #[must_use]
    pub fn seal_requiring(required_features: u32, spec: HeaderSpec, prev: Chain, body: Body, body_crc: u32) -> Frame {
        let mut header = Header {
            kind: spec.kind,
            required_features,
            optional_features: 0,
            body_len: u32::try_from(body.len()).unwrap_or(u32::MAX),
            count: spec.count,
            term: spec.term,
            index: spec.index,
            base_offset: spec.base_offset,
            timestamp_ms: spec.timestamp_ms,
            body_crc,
            chain: Chain::START,
        };
        header.chain = header.chain_after(prev);

        let head = header.encode();
        if let Err(error) = decode_header(&head) {
            panic!("entry {} would have an invalid frame: {error}", spec.index);
        }
        Frame { header, head: Bytes::copy_from_slice(&head), body }
    }

    pub(crate) fn with_header(header: Header, body: Body) -> Frame {
        Frame { header, head: Bytes::copy_from_slice(&header.encode()), body }
    }

    /// The decoded header, whose CRC and bounds are already verified.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The encoded header, [`HEADER_BYTES`] long.
    #[must_use]
    pub fn head(&self) -> &Bytes {
        &self.head
    }

    /// The bytes after the header. Parsing does not check their CRC; [`Frame::verify`] does.
    #[must_use]
    pub fn body(&self) -> &Body {
        &self.body
    }

    /// The entry's size on disk and on the network: header plus body.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.body.len()
    }

    /// The log offset that the first record after this entry gets.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.header.next_offset()
    }

    /// Verifies the body's CRC. If `prev`, the previous entry's running hash, is given, also
    /// verifies that this entry's hash follows from it.
    ///
    /// # Errors
    /// [`FrameError::BodyCrc`] or [`FrameError::Chain`].
    pub fn verify(&self, prev: Option<Chain>) -> Result<(), FrameError> {
        if self.body.crc() != self.header.body_crc {
            return Err(FrameError::BodyCrc { index: self.header.index });
        }
        match prev {
            Some(prev) if self.header.chain_after(prev) != self.header.chain => {
                Err(FrameError::Chain { index: self.header.index })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the lengths in the body are consistent, and that the body holds as many records
    /// as the header says. An entry that has neither records nor a command section always passes.
    ///
    /// [`Frame::verify`] proves that the frame is unchanged since the leader built it. This method
    /// checks that the leader built the frame correctly.
    ///
    /// # Errors
    /// The first defect.
    pub fn check_groups(&self) -> Result<(), FrameError> {
        if self.header.has_commands() {
            self.commands()?;
        }
        if self.header.kind != Kind::Records {
            return Ok(());
        }

        let mut count = 0;
        let mut at = 0;
        let mut place = Place::default();
        let groups_len = self.groups_len();
        while at < groups_len {
            let group = decode_group_header(&self.body, &mut place, at)?;
            let end = RecordCursor::new(place, at, &group).finish(&self.body)?;
            if end.has_large_meta && self.header.required_features & FEATURE_LARGE_META == 0 {
                return Err(FrameError::Malformed { what: "large metadata without its feature bit", at });
            }
            place = end.place();
            at += group.len as usize;
            count += u64::from(group.count);
        }

        if at > groups_len {
            Err(FrameError::Malformed { what: "a group reaches into the command section", at: groups_len })
        } else if count == u64::from(self.header.count) {
            Ok(())
        } else {
            Err(FrameError::Malformed { what: "groups hold another number of records than the header says", at: 0 })
        }
    }

    /// Parses the frame at the start of `bytes` without copying. Returns the frame and its length.
    ///
    /// The header is verified, the body's CRC is not: see [`Frame::verify`].
    ///
    /// # Errors
    /// As [`decode_header`], and [`FrameError::Truncated`] if the body is incomplete.
    pub fn parse(bytes: Bytes) -> Result<(Frame, usize), FrameError> {
        let header = decode_header(&bytes)?;
        let len = header.frame_len();
        if bytes.len() < len {
            return Err(FrameError::Truncated { need: len, have: bytes.len() });
        }
        let frame =
            Frame { header, head: bytes.slice(..HEADER_BYTES), body: Body::from(bytes.slice(HEADER_BYTES..len)) };
        Ok((frame, len))
    }

    /// Builds a frame from an encoded header and its body.
    ///
    /// # Errors
    /// As [`decode_header`], and if the body's length differs from the length in the header.
    pub fn from_parts(head: &[u8; HEADER_BYTES], body: Body) -> Result<Frame, FrameError> {
        let header = decode_header(head)?;
        if body.len() < header.body_len as usize {
            return Err(FrameError::Truncated { need: header.frame_len(), have: HEADER_BYTES + body.len() });
        }
        if body.len() > header.body_len as usize {
            return Err(FrameError::Malformed { what: "bytes after the body", at: header.frame_len() });
        }
        Ok(Frame { header, head: Bytes::copy_from_slice(head), body })
    }

    /// Iterates over the append calls that are batched in this entry, one [`Group`] each. Empty for
    /// a control entry. Ends after the first error.
    #[must_use]
    pub fn groups(&self) -> Groups<'_> {
        Groups { frame: self, at: self.first_group_at(), place: Place::default() }
    }

    /// Iterates over the header and the first record of each append call. Cheaper than
    /// [`Frame::groups`], because this iterator skips the other records without checking their
    /// lengths. Empty for a control entry. Ends after the first error.
    pub fn group_starts(&self) -> impl Iterator<Item = Result<(GroupHeader, RecordRef<'_>), FrameError>> {
        let mut at = self.first_group_at();
        let mut place = Place::default();
        let end = self.groups_len();
        std::iter::from_fn(move || {
            let start = (at < end).then(|| self.group_start(&mut place, at))?;
            at = start.as_ref().map_or(self.body.len(), |(header, _)| at + header.len as usize);
            Some(start)
        })
    }

    fn group_start(&self, place: &mut Place, at: usize) -> Result<(GroupHeader, RecordRef<'_>), FrameError> {
        let header = decode_group_header(&self.body, place, at)?;
        let first = RecordCursor::new(*place, at, &header).next_in(&self.body)?;
        Ok((header, first.ok_or(FrameError::Malformed { what: "group without a record", at })?))
    }

    /// Iterates over this entry's records with their log offsets. Empty for a control entry. Ends
    /// after the first error.
    #[must_use]
    pub fn records(&self) -> Records<'_> {
        Records {
            frame: self,
            at: self.first_group_at(),
            place: Place::default(),
            cursor: None,
            offset: self.header.base_offset,
            fence: None,
            in_group: 0,
        }
    }

    /// The offset in the body at which iteration over records starts. For a control entry, which
    /// has no records, this is the end of the body.
    fn first_group_at(&self) -> usize {
        if self.header.kind == Kind::Records { 0 } else { self.body.len() }
    }
}

/// Whether any record in `body` has more metadata than [`MAX_META_BYTES`].
fn has_large_meta(body: &Body) -> Result<bool, FrameError> {
    let mut at = 0;
    let mut place = Place::default();
    while body.len() - at > MAX_META_BYTES {
        let group = decode_group_header(body, &mut place, at)?;
        if group.len as usize > MAX_META_BYTES && RecordCursor::new(place, at, &group).finish(body)?.has_large_meta {
            return Ok(true);
        }
        at += group.len as usize;
    }
    Ok(false)
}

/// Iterator over the append calls that are batched in one log entry; see [`Frame::groups`].
#[derive(Debug)]
pub struct Groups<'a> {
    frame: &'a Frame,
    at: usize,
    place: Place,
}

impl Iterator for Groups<'_> {
    type Item = Result<Group, FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        let body = &self.frame.body;
        if self.at >= self.frame.groups_len() {
            return None;
        }
        let group = decode_group_header(body, &mut self.place, self.at)
            .and_then(|header| Group::parse(body.share_at(self.place, self.at..self.at + header.len as usize)));
        self.at = match &group {
            Ok(group) => self.at + group.body().len(),
            Err(_) => body.len(),
        };
        Some(group)
    }
}

/// Iterator over the records of one log entry, each with its log offset; see [`Frame::records`].
#[derive(Debug)]
pub struct Records<'a> {
    frame: &'a Frame,
    /// The offset in the body at which the records of the next append call begin.
    at: usize,
    /// The cached position in the body's list of buffers, from which the next read starts
    /// searching.
    place: Place,
    /// The position within the records of the current append call; `None` between two append calls.
    cursor: Option<RecordCursor>,
    offset: u64,
    /// The `fence` field in the header of the append call whose records are being read.
    fence: Option<u64>,
    in_group: u32,
}

impl<'a> Records<'a> {
    /// Describes the append call that wrote the most recently returned record. Returns the call's
    /// `fence` field, and whether the record is the call's first.
    ///
    /// The `fence` field has two uses: it holds a fencing token, or the id of the append's stream.
    /// `graven_protocol::group_header::Fence` tells which.
    #[inline]
    #[must_use]
    pub fn fence(&self) -> (Option<u64>, bool) {
        (self.fence, self.in_group == 1)
    }

    // Inlined, because returning the result by copy would take longer than computing it.
    #[inline(always)]
    fn step(&mut self) -> Result<Option<(u64, RecordRef<'a>)>, FrameError> {
        let Frame { header, body, .. } = self.frame;
        loop {
            if let Some(cursor) = &mut self.cursor {
                if let Some(record) = cursor.next_in(body)? {
                    if self.offset >= header.next_offset() {
                        return Err(FrameError::Malformed { what: "more records than the header says", at: self.at });
                    }
                    self.offset += 1;
                    self.in_group += 1;
                    return Ok(Some((self.offset - 1, record)));
                }
                self.place = cursor.place();
                self.cursor = None;
            }

            if !self.begin_group()? {
                return Ok(None);
            }
        }
    }

    /// Moves to the first record of the next append call. Returns whether there is one.
    fn begin_group(&mut self) -> Result<bool, FrameError> {
        let Frame { header, body, .. } = self.frame;
        if self.at >= self.frame.groups_len() {
            return if self.offset == header.next_offset() || header.kind != Kind::Records {
                Ok(false)
            } else {
                Err(FrameError::Malformed { what: "fewer records than the header says", at: self.at })
            };
        }

        let group = decode_group_header(body, &mut self.place, self.at)?;
        self.cursor = Some(RecordCursor::new(self.place, self.at, &group));
        self.fence = group.fence;
        self.in_group = 0;
        self.at += group.len as usize;
        Ok(true)
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<(u64, RecordRef<'a>), FrameError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            // End the iteration, because the offsets of later records are unknown.
            self.at = self.frame.body.len();
            self.cursor = None;
            self.offset = self.frame.header.next_offset();
        }
        step.transpose()
    }
}
