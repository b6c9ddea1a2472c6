//! Reads a segment file record by record and verifies everything.
//!
//! Used by recovery, verification and inspection. The scanner uses positional reads, because a bad
//! sector in a memory map would raise a signal instead of an error.

use std::io;

use graven_frame::{FrameError, HEADER_BYTES, Header, decode_header};

use crate::format::{
    BOUNDARY, Footer, OPENING_BYTES, PREFIX_BYTES, Prefix, PrefixFound, RecordKind, SMALL_PAYLOAD, TWIN_BLOCK,
    decode_hard_state, decode_reset, decode_trailer, is_zero, twin_of,
};
use crate::open::recovery::RecordsIn;
use crate::storage::disk::DiskFile;
use crate::types::{HardState, LogBase};
use crate::writer::log::head_crc;

pub(crate) struct Scanner<'a, F> {
    file: &'a F,
    pub(crate) segment: u64,
    /// The segment's salt: a random number that distinguishes current records from those written
    /// before the file was recycled. `None` if the header block is lost; old records with the same
    /// segment id are then accepted as current.
    pub(crate) salt: Option<u64>,
    pub(crate) len: u64,
    start: u64,
    window: Vec<u8>,
    /// Read-ahead: the least number of bytes to fetch with each read of the file.
    pub(crate) read_ahead_bytes: usize,
}

/// What was found at a file position where a record should begin.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Probe {
    /// Zeros instead of a record prefix.
    Zero,
    /// Invalid bytes, with a description for the damage report.
    Bad(&'static str),
    /// A record that is left over from before the segment file was recycled.
    Stale,
    /// A record in a format that this build cannot read. Holds the format version.
    Newer(u32),
    Good(Record),
}

impl Probe {
    /// Describes this scan result for a damage report. Call this method only for a file position at
    /// which a record is known to have been written.
    pub(crate) fn flaw(&self) -> &'static str {
        match self {
            Probe::Bad(what) => what,
            Probe::Zero => "zeroes where a record was",
            _ => "an older record where a newer one was",
        }
    }
}

/// A decoded record whose checksums were verified.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Record {
    pub(crate) position: u64,
    pub(crate) end: u64,
    pub(crate) watermark: u64,
    pub(crate) known_commit: u64,
    pub(crate) content: Content,
    /// The record's prefix. For a hard state, which is stored twice, this is the prefix of the copy
    /// that was read.
    pub(crate) prefix: Prefix,
    /// For a hard state with one damaged and one intact copy: the byte range of the damaged copy.
    pub(crate) healed: Healed,
}

/// The decoded payload of a record.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Content {
    Frame(Header),
    HardState(HardState),
    SyncPoint,
    Reset(LogBase),
    Footer(Footer),
    /// The trailer: the last record of a sealed segment. Holds the file position of the footer.
    Trailer(u64),
}

/// Summary of the rest of a segment file, after a position without a valid record. Old records from
/// an earlier use of the file count only for `used_to` and `stale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct RestOfFile {
    /// File position of the first intact record prefix after the invalid bytes.
    pub(crate) next: Option<u64>,
    /// Header of the first log entry after the invalid bytes.
    pub(crate) next_entry: Option<Header>,
    /// The highest file position that any record after the invalid bytes reports as synced.
    pub(crate) watermark: u64,
    /// File position after the last nonzero byte.
    pub(crate) used_to: u64,
    /// File position after the last record with an intact prefix, even if its payload is damaged.
    pub(crate) ours_to: u64,
    /// Whether the scan found records that are left over from before the file was recycled.
    pub(crate) stale: bool,
}

impl RestOfFile {
    /// The end position of the bytes that recovery must erase, for a torn write that began at `at`.
    pub(crate) fn cut_to(&self, at: u64) -> u64 {
        if self.stale {
            // In a reused file, nonzero bytes may be old data. So erase only up to the end of this
            // segment's records, or of the disk block in which the torn write began, whichever is
            // later.
            self.ours_to.max((at + BOUNDARY).next_multiple_of(TWIN_BLOCK)).min(self.used_to.max(at))
        } else {
            self.used_to
        }
    }
}

/// Default read-ahead when a segment file is scanned.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

impl<'a, F: DiskFile> Scanner<'a, F> {
    pub(crate) fn new(file: &'a F, segment: u64, salt: Option<u64>, len: u64) -> Scanner<'a, F> {
        Scanner { file, segment, salt, len, start: 0, window: Vec::new(), read_ahead_bytes: WINDOW_BYTES }
    }

    /// Reads up to `len` bytes at `at`; fewer only at the end of the file.
    pub(crate) fn bytes(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let len = len.min(self.len.saturating_sub(at) as usize);
        let inside = at >= self.start && at + len as u64 <= self.start + self.window.len() as u64;
        if !inside {
            let want = len.max(self.read_ahead_bytes).min(self.len.saturating_sub(at) as usize);
            self.window.resize(want, 0);
            self.start = at;
            let read = self.file.read_at(at, &mut self.window)?;
            // A short read is an error, because the range lies inside the file. Padding it with
            // zeros would look like the end of the log.
            if read < want {
                self.window.clear();
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let from = (at - self.start) as usize;
        Ok(&self.window[from..(from + len).min(self.window.len())])
    }

    /// Reads and verifies the record at the aligned file position `at`.
    pub(crate) fn probe(&mut self, at: u64) -> io::Result<Probe> {
        let found = match self.bytes(at, PREFIX_BYTES)?.first_chunk() {
            Some(bytes) => Prefix::decode(bytes),
            None => PrefixFound::Zero,
        };

        let broken = match found {
            PrefixFound::Good(prefix) => match self.place(&prefix, at) {
                Place::Ours => match self.content(&prefix)? {
                    Ok((content, healed)) => return Ok(Probe::Good(record(&prefix, prefix.end(), content, healed))),
                    Err(Flaw::Bad(what)) => Probe::Bad(what),
                    Err(Flaw::Newer(seen)) => Probe::Newer(seen),
                },
                Place::Stale => Probe::Stale,
                Place::Moved => Probe::Bad("a record that belongs to another place"),
            },
            PrefixFound::Zero => Probe::Zero,
            PrefixFound::Bad => Probe::Bad("no record prefix"),
        };

        match broken {
            Probe::Newer(_) => Ok(broken),
            _ => Ok(self.twin(at)?.unwrap_or(broken)),
        }
    }

    /// Whether the byte range `from..to` is exactly filled with log entries whose record prefixes
    /// are intact. The payloads may be damaged.
    pub(crate) fn frames_fill(&mut self, from: u64, to: u64) -> io::Result<bool> {
        let mut at = from;
        while at < to {
            match self.own_prefix(at)? {
                Some(prefix) if prefix.kind == RecordKind::Frame => at = prefix.end(),
                _ => return Ok(false),
            }
        }
        Ok(at == to)
    }

    /// Reads the record prefix (the fixed-size header) at file position `at`. Returns `None` if it
    /// is damaged, belongs at another position, or is left over from before the file was recycled.
    pub(crate) fn own_prefix(&mut self, at: u64) -> io::Result<Option<Prefix>> {
        Ok(match self.bytes(at, PREFIX_BYTES)?.first_chunk().map(Prefix::decode) {
            Some(PrefixFound::Good(prefix)) if matches!(self.place(&prefix, at), Place::Ours) => Some(prefix),
            _ => None,
        })
    }

    /// Assumes that a hard state's first copy at file position `at` is damaged, and tries to
    /// recover the hard state from its second copy.
    fn twin(&mut self, at: u64) -> io::Result<Option<Probe>> {
        let Some(prefix) = self.own_prefix(twin_of(at))?.filter(|prefix| prefix.second_copy_of(at)) else {
            return Ok(None);
        };
        let Some(hard_state) = self.small_payload(&prefix)?.as_ref().and_then(|payload| decode_hard_state(payload))
        else {
            return Ok(None);
        };
        let healed = Some((at, at + (PREFIX_BYTES + SMALL_PAYLOAD) as u64));
        Ok(Some(Probe::Good(Record {
            position: at,
            ..record(&prefix, prefix.end(), Content::HardState(hard_state), healed)
        })))
    }

    fn place(&self, prefix: &Prefix, at: u64) -> Place {
        if prefix.segment != self.segment || self.has_other_salt(prefix) {
            Place::Stale
        } else if prefix.position != at {
            Place::Moved
        } else {
            Place::Ours
        }
    }

    fn is_ours(&self, prefix: &Prefix) -> bool {
        matches!(self.place(prefix, prefix.position), Place::Ours)
    }

    fn has_other_salt(&self, prefix: &Prefix) -> bool {
        self.salt.is_some_and(|salt| salt != prefix.salt)
    }

    fn content(&mut self, prefix: &Prefix) -> io::Result<Result<(Content, Healed), Flaw>> {
        if prefix.end() > self.len {
            return Ok(Err(Flaw::Bad("a record longer than its segment")));
        }

        let whole = |content: Option<Content>| {
            content.map(|content| (content, None)).ok_or(Flaw::Bad("record content is damaged"))
        };
        Ok(match prefix.kind {
            RecordKind::Frame => self.frame(prefix)?.map(|header| (Content::Frame(header), None)),
            // A hard-state record stores its own file position in the field `head_crc`. Verify the
            // stored position, because recovery writes there when it repairs a damaged copy.
            RecordKind::HardState if prefix.copy == 0 && u64::from(prefix.head_crc) * BOUNDARY != prefix.position => {
                Err(Flaw::Bad("a hard state that names another place"))
            }
            RecordKind::HardState if prefix.copy == 0 => {
                let first = self.small_payload(prefix)?;
                let second_is_intact = self.second_copy(prefix)?;
                let healed = match (&first, second_is_intact) {
                    (Some(_), true) => None,
                    (Some(_), false) => Some((twin_of(prefix.position), prefix.end())),
                    (None, _) => Some((prefix.position, prefix.position + (PREFIX_BYTES + SMALL_PAYLOAD) as u64)),
                };
                // If the payload of the hard state's first copy is damaged, the caller tries the
                // second copy.
                let content = first.as_ref().and_then(|payload| decode_hard_state(payload)).map(Content::HardState);
                content.map(|content| (content, healed)).ok_or(Flaw::Bad("hard state is damaged"))
            }
            RecordKind::HardState => Err(Flaw::Bad("the second copy of a hard state without the first")),
            RecordKind::SyncPoint => whole((prefix.payload_len == 0).then_some(Content::SyncPoint)),
            RecordKind::Reset => whole(
                self.small_payload(prefix)?.as_ref().and_then(|payload| decode_reset(payload)).map(Content::Reset),
            ),
            RecordKind::Trailer => whole(
                self.small_payload(prefix)?.as_ref().and_then(|payload| decode_trailer(payload)).map(Content::Trailer),
            ),
            RecordKind::Footer => {
                let at = prefix.position + PREFIX_BYTES as u64;
                let payload = self.bytes(at, prefix.payload_len as usize)?;
                let intact = crc32fast::hash(payload) == prefix.body_crc;
                whole(intact.then(|| Footer::decode(payload, at)).flatten().map(Content::Footer))
            }
        })
    }

    fn frame(&mut self, prefix: &Prefix) -> io::Result<Result<Header, Flaw>> {
        let bytes = self.bytes(prefix.position + PREFIX_BYTES as u64, prefix.payload_len as usize)?;
        let header = match decode_header(bytes) {
            Ok(header) => header,
            Err(FrameError::NewerVersion { seen, .. }) => return Ok(Err(Flaw::Newer(seen.into()))),
            Err(FrameError::UnknownFeature { .. }) => {
                return Ok(Err(Flaw::Newer(u32::from(graven_frame::FORMAT_VERSION) + 1)));
            }
            Err(_) => return Ok(Err(Flaw::Bad("frame header is damaged"))),
        };

        let same = header.frame_len() == prefix.payload_len as usize
            && header.body_crc == prefix.body_crc
            && head_crc(bytes) == prefix.head_crc;
        Ok(if !same {
            Err(Flaw::Bad("another frame than its record says"))
        } else if bytes.len() != header.frame_len() || crc32fast::hash(&bytes[HEADER_BYTES..]) != header.body_crc {
            Err(Flaw::Bad("frame body is damaged"))
        } else {
            Ok(header)
        })
    }

    fn small_payload(&mut self, prefix: &Prefix) -> io::Result<Option<[u8; SMALL_PAYLOAD]>> {
        if prefix.payload_len as usize != SMALL_PAYLOAD {
            return Ok(None);
        }
        let payload = self.bytes(prefix.position + PREFIX_BYTES as u64, SMALL_PAYLOAD)?.first_chunk().copied();
        Ok(payload.filter(|payload| crc32fast::hash(payload) == prefix.body_crc))
    }

    fn second_copy(&mut self, first: &Prefix) -> io::Result<bool> {
        let expected = Prefix { copy: 1, position: twin_of(first.position), ..*first };
        Ok(self.own_prefix(expected.position)? == Some(expected) && self.small_payload(&expected)?.is_some())
    }

    /// Scans the file from `at` to its end for record prefixes and nonzero bytes.
    pub(crate) fn scan_rest(&mut self, at: u64) -> io::Result<RestOfFile> {
        let mut rest = RestOfFile { used_to: at, ours_to: at, ..RestOfFile::default() };
        let file_end = self.len;
        let mut next = at;
        while next < self.len {
            let segment = self.segment;
            let salt = self.salt;
            let bytes = self.bytes(next, WINDOW_BYTES)?;
            if bytes.is_empty() {
                break;
            }

            let len = bytes.len();
            if !is_zero(bytes) {
                let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                rest.used_to = next + used as u64;

                let mut first_entry = None;
                for (step, place) in bytes.chunks(BOUNDARY as usize).enumerate() {
                    let position = next + step as u64 * BOUNDARY;
                    if !Prefix::looks_like(place) {
                        continue;
                    }
                    let Some(PrefixFound::Good(prefix)) = place.first_chunk().map(Prefix::decode) else { continue };
                    if prefix.segment != segment
                        || salt.is_some_and(|salt| salt != prefix.salt)
                        || prefix.position != position
                    {
                        rest.stale |= prefix.position == position;
                        continue;
                    }

                    rest.ours_to = rest.ours_to.max(prefix.end().min(file_end));
                    if position == at {
                        continue;
                    }
                    rest.next = rest.next.or(Some(position));
                    rest.watermark = rest.watermark.max(prefix.watermark);
                    if prefix.kind == RecordKind::Frame && first_entry.is_none() {
                        first_entry = Some(position);
                    }
                }

                if rest.next_entry.is_none()
                    && let Some(entry) = first_entry
                {
                    let head = self.bytes(entry + PREFIX_BYTES as u64, HEADER_BYTES)?;
                    rest.next_entry = decode_header(head).ok();
                }
            }
            next += len as u64;
        }
        Ok(rest)
    }

    /// Finds the first valid record after `at` and before `to`, ignoring the segment's trailer. A
    /// hard state is stored as two copies. An intact second copy counts as a record even if the
    /// first copy is damaged.
    pub(crate) fn next_good(&mut self, at: u64, to: u64) -> io::Result<Option<NextGood>> {
        let mut next = at + BOUNDARY;
        while next < to {
            let bytes = self.bytes(next, WINDOW_BYTES)?;
            let len = bytes.len() as u64;

            let mut candidates = Vec::new();
            for (step, place) in bytes.chunks(BOUNDARY as usize).enumerate() {
                let position = next + step as u64 * BOUNDARY;
                if position >= to || !Prefix::looks_like(place) {
                    continue;
                }
                if let Some(PrefixFound::Good(prefix)) = place.first_chunk().map(Prefix::decode)
                    && prefix.position == position
                    && prefix.kind != RecordKind::Trailer
                {
                    candidates.push(prefix);
                }
            }

            for prefix in candidates {
                if !self.is_ours(&prefix) {
                    continue;
                }
                if prefix.kind == RecordKind::HardState && prefix.copy == 1 {
                    if let Some(hard_state) =
                        self.small_payload(&prefix)?.as_ref().and_then(|payload| decode_hard_state(payload))
                    {
                        return Ok(Some(NextGood::SecondCopy(prefix, hard_state)));
                    }
                } else if let Probe::Good(_) = self.probe(prefix.position)? {
                    return Ok(Some(NextGood::Record(prefix.position)));
                }
            }

            if len == 0 {
                break;
            }
            next += len.next_multiple_of(BOUNDARY);
        }
        Ok(None)
    }

    /// Searches a file that has lost its header block for records that carry the file's segment id.
    /// Also returns the position at which those records end. If a crash tore the first write into
    /// the file, recovery erases up to that position.
    pub(crate) fn records(&mut self) -> io::Result<(RecordsIn, u64)> {
        let whole = self.len;
        let start = OPENING_BYTES.min(whole);
        self.len = whole.min(NEAR_START);
        let near = self.scan_rest(start);
        self.len = whole;
        if near?.ours_to <= start {
            return Ok((RecordsIn::None, 0));
        }

        let rest = self.scan_rest(start)?;
        // `Scanner::scan_rest` skips the record at `start`. So read that record's watermark (the
        // file position that it reports as synced) separately.
        let first = self.own_prefix(start)?.map_or(0, |prefix| prefix.watermark);
        let proven = rest.watermark.max(first) > 0;
        Ok((if proven { RecordsIn::Proven } else { RecordsIn::Unproven }, rest.cut_to(start)))
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum NextGood {
    /// A complete valid record, with its file position.
    Record(u64),
    /// The second copy of a hard state whose first copy is damaged.
    SecondCopy(Prefix, HardState),
}

impl NextGood {
    pub(crate) fn position(&self) -> u64 {
        match self {
            NextGood::Record(position) => *position,
            NextGood::SecondCopy(prefix, _) => prefix.position,
        }
    }
}

/// Number of bytes to search for records at the start of a file that has no header block. Records
/// begin directly after the header block, so a file without records in this range has no records at
/// all.
const NEAR_START: u64 = 64 << 10;

/// Byte range of a hard state's damaged copy, if the other copy is intact.
type Healed = Option<(u64, u64)>;

/// A defect in the payload of a record with a valid prefix.
enum Flaw {
    Bad(&'static str),
    Newer(u32),
}

enum Place {
    Ours,
    Stale,
    Moved,
}

fn record(prefix: &Prefix, end: u64, content: Content, healed: Healed) -> Record {
    Record {
        position: prefix.position,
        end,
        watermark: prefix.watermark,
        known_commit: prefix.known_commit,
        prefix: *prefix,
        content,
        healed,
    }
}
