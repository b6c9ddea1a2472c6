//! Finds the items that a damaged journal still has.
//!
//! The search follows the hash chain backwards, from the end of the log to the front. So it never
//! needs a trimmed or superseded entry. At a break in the chain it gives up all later items,
//! because a journal has no holes. If the term changes at a break, the damage may hide a
//! truncation, and the earlier items may have been removed. A break that begins among the trimmed
//! items leaves no hole, so the later items are kept.

use std::ops::{ControlFlow, Range};
use std::{fmt, io};

use graven_frame::{HEADER_BYTES, Header, decode_header};

use crate::error::{OpenError, SegmentId};
use crate::format::{BOUNDARY, FORMAT_VERSION, OPENING_BYTES, PREFIX_BYTES, Prefix, RecordKind, segment_name};
use crate::journal::batch;
use crate::journal::state::{State, order_of};
use crate::open::recovery::RecordsIn;
use crate::open::scan::{Content, Probe, Scanner};
use crate::open::{Surveyed, io_at};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::LogBase;
use crate::writer::log::{follows, head_crc};

#[derive(Default)]
pub(super) struct Remains {
    pub(super) kept: Range<u64>,
    /// The entries of the kept items, the last one first.
    pub(super) entries: Vec<EntryPlace>,
    pub(super) last_entry: Option<Header>,
    /// The journal's range before the damage, as far as the files show it.
    pub(super) known: Range<u64>,
    /// The index of the log's last entry before the damage, as far as the files show it.
    pub(super) known_last_index: u64,
    pub(super) may_hide_truncation: bool,
    /// Whether the newest segment is gone, which may have held items after `known`.
    pub(super) lacks_newest_segment: bool,
    /// The number of the first item in the oldest link that was found.
    pub(super) log_begins: u64,
}

#[derive(Clone, Copy)]
pub(super) struct EntryPlace {
    pub(super) segment: u64,
    pub(super) frame_at: u64,
    pub(super) frame_len: usize,
}

/// A link of the hash chain.
#[derive(Clone, Copy)]
enum Link {
    Entry(Header, EntryPlace),
    /// An entry of which only the header is intact.
    DamagedEntry(Header),
    /// The log's last entry at that time, from a header block or the state file.
    Tail(LogBase),
    Reset(LogBase),
}

struct Search<'a> {
    state: &'a State,
    /// The link that was accepted last, which is the oldest so far.
    successor: Option<Link>,
    /// No item from this number on can be kept.
    max_end: u64,
    remains: Remains,
}

impl Remains {
    pub(super) fn find<D: Disk>(disk: &D, surveyed: &[Surveyed], state: &State) -> Result<Remains, OpenError> {
        let empty = state.front..state.front;
        let remains = Remains { kept: empty.clone(), known: empty, ..Remains::default() };
        if state.awaits_reset() {
            return Ok(remains);
        }

        let mut search = Search { state, successor: None, max_end: u64::MAX, remains };
        for segment in surveyed.iter().rev().filter(|file| file.is_own() || file.records != RecordsIn::None) {
            for link in links_in(disk, segment)?.into_iter().rev() {
                if search.visit(link).is_break() {
                    return Ok(search.remains);
                }
            }
        }
        Ok(search.remains)
    }
}

impl Search<'_> {
    /// Takes the next older link in the files. Breaks when no older link is needed.
    fn visit(&mut self, link: Link) -> ControlFlow<()> {
        let synced = self.state.synced;
        let end = link.end();
        if self.successor.is_none() && order_of(end) < order_of(synced.tail) {
            self.accept(Link::Tail(synced.tail))?;
        }
        if link.index_before() < synced.base_index {
            return ControlFlow::Break(());
        }

        let is_superseded = self.successor.is_some_and(|successor| end.index > successor.index_before());
        let is_torn_truncation = matches!(link, Link::DamagedEntry(_))
            && self.successor.is_none()
            && self.state.intended_end == Some(end.next_offset)
            && end.term > synced.tail.term;
        if !is_superseded && !is_torn_truncation {
            self.accept(link)?;
        }

        if matches!(link, Link::Reset(_)) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn accept(&mut self, link: Link) -> ControlFlow<()> {
        let end = link.end();
        self.remains.log_begins = link.first_item();
        match self.successor.replace(link) {
            None => {
                self.remains.known.end = self.within_intent(end.next_offset);
                self.remains.known_last_index = end.index;
            }
            Some(successor) if successor.follows(end) => {}
            Some(_) if self.begins_among_trimmed(end.next_offset) => return ControlFlow::Break(()),
            Some(successor) => {
                self.give_up_from(successor.first_item());
                self.remains.may_hide_truncation |= successor.end().term != end.term;
            }
        }

        match link {
            Link::Entry(header, place) => self.maybe_keep(header, place),
            Link::DamagedEntry(header) if self.begins_among_trimmed(header.base_offset) => {}
            Link::DamagedEntry(header) => self.give_up_from(header.base_offset),
            Link::Tail(_) | Link::Reset(_) => {}
        }

        if link.first_item() <= self.state.front { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn maybe_keep(&mut self, header: Header, place: EntryPlace) {
        if self.remains.last_entry.is_none() {
            let end = self.within_intent(header.next_offset());
            let ends_batch = !batch::is_continued(&header) || self.state.intended_end == Some(end);
            if !ends_batch || end > self.max_end || end <= self.state.front || end < header.base_offset {
                return;
            }
            self.remains.last_entry = Some(header);
            self.remains.kept.end = end;
        }

        self.remains.kept.start = header.base_offset.max(self.state.front);
        self.remains.entries.push(place);
    }

    /// Whether damage from the item `number` on begins before the front, and has kept items after
    /// it.
    fn begins_among_trimmed(&self, number: u64) -> bool {
        number < self.state.front && self.remains.last_entry.is_some()
    }

    fn give_up_from(&mut self, number: u64) {
        self.max_end = self.max_end.min(number);
        self.remains.kept = self.state.front..self.state.front;
        self.remains.entries.clear();
        self.remains.last_entry = None;
    }

    fn within_intent(&self, end: u64) -> u64 {
        self.state.intended_end.map_or(end, |intended| intended.min(end))
    }
}

impl Link {
    fn end(&self) -> LogBase {
        match self {
            Link::Entry(header, _) | Link::DamagedEntry(header) => LogBase::after(header),
            Link::Tail(base) | Link::Reset(base) => *base,
        }
    }

    fn header(&self) -> Option<&Header> {
        match self {
            Link::Entry(header, _) | Link::DamagedEntry(header) => Some(header),
            Link::Tail(_) | Link::Reset(_) => None,
        }
    }

    /// The index with which the preceding link must end.
    fn index_before(&self) -> u64 {
        self.header().map_or(self.end().index, |header| header.index - 1)
    }

    fn first_item(&self) -> u64 {
        self.header().map_or(self.end().next_offset, |header| header.base_offset)
    }

    fn follows(&self, before: LogBase) -> bool {
        self.header().map_or(self.end() == before, |header| follows(&before, header).is_ok())
    }
}

/// Lists all readable links of a segment in the order of their writes.
fn links_in<D: Disk>(disk: &D, segment: &Surveyed) -> Result<Vec<Link>, OpenError> {
    let id = segment.id;
    let opening = segment.good().filter(|_| segment.is_own());
    let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
    let mut scanner = Scanner::new(&file, id, opening.map(|opening| opening.salt), segment.len);

    let mut links = Vec::from_iter(opening.map(|opening| Link::Tail(opening.base)));
    let mut at = OPENING_BYTES;
    while at < segment.len {
        let Some(prefix) = scanner.own_prefix(at).map_err(io_at("read", id, at))? else {
            at += BOUNDARY;
            continue;
        };
        // If the header block is lost, the first record supplies the salt.
        scanner.salt = Some(prefix.salt);

        match scanner.probe(at).map_err(io_at("read", id, at))? {
            Probe::Good(record) => match record.content {
                Content::Frame(header) => {
                    let frame_at = at + PREFIX_BYTES as u64;
                    links
                        .push(Link::Entry(header, EntryPlace { segment: id, frame_at, frame_len: header.frame_len() }));
                }
                Content::Reset(base) => links.push(Link::Reset(base)),
                _ => {}
            },
            Probe::Newer(seen) => {
                return Err(OpenError::NewerVersion { segment: SegmentId(id), seen, known: FORMAT_VERSION });
            }
            _ => links.extend(damaged_entry(&mut scanner, &prefix).map_err(io_at("read", id, at))?),
        }
        at = prefix.end();
    }
    Ok(links)
}

fn damaged_entry<F: DiskFile>(scanner: &mut Scanner<'_, F>, prefix: &Prefix) -> io::Result<Option<Link>> {
    let head = scanner.bytes(prefix.position + PREFIX_BYTES as u64, HEADER_BYTES)?;
    let Ok(header) = decode_header(head) else { return Ok(None) };

    // After a torn write into a reused file, the header may be that of an old entry.
    let is_ours = prefix.kind == RecordKind::Frame && head_crc(head) == prefix.head_crc;
    Ok(is_ours.then_some(Link::DamagedEntry(header)))
}

impl fmt::Display for Remains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for missing in [self.known.start..self.kept.start, self.kept.end..self.known.end] {
            if !missing.is_empty() {
                write!(f, "the items {missing:?} cannot be kept; ")?;
            }
        }
        if self.lacks_newest_segment {
            write!(f, "any items from {} on are lost with the newest segment; ", self.known.end)?;
        }
        if self.may_hide_truncation && !self.kept.is_empty() {
            write!(f, "the damage may hide a truncation, so removed items may come back; ")?;
        }
        write!(f, "the salvaged journal has {} items ({:?})", self.kept.end - self.kept.start, self.kept)
    }
}
