//! Decodes the parts of a log entry that the Raft core and the session table need.

use graven_frame::{Frame, FrameError, GroupHeader, Kind};
use graven_raft::{Entry, EntryKind, EntryMeta, Index, LogId, Membership, Term};

use crate::append::sessions::{Placed, SessionEntry, Sessions, decode_session};
use crate::features::list::Tables;
use crate::membership::{Members, voids_sessions};
use crate::offsets::LogOffset;

/// Converts a frame to the entry metadata that the Raft core works with. Also decodes the body, so
/// that an invalid entry is rejected before it is stored.
pub(crate) fn entry_of(frame: &Frame) -> Result<Entry, FrameError> {
    let header = frame.header();
    frame.check_groups()?;
    // Skip the replicated tables' check for an entry that contains only records, because the tables
    // never reject such an entry.
    if header.kind != Kind::Records || header.has_commands() {
        Tables::check(frame)?;
    }

    let id = LogId { term: Term(header.term), index: Index(header.index) };
    Ok(Entry {
        id,
        meta: entry_meta(header.kind, frame.encoded_len(), members_of(frame)?.as_ref().map(Members::membership)),
    })
}

pub(crate) fn entry_meta(kind: Kind, bytes: usize, membership: Option<Membership>) -> EntryMeta {
    let kind = match kind {
        Kind::Records => EntryKind::Records,
        Kind::Noop => EntryKind::Noop,
        Kind::Membership => EntryKind::Membership,
        Kind::Trim => EntryKind::Trim,
        Kind::Session => EntryKind::Session,
        Kind::Snapshot => EntryKind::Snapshot,
        Kind::Cursor | Kind::Staged => EntryKind::Cursor,
    };
    EntryMeta { kind, bytes: u32::try_from(bytes).unwrap_or(u32::MAX), membership }
}

pub(crate) fn members_of(frame: &Frame) -> Result<Option<Members>, FrameError> {
    if frame.header().kind != Kind::Membership {
        return Ok(None);
    }
    Members::decode(&frame.body().concat()).map(Some).map_err(|_| FrameError::Malformed { what: "membership", at: 0 })
}

/// Updates the session table with an entry that was received from another node or read from disk at
/// startup.
pub(crate) fn apply_to_sessions(sessions: &mut Sessions, frame: &Frame) -> Result<(), FrameError> {
    let header = frame.header();
    let index = Index(header.index);
    if header.has_commands()
        && let Some((attempt, placed)) = Tables::attempt_in(frame)
    {
        sessions.append(&attempt, placed);
    }

    match header.kind {
        Kind::Session => match decode_session(&frame.body().concat())? {
            SessionEntry::Open(opening) => sessions.open_as(index, opening.id(index), opening.rule),
            SessionEntry::Fence(fence) => sessions.set_fence(index, fence),
            SessionEntry::Tokens => {}
        },
        Kind::COMMAND => {
            if let Some(ms) = Tables::outage_in(frame) {
                sessions.exclude_time(index, ms, header.timestamp_ms);
            }
        }
        Kind::Membership if voids_sessions(&frame.body().concat()) => sessions.void(index),
        Kind::Records => {
            let mut first = LogOffset(header.base_offset);
            for start in frame.group_starts() {
                let (group, record) = start?;
                // Look up the append's offset within its stream only if the append has a session or
                // an idempotency key. The session table stores no result for other appends.
                let in_stream = group.session.and_then(|_| Tables::own_offset(&group, &record));
                let offset = in_stream.map_or(first.0, |offset| offset.0);
                sessions.append(&group, placed(&group, index, offset, header.term, header.timestamp_ms));
                first += u64::from(group.count);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Builds the result of the append `group`. `first` is the offset of its first record: a stream
/// offset for an append to a stream, else a log offset.
pub(crate) fn placed(group: &GroupHeader, index: Index, first: u64, term: u64, timestamp_ms: u64) -> Placed {
    Placed { sequence: group.sequence.unwrap_or(0), index, first, count: group.count, term, timestamp_ms }
}
