//! A cache of *directories*: per-entry indexes of the appends to streams, shared by all readers.
//!
//! An entry may hold appends to hundreds of streams. The first reader verifies it and lists these
//! appends, each with its links, its byte range and its own CRC. Later readers follow links without
//! touching the entry, and verify only the appends that they deliver. These appends must be
//! verified again, because a page may have been read from the disk again.
//!
//! Only committed entries are listed, and those never change. The cache holds no mapped bytes, so
//! it keeps no deleted segment open. Entries of the archive are not cached, because the archive
//! rewrites its files.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, PoisonError, RwLock};

use crc32fast::Hasher;
use graven_frame::{Frame, Group, GroupHeader, Header};
use graven_protocol::streams::{StreamHead, StreamHeadRef};
use graven_raft::Index;
use graven_wal::ReadError;

use super::archived::RowPart;
use super::part::{Part, RunEnd};
use crate::features::streams::table::{Limit, stream_of};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::{InArchive, RecordReadError, RecordReader};

/// Maximum size of the cached directories: about 230,000 appends.
const CACHE_BYTES: usize = 16 << 20;
/// Fixed memory cost of caching one log entry's list of appends, including the cache's bookkeeping.
const DIRECTORY_BYTES: usize = size_of::<Directory>() + 96;

/// An index of one verified log entry, which lists the entry's appends to streams.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) header: Header,
    /// The appends, sorted by stream id and then by log position.
    pub(super) appends: Box<[Listed]>,
    /// The log entry itself, kept only if it was read from the archive.
    archived: Option<Frame>,
}

/// One append in a [`Directory`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Listed {
    pub(super) stream: u64,
    pub(super) place: LogPosition,
    /// The stream offset of the first record.
    pub(super) number: StreamOffset,
    pub(super) previous: LogPosition,
    pub(super) jump: LogPosition,
    /// The stream's highest timestamp up to this append. Falls back to the log entry's timestamp if
    /// the stream header has none.
    pub(super) highest_ms: i64,
    pub(super) count: u32,
    /// The number of records of the append at `previous`; 0 if it is unknown.
    pub(super) previous_count: u32,
    /// The append's byte position in the entry's body.
    at: u32,
    len: u32,
    crc: u32,
}

impl Listed {
    /// The log offset of the first record.
    pub(super) fn log_offset(&self) -> LogOffset {
        self.place.offset_or_zero()
    }

    /// The log offsets of the records.
    pub(super) fn log_offsets(&self) -> Range<LogOffset> {
        self.log_offset()..self.log_offset() + u64::from(self.count)
    }
}

impl Directory {
    /// Verifies `frame` and lists its appends; `None` if it is damaged.
    fn of(frame: &Frame) -> Option<Directory> {
        let header = *frame.header();
        let mut appends = Vec::new();
        let mut body_crc = Hasher::new();
        let mut log_offset = LogOffset(header.base_offset);
        let mut at = 0;

        for group in frame.groups() {
            let group = group.ok()?;
            let GroupHeader { len, count, .. } = *group.header();
            let crc = group.crc();
            body_crc.combine(&Hasher::new_with_initial_len(crc, len.into()));
            if let Some(stream) = stream_of(group.header().fence)
                && let meta = group.first_record().borrowed_meta()
                && let Some(StreamHeadRef { number, previous, jump, .. }) = StreamHeadRef::decode(&meta)
            {
                let highest_ms = StreamHead::highest_timestamp(&meta).unwrap_or(header.timestamp_ms.cast_signed());
                let previous_count = StreamHead::previous_count(&meta).unwrap_or(0);
                appends.push(Listed {
                    stream,
                    place: LogPosition::of(log_offset),
                    number: StreamOffset(number),
                    previous: LogPosition(previous),
                    jump: LogPosition(jump),
                    highest_ms,
                    count,
                    previous_count,
                    at,
                    len,
                    crc,
                });
            }
            log_offset += u64::from(count);
            at += len;
        }

        if header.has_commands() {
            let section = frame.section();
            body_crc.combine(&Hasher::new_with_initial_len(section.crc(), section.len() as u64));
        }
        appends.sort_unstable_by_key(|append| (append.stream, append.place));
        (body_crc.finalize() == header.body_crc).then(|| Directory { header, appends: appends.into(), archived: None })
    }

    /// The index range in `appends` that belongs to the stream `id`.
    pub(super) fn of_stream(&self, id: u64) -> Range<usize> {
        let start = self.appends.partition_point(|append| append.stream < id);
        start..start + self.appends[start..].partition_point(|append| append.stream == id)
    }

    pub(super) fn is_archived(&self) -> bool {
        self.archived.is_some()
    }

    fn has(&self, offset: LogOffset) -> bool {
        (self.header.base_offset..self.header.next_offset()).contains(&offset.0)
    }

    fn bytes(&self) -> usize {
        DIRECTORY_BYTES + size_of_val(&*self.appends)
    }
}

/// A node's cache of `Directory` indexes. When the cache is full, the oldest are evicted first.
#[derive(Debug, Default)]
pub(crate) struct Directories(RwLock<Cached>);

#[derive(Debug, Default)]
struct Cached {
    by_offset: BTreeMap<LogOffset, Arc<Directory>>,
    /// The keys of `by_offset`, oldest first.
    added: VecDeque<LogOffset>,
    bytes: usize,
}

impl Directories {
    fn find(&self, offset: LogOffset) -> Option<Arc<Directory>> {
        let cached = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let (_, directory) = cached.by_offset.range(..=offset).next_back()?;
        directory.has(offset).then(|| Arc::clone(directory))
    }

    fn add(&self, directory: &Arc<Directory>) {
        let offset = LogOffset(directory.header.base_offset);
        let mut cached = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if cached.by_offset.insert(offset, Arc::clone(directory)).is_some() {
            return;
        }
        cached.added.push_back(offset);
        cached.bytes += directory.bytes();

        while cached.bytes > CACHE_BYTES
            && let Some(oldest) = cached.added.pop_front()
        {
            cached.bytes -= cached.by_offset.remove(&oldest).map_or(0, |evicted| evicted.bytes());
        }
    }
}

/// Access to log entries during one read of one or more streams. It caches the last entry, so that
/// a read in log order looks up each entry only once.
#[derive(Debug)]
pub struct Entries<'a> {
    pub(super) reader: &'a RecordReader,
    /// The log's first offset. A trim of the log has removed all earlier records.
    pub(super) first_offset: LogOffset,
    /// The offset at which the oldest log segment begins. Earlier records are archived or deleted.
    segments_begin: LogOffset,
    directory: Option<Arc<Directory>>,
    /// The entry last read from a log segment; not verified.
    frame: Option<Frame>,
    /// The number of log entries whose full checksum was verified during the current read.
    pub(super) verified: usize,
}

impl<'a> Entries<'a> {
    /// Begins a read. Records before `first_offset` count as trimmed.
    #[must_use]
    pub fn new(reader: &'a RecordReader, first_offset: LogOffset) -> Entries<'a> {
        let segments_begin = LogOffset(reader.log().base().next_offset);
        Entries { reader, first_offset, segments_begin, directory: None, frame: None, verified: 0 }
    }

    /// The log's first offset, as fixed at the start of this read.
    #[must_use]
    pub fn first_offset(&self) -> LogOffset {
        self.first_offset
    }

    /// The `Directory` of the log entry that contains the committed record at `offset`; `None` if
    /// that record is deleted.
    pub(super) fn directory(&mut self, offset: LogOffset) -> Result<Option<Arc<Directory>>, RecordReadError> {
        match self.in_segments(offset)? {
            Some(found) => Ok(found),
            None => self.reader.frame_at(offset)?.map(|frame| self.archived(frame)).transpose(),
        }
    }

    /// Whether the record at `offset` precedes the oldest log segment, so that only the archive can
    /// have it.
    pub(super) fn is_archived(&self, offset: LogOffset) -> bool {
        offset < self.segments_begin
    }

    /// Looks up the append at the log position `place`, with the same stream's other appends that
    /// are stored with it (a [`Part`]). `limits` lists the ids to look for: the stream's own, and
    /// those of the streams that it was forked from. May return `None` if the appends do not
    /// satisfy `is_wanted`.
    ///
    /// A compacted stream (`may_have_gaps`) is read from the archive even if a segment still has
    /// the append. The segment could return a deleted value whose tombstone was already removed.
    pub(super) fn part(
        &mut self,
        place: LogPosition,
        limits: &[Limit],
        may_have_gaps: bool,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        let skips_segments = may_have_gaps && place < LogPosition::of(self.reader.front());
        let in_segments = if skips_segments { None } else { self.in_segments(place.offset_or_zero())? };
        let directory = match in_segments {
            Some(found) => found,
            None => match self.reader.find(place, &mut limits.iter().map(|limit| limit.id))? {
                InArchive::Frame(frame) => Some(self.archived(frame)?),
                InArchive::Row(row, file) => {
                    let Some(limit) = limits.iter().find(|limit| limit.id == row.stream) else { return Ok(None) };
                    return RowPart::part(self, row, file, *limit, place, is_wanted);
                }
                InArchive::Nothing => None,
            },
        };
        Ok(directory.and_then(|directory| Part::of(directory, place, limits, self.first_offset)))
    }

    /// Like [`Entries::directory`], but returns `None` if the record precedes the oldest segment.
    fn in_segments(&mut self, offset: LogOffset) -> Result<Option<Option<Arc<Directory>>>, RecordReadError> {
        if let Some(last) = self.directory.as_ref().filter(|last| last.has(offset)) {
            return Ok(Some(Some(Arc::clone(last))));
        }

        if offset >= self.segments_begin {
            if let Some(cached) = self.reader.directories().find(offset) {
                return Ok(Some(Some(cached)));
            }
            let log = self.reader.log();
            match log.index_of_offset(offset.0).and_then(|index| index.map(|index| log.frame(index)).transpose()) {
                Ok(None) => return Ok(Some(None)),
                Ok(Some(frame)) => {
                    let directory = Arc::new(self.verify(&frame)?);
                    self.reader.directories().add(&directory);
                    self.frame = Some(frame);
                    return Ok(Some(Some(directory)));
                }
                Err(ReadError::Trimmed { .. }) => {}
                Err(cause) => return Err(cause.into()),
            }
        }
        Ok(None)
    }

    fn archived(&mut self, frame: Frame) -> Result<Arc<Directory>, RecordReadError> {
        let directory = self.verify(&frame)?;
        Ok(Arc::new(Directory { archived: Some(frame), ..directory }))
    }

    fn verify(&mut self, frame: &Frame) -> Result<Directory, RecordReadError> {
        self.verified += 1;
        Directory::of(frame).ok_or(RecordReadError::Damaged { index: Index(frame.header().index) })
    }

    /// Loads the log entry that `directory` describes. Returns `None` if the entry's segment was
    /// deleted meanwhile. The caller must then look the entry up again, because it may be in the
    /// archive now.
    pub(super) fn load<'b>(&'b mut self, directory: &'b Arc<Directory>) -> Result<Option<&'b Frame>, RecordReadError> {
        if self.directory.as_ref().is_none_or(|last| !Arc::ptr_eq(last, directory)) {
            self.directory = Some(Arc::clone(directory));
        }

        let index = directory.header.index;
        if directory.archived.is_none() && self.frame.as_ref().is_none_or(|frame| frame.header().index != index) {
            match self.reader.log().frame(index) {
                Ok(frame) if *frame.header() == directory.header => self.frame = Some(frame),
                Ok(_) => return Err(RecordReadError::Damaged { index: Index(index) }),
                Err(ReadError::Trimmed { .. }) => {
                    self.segments_begin = self.segments_begin.max(LogOffset(directory.header.next_offset()));
                    self.directory = None;
                    return Ok(None);
                }
                Err(cause) => return Err(cause.into()),
            }
        }
        Ok(directory.archived.as_ref().or(self.frame.as_ref()))
    }
}

/// The verified bytes of an append in the entry `frame`.
pub(super) fn group_of(frame: &Frame, append: &Listed) -> Result<Group, RecordReadError> {
    let body = frame.body().share(append.at as usize..(append.at + append.len) as usize);
    Group::parse_checked(body, append.crc).map_err(|_| RecordReadError::Damaged { index: Index(frame.header().index) })
}
