//! The log entry that the leader is building, and the validation of each append that joins it.
//!
//! An accepted append changes the sessions and tables at once, so that the next append is
//! validated against it. If the Raft core refuses the entry, the caller must undo those changes.

use graven_frame::{
    Body, Chain, FEATURE_LARGE_META, Frame, Group, GroupHeader, HEADER_BYTES, HeaderSpec, Kind, combine_crc,
};
use graven_raft::Index;

use super::idempotency_keys::has_key;
use super::key_shares::KeyShares;
use super::pending_replies::Ready;
use super::retries::{Write, check_retry};
use super::sessions::{Opening, Placed, Sessions, Verdict};
use crate::context::Context;
use crate::effect::{Answer, Rejection, RequestId};
use crate::entry::placed;
use crate::features::list::{AppendChecks, Target};
use crate::offsets::LogOffset;

/// A log entry under construction, with the answers to its requests.
pub(crate) struct EntryDraft {
    pub(crate) spec: HeaderSpec,
    chunks: Vec<bytes::Bytes>,
    bytes: usize,
    crc: u32,
    /// The feature bits that the appends in this log entry require.
    features: u32,
    /// Answers to send when the entry is committed.
    pub(crate) replies: Vec<(RequestId, Answer)>,
    /// Answers to requests that were checked but add nothing to the entry: duplicates and
    /// rejections.
    pub(crate) unlogged: Vec<Ready>,
}

impl EntryDraft {
    /// An empty entry that follows the log's last entry.
    pub(super) fn new(ctx: &Context, timestamp_ms: u64) -> EntryDraft {
        let last = ctx.log.last();
        EntryDraft {
            spec: HeaderSpec {
                kind: Kind::Records,
                term: ctx.core.term().0,
                index: last.index.next().0,
                base_offset: last.next_offset.0,
                count: 0,
                timestamp_ms,
            },
            chunks: Vec::new(),
            bytes: 0,
            crc: 0,
            features: 0,
            replies: Vec::new(),
            unlogged: Vec::new(),
        }
    }

    /// Turns this empty draft into a log entry that opens a session. `tag` becomes part of the
    /// session id. It identifies a client with restricted access, and is 0 for other clients.
    pub(super) fn open_session(&mut self, ctx: &Context, sessions: &mut Sessions, request: RequestId, tag: u32) {
        // The seed for the random session id. The Raft seed is new in each process. The time is
        // mixed in because a virtual machine that is restored from a memory image keeps its Raft
        // seed.
        let seed = ctx.config.raft.seed ^ self.spec.timestamp_ms;
        let index = self.index();
        let (opening, body) = Opening::draw(sessions, tag, index, seed);

        self.spec.kind = Kind::Session;
        self.crc = crc32fast::hash(&body);
        if !body.is_empty() {
            self.chunks.push(body.into());
        }

        let session = opening.id(index);
        sessions.open_as(index, session, opening.rule);
        self.replies.push((request, Answer::SessionOpened { session }));
    }

    pub(crate) fn index(&self) -> Index {
        Index(self.spec.index)
    }

    /// Whether the entry stays within `max_bytes` if the append `group` is added. An empty entry
    /// has room for an append of any size.
    pub(super) fn has_room_for(&self, group: &Group, max_bytes: usize) -> bool {
        self.bytes == 0 || self.bytes + group.body().len() <= max_bytes
    }

    /// Adds a client's append to this log entry, unless the append is a retry or is invalid.
    pub(super) fn add(
        &mut self,
        ctx: &Context,
        tables: &mut AppendTables<'_>,
        key_shares: &mut KeyShares,
        client: u64,
        group: &Group,
    ) -> Result<Added, Rejection> {
        let header = group.header();
        let record = group.first_record();
        let meta = record.borrowed_meta();
        let mut target = tables.rules.resolve(header, &record, &meta, self.next_offset());

        // Detect a retry before validating: a retry gets the result of the original append, even if
        // a new append would be refused by now.
        if let Some(placed) = self.check_sequence(tables, header, &target)? {
            return Ok(Added::Duplicate(placed));
        }

        let now_ms = self.spec.timestamp_ms;
        tables.rules.validate(ctx, group, &target.route, HEADER_BYTES + self.bytes + group.body().len())?;
        if has_key(header) {
            key_shares.check(client, tables.sessions.keys().held(now_ms), now_ms)?;
        }
        let rewritten = tables.rules.rewrite(group, &mut target.route, now_ms)?;

        let group = rewritten.as_ref().unwrap_or(group);
        let placed = self.accept(tables, group, &target);
        if has_key(group.header()) {
            key_shares.add(client, now_ms);
        }
        Ok(Added::New(placed))
    }

    /// Encodes the log entry as a frame. `chain` is the log's running hash after the previous
    /// entry.
    pub(crate) fn seal(&mut self, chain: Chain) -> Frame {
        let body = Body::from_chunks(std::mem::take(&mut self.chunks));
        Frame::seal_requiring(self.features, self.spec, chain, body, self.crc)
    }

    /// Checks an append's sequence number, idempotency key, expected offset and fencing token.
    /// Returns the result of the earlier attempt if the append is a retry, and `None` if it is new.
    fn check_sequence(
        &self,
        tables: &AppendTables<'_>,
        header: &GroupHeader,
        target: &Target<'_>,
    ) -> Result<Option<Placed>, Rejection> {
        let HeaderSpec { term, timestamp_ms, .. } = self.spec;
        if let Some(stored_at) = tables.rules.stored_at(&target.route)? {
            return Ok(Some(placed(header, self.index(), stored_at.0, term, timestamp_ms)));
        }

        match tables.sessions.validate_at(header, target.offset, timestamp_ms) {
            Verdict::Accept => Ok(None),
            Verdict::Duplicate(placed) => tables.check_duplicate(header, target.is_misnamed, placed).map(Some),
            Verdict::Expired => Err(Rejection::SessionExpired),
            Verdict::Gap { expected } => Err(Rejection::Gap { expected }),
            Verdict::Conflict { .. } if target.is_misnamed => Err(Rejection::Malformed),
            Verdict::Conflict { .. } if tables.rules.is_stream_gone(header) => Err(Rejection::StreamGone),
            Verdict::Conflict { next_offset } => Err(Rejection::Conflict { next_offset }),
            Verdict::Fenced { fence } => Err(Rejection::Fenced { fence }),
            Verdict::KeyReused => Err(Rejection::KeyReused),
            Verdict::TooManyKeys => Err(Rejection::TooManyKeys),
        }
    }

    /// Adds a validated append to this log entry, and records the append in the in-memory tables.
    fn accept(&mut self, tables: &mut AppendTables<'_>, group: &Group, target: &Target<'_>) -> Placed {
        let HeaderSpec { term, timestamp_ms, .. } = self.spec;
        let placed = placed(group.header(), self.index(), target.offset, term, timestamp_ms);

        tables.rules.accept(target, &self.spec);
        tables.sessions.append(group.header(), placed);

        self.push(group);
        placed
    }

    fn push(&mut self, group: &Group) {
        self.crc = if self.bytes == 0 { group.crc() } else { combine_crc(self.crc, group.crc(), group.body().len()) };
        self.bytes += group.body().len();
        self.spec.count += group.header().count;
        if group.has_large_meta() {
            self.features |= FEATURE_LARGE_META;
        }
        self.chunks.extend(group.body().chunks().iter().cloned());
    }

    /// The log offset that the next added record gets.
    fn next_offset(&self) -> LogOffset {
        LogOffset(self.spec.base_offset) + u64::from(self.spec.count)
    }
}

/// The tables that appends are validated against. They include the effects of uncommitted entries.
pub(crate) struct AppendTables<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) rules: AppendChecks<'a>,
}

impl AppendTables<'_> {
    /// Returns `stored`, unless the append with `header` cannot have had that result.
    #[cold]
    #[inline(never)]
    fn check_duplicate(&self, header: &GroupHeader, is_misnamed: bool, stored: Placed) -> Result<Placed, Rejection> {
        // An idempotency key belongs to one stream. A misnamed append must not learn where the
        // stream with its id ends.
        let fits_target = has_key(header) || is_misnamed || self.rules.may_have_stored(header, &stored)?;
        check_retry(header, Write::Append { fits_target }, &stored)?;
        Ok(stored)
    }
}

/// The result of [`EntryDraft::add`].
pub(super) enum Added {
    New(Placed),
    /// An earlier attempt of the append is in the log or in this entry.
    Duplicate(Placed),
}
