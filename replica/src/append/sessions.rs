//! The session table, which deduplicates retried appends.
//!
//! The table is a deterministic function of the log, so every node computes the same table. The
//! table includes uncommitted entries, and keeps undo records for them. A truncation applies the
//! undo records in reverse order, and a commit discards them. So a new leader has the correct table
//! as soon as it is elected.
//!
//! A verdict that depends on uncommitted entries may be undone. Its answer is therefore held until
//! everything up to the checked index is committed; see `crate::append::pending_replies`.
//!
//! Appends without a session may have an idempotency key in the session field:
//! [`super::idempotency_keys`].
//!
//! Limits are [`SHARED_SESSIONS_MAX`] sessions, [`RESULTS_PER_SESSION`] results for each, and
//! [`RESULTS_MAX`] results in all. Eviction goes by log position, not by a clock, so that all nodes
//! make the same choice. The oldest result is evicted first; `eviction` chooses among sessions.
//! Source: Raft thesis 6.3.

mod codec;
mod eviction;
mod opening;
#[cfg(test)]
mod window_tests;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use graven_frame::{FrameError, GroupHeader};
use graven_protocol::group_header::{Dedup, Fence};
use graven_raft::Index;

pub(crate) use self::eviction::Eviction;
use self::eviction::IdleSessions;
pub(crate) use self::opening::Opening;
use crate::append::idempotency_keys::{IdempotencyKeys, KeyVerdict};
use crate::append::low_watermark::LowWatermark;
pub use crate::append::placed::Placed;
use crate::tables::tags;

/// Maximum number of sessions after an entry that opens one without a client's tag.
pub const SESSIONS_MAX: usize = 4096;
/// Maximum number of sessions. A client uses only a few, so this is enough for thousands of
/// concurrent processes.
pub const SHARED_SESSIONS_MAX: usize = 8192;
/// Number of append results that a session keeps to answer retries. This is twice the number of
/// appends that a client may have in flight, so every retry finds its result.
pub const RESULTS_PER_SESSION: usize = 512;
/// Maximum number of append results in all sessions together: about 10 MiB. Enough for a thousand
/// clients with all their appends in flight.
pub const RESULTS_MAX: usize = 262_144;

/// Number of append results per session that are never evicted to make room for other sessions. So
/// a client that appends rarely can still learn the outcome of its last appends after a lost
/// connection. These results take at most half of [`RESULTS_MAX`].
const RESULTS_KEPT: usize = 16;

/// The fencing token that the client chose for an append, if any.
fn plain_fence(group: &GroupHeader) -> Option<u64> {
    if let Fence::Token(token) = Fence::decode(group.fence) { Some(token) } else { None }
}

/// Encodes the body of an entry that sets the minimum fencing token. It has 16 bytes,
/// little-endian: version 1 (`u32`), zero (`u32`), token (`u64`).
pub(crate) fn encode_fence(fence: u64) -> Vec<u8> {
    [u64::from(tags::FENCE).to_le_bytes(), fence.to_le_bytes()].concat()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionEntry {
    Open(Opening),
    Fence(u64),
    /// The entry adds or revokes an access token; see [`crate::features::tokens::table`].
    Tokens,
}

/// Decodes the body of a `Session` entry.
///
/// # Errors
/// The body is malformed. Such an entry is never stored.
pub(crate) fn decode_session(body: &[u8]) -> Result<SessionEntry, FrameError> {
    let malformed = FrameError::Malformed { what: "session entry", at: 0 };
    if let Some(opening) = Opening::decode(body) {
        return Ok(SessionEntry::Open(opening));
    }
    if body.starts_with(&tags::TOKENS.to_le_bytes()) {
        return Ok(SessionEntry::Tokens);
    }

    let (head, fence) = body.split_at_checked(8).ok_or(malformed)?;
    match fence.try_into() {
        Ok(fence) if head == u64::from(tags::FENCE).to_le_bytes() => Ok(SessionEntry::Fence(u64::from_le_bytes(fence))),
        _ => Err(malformed),
    }
}

/// Result of checking an append against the session table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The append is not a retry and meets all its conditions, so it can be written.
    Accept,
    /// The append is a retry: an earlier attempt is already in the log at this position.
    Duplicate(Placed),
    /// The session is unknown or has expired, or the stored result of the append with this sequence
    /// number was evicted.
    Expired,
    /// An earlier append of the session is missing: the sequence number is too high.
    Gap {
        /// The sequence number that the session must use next.
        expected: u64,
    },
    /// The append is conditional on an expected offset, but its first record would get a different
    /// offset.
    Conflict {
        /// The offset that the append's first record would get: a stream offset for an append to a
        /// stream, else a log offset.
        next_offset: u64,
    },
    /// The append's fencing token is too low, because a newer writer has taken over.
    Fenced {
        /// The lowest fencing token that is accepted now.
        fence: u64,
    },
    /// The idempotency key was used for different records.
    KeyReused,
    /// The append has a new idempotency key, but the table of unexpired keys is full.
    TooManyKeys,
}

/// The state that detects retried appends: sessions with their recent results, idempotency keys,
/// and the highest fencing token. The state includes the effects of uncommitted entries, and can
/// undo those effects.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    table: HashMap<u64, Arc<Session>>,
    idle: IdleSessions,
    /// Sessions ordered by the log index of their oldest evictable append result, to find the next
    /// result to evict.
    evictable: LowWatermark,
    results: usize,
    fence: u64,
    keys: IdempotencyKeys,
    /// Undo records of uncommitted log entries, each with the index of its entry.
    undo: VecDeque<(Index, Undo)>,
}

/// When the heap [`Sessions::evictable`] grows beyond this size, it is rebuilt without its stale
/// entries.
const EVICTABLE_MAX: usize = 2 * SHARED_SESSIONS_MAX;

/// The memory use of the session table, as counts.
pub(crate) struct SessionsFootprint {
    pub(crate) sessions: usize,
    pub(crate) results: usize,
    /// Number of log entries that have undo records.
    pub(crate) undo: usize,
}

#[derive(Debug, Clone, Default)]
struct Session {
    last_sequence: u64,
    active_at: Index,
    results: VecDeque<Placed>,
}

impl Session {
    /// Log index of this session's oldest stored append result, which is its candidate for
    /// eviction. `None` if the session has at most [`RESULTS_KEPT`] results, because that many are
    /// never evicted.
    fn oldest_evictable(&self) -> Option<Index> {
        self.results.front().filter(|_| self.results.len() > RESULTS_KEPT).map(|oldest| oldest.index)
    }
}

#[derive(Debug, Clone)]
enum Undo {
    Opened { id: u64 },
    Evicted { id: u64, session: Arc<Session> },
    Appended { id: u64, active_at: Index },
    Forgotten { id: u64, placed: Placed },
    Fence { before: u64 },
}

impl Sessions {
    /// Checks whether an append may be written next. `next_offset` is the offset that its first
    /// record would get, in its stream or else in the log. `now_ms` is the timestamp of its entry.
    #[must_use]
    pub fn validate_at(&self, group: &GroupHeader, next_offset: u64, now_ms: u64) -> Verdict {
        if let Dedup::Key { key, digest } = Dedup::of(group) {
            match self.keys.validate(key, digest, now_ms) {
                KeyVerdict::New => {}
                KeyVerdict::Duplicate(placed) => return Verdict::Duplicate(placed),
                KeyVerdict::OtherRecords => return Verdict::KeyReused,
                KeyVerdict::Full => return Verdict::TooManyKeys,
            }
        }
        self.validate(group, next_offset)
    }

    /// Like [`Sessions::validate_at`], but ignores idempotency keys.
    #[must_use]
    pub fn validate(&self, group: &GroupHeader, next_offset: u64) -> Verdict {
        if let Dedup::Session { id, sequence } = Dedup::of(group) {
            let Some(session) = self.table.get(&id) else { return Verdict::Expired };
            if sequence <= session.last_sequence {
                let found = session.results.iter().rev().find(|placed| placed.sequence == sequence);
                return found.map_or(Verdict::Expired, |placed| Verdict::Duplicate(*placed));
            }
            if sequence > session.last_sequence + 1 {
                return Verdict::Gap { expected: session.last_sequence + 1 };
            }
        }

        if group.expected_offset.is_some_and(|expected| expected != next_offset) {
            return Verdict::Conflict { next_offset };
        }
        if plain_fence(group).is_some_and(|fence| fence < self.fence) {
            return Verdict::Fenced { fence: self.fence };
        }
        Verdict::Accept
    }

    /// Opens a session whose id is `index`, the index of the log entry that opens it.
    pub fn open(&mut self, index: Index) {
        self.open_as(index, index.0, Eviction::Global);
    }

    /// Like [`Sessions::open`], but the session gets the id `id` instead of the index of its log
    /// entry. At most one other session is evicted, by `rule`.
    pub(crate) fn open_as(&mut self, index: Index, id: u64, rule: Eviction) {
        self.table.insert(id, Arc::new(Session { active_at: index, ..Session::default() }));
        self.idle.insert(index, id);
        self.undo.push_back((index, Undo::Opened { id }));

        if self.table.len() > rule.limit() {
            let Some(id) = self.idle.pop(rule, |id| Some(self.table.get(&id)?.active_at)) else { return };
            let Some(session) = self.table.remove(&id) else { return };
            self.results -= session.results.len();
            self.undo.push_back((index, Undo::Evicted { id, session }));
        }
    }

    /// Removes all sessions after a disaster recovery, which may have lost some of their appends.
    /// `index` is the log entry that records the recovery. The minimum fencing token stays, so that
    /// fenced-off writers remain blocked.
    pub fn void(&mut self, index: Index) {
        self.undo.extend(self.table.drain().map(|(id, session)| (index, Undo::Evicted { id, session })));
        self.results = 0;
        self.rebuild_heaps();
    }

    /// The highest fencing token used so far; 0 if there is none.
    pub(crate) fn fence(&self) -> u64 {
        self.fence
    }

    pub(crate) fn set_fence(&mut self, index: Index, fence: u64) {
        self.undo.push_back((index, Undo::Fence { before: self.fence }));
        self.fence = fence;
    }

    /// Extends the lifetime of idempotency keys by `ms`, the length of an outage. `index` and
    /// `now_ms` are the index and timestamp of the entry that records the outage.
    pub(crate) fn exclude_time(&mut self, index: Index, ms: u64, now_ms: u64) {
        self.keys.exclude(index, ms, now_ms);
    }

    /// Stores `placed` as the result of the append with the header `group`, so that a retry gets
    /// the same result. This may evict the stored results of the oldest appends.
    pub fn append(&mut self, group: &GroupHeader, placed: Placed) {
        let index = placed.index;
        if let Some(fence) = plain_fence(group).filter(|fence| *fence > self.fence) {
            self.set_fence(index, fence);
        }

        let id = match Dedup::of(group) {
            Dedup::None => return,
            Dedup::Key { key, .. } => return self.keys.append(key, placed),
            Dedup::Session { id, .. } => id,
        };

        let Some(session) = self.table.get_mut(&id).map(Arc::make_mut) else { return };
        if session.results.len() == RESULTS_PER_SESSION
            && let Some(placed) = session.results.pop_front()
        {
            self.results -= 1;
            self.undo.push_back((index, Undo::Forgotten { id, placed }));
        }

        self.undo.push_back((index, Undo::Appended { id, active_at: session.active_at }));
        session.active_at = index;
        session.last_sequence = placed.sequence;
        session.results.push_back(placed);
        self.results += 1;
        if session.results.len() == RESULTS_KEPT + 1
            && let Some(oldest) = session.oldest_evictable()
        {
            self.evictable.note(oldest, id);
        }

        self.evict_results(index);
    }

    /// Evicts the oldest append results until at most [`RESULTS_MAX`] remain. The evictions are
    /// undone if the entry `index` is truncated.
    fn evict_results(&mut self, index: Index) {
        while self.results > RESULTS_MAX {
            let Some(id) = self.evictable.first(|id| self.table.get(&id)?.oldest_evictable()) else { return };
            let forgotten = self.table.get_mut(&id).map(Arc::make_mut).and_then(|session| session.results.pop_front());
            let Some(placed) = forgotten else { return };
            self.results -= 1;
            self.undo.push_back((index, Undo::Forgotten { id, placed }));
        }

        if self.evictable.len() > EVICTABLE_MAX {
            self.rebuild_heaps();
        }
    }

    /// Discards the undo records of committed entries, up to `index`.
    pub fn commit(&mut self, index: Index) {
        while self.undo.front().is_some_and(|(at, _)| *at <= index) {
            self.undo.pop_front();
        }
        self.keys.commit(index);
    }

    /// Undoes all entries from `index` on, which were truncated.
    pub fn truncate(&mut self, index: Index) {
        self.keys.truncate(index);

        let before = self.undo.len();
        while self.undo.back().is_some_and(|(at, _)| *at >= index)
            && let Some((_, step)) = self.undo.pop_back()
        {
            self.undo_step(step);
        }
        if self.undo.len() < before {
            // Rebuild the eviction heaps: they assume that indexes only grow, and the undo lowered
            // some.
            self.rebuild_heaps();
        }
    }

    /// A copy of the table as it was after entry `index`, with later entries undone.
    #[must_use]
    pub fn as_of(&self, index: Index) -> Sessions {
        let mut then = self.clone();
        then.truncate(index.next());
        then.undo.clear();
        then
    }

    /// A cheap copy that can be truncated and encoded, but cannot validate appends.
    pub(crate) fn share(&self) -> Sessions {
        Sessions {
            table: self.table.clone(),
            results: self.results,
            fence: self.fence,
            keys: self.keys.without_lookup(),
            undo: self.undo.clone(),
            ..Sessions::default()
        }
    }

    /// The table of idempotency keys. A checkpoint stores this table in a section of its own, apart
    /// from the sessions.
    pub(crate) fn keys(&self) -> &IdempotencyKeys {
        &self.keys
    }

    pub(crate) fn with_keys(self, keys: IdempotencyKeys) -> Sessions {
        Sessions { keys, ..self }
    }

    /// Number of open sessions; at most [`SHARED_SESSIONS_MAX`].
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn footprint(&self) -> SessionsFootprint {
        let entries: BTreeSet<Index> = self.undo.iter().map(|(at, _)| *at).collect();
        SessionsFootprint { sessions: self.table.len(), results: self.results, undo: entries.len() }
    }

    /// Whether there are no open sessions. Idempotency keys do not count.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Rebuilds the two eviction heaps, `idle` and `evictable`, from the table.
    fn rebuild_heaps(&mut self) {
        let sessions = || self.table.iter();
        self.idle = IdleSessions::default();
        for (id, session) in sessions() {
            self.idle.insert(session.active_at, *id);
        }
        self.evictable = sessions().filter_map(|(id, session)| Some((session.oldest_evictable()?, *id))).collect();
    }

    /// Undoes one change to the session table. The caller must then call
    /// [`Sessions::rebuild_heaps`].
    fn undo_step(&mut self, step: Undo) {
        match step {
            // The total count of stored results needs no update, because all appends of this
            // session were already undone.
            Undo::Opened { id } => _ = self.table.remove(&id),
            Undo::Evicted { id, session } => {
                self.results += session.results.len();
                self.table.insert(id, session);
            }
            Undo::Forgotten { id, placed } => {
                let Some(session) = self.table.get_mut(&id).map(Arc::make_mut) else { return };
                session.results.push_front(placed);
                self.results += 1;
            }
            Undo::Appended { id, active_at } => {
                let Some(session) = self.table.get_mut(&id).map(Arc::make_mut) else { return };
                session.active_at = active_at;
                session.last_sequence -= 1;
                self.results -= usize::from(session.results.pop_back().is_some());
            }
            Undo::Fence { before } => self.fence = before,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::Fields;

    fn group(session: u64, sequence: u64) -> GroupHeader {
        GroupHeader {
            len: 64,
            count: 1,
            session: Some(session),
            sequence: Some(sequence),
            expected_offset: None,
            fence: None,
        }
    }

    fn placed(sequence: u64, index: u64) -> Placed {
        Placed { sequence, index: Index(index), first: index * 10, count: 1, term: 1, timestamp_ms: 0 }
    }

    #[test]
    fn a_retry_finds_its_first_place_and_a_skipped_sequence_is_a_gap() {
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Accept);
        sessions.append(&group(5, 1), placed(1, 6));
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Duplicate(placed(1, 6)));
        assert_eq!(sessions.validate(&group(5, 3), 0), Verdict::Gap { expected: 2 });
        assert_eq!(sessions.validate(&group(9, 1), 0), Verdict::Expired);
    }

    #[test]
    fn truncation_takes_back_everything_above_and_nothing_below() {
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        sessions.append(&group(5, 1), placed(1, 6));
        sessions.commit(Index(6));
        sessions.append(&group(5, 2), placed(2, 7));
        sessions.append(&GroupHeader { fence: Some(9), ..group(5, 3) }, placed(3, 7));
        sessions.open(Index(8));
        sessions.truncate(Index(7));
        assert_eq!(sessions.validate(&group(5, 2), 0), Verdict::Accept);
        assert_eq!(sessions.validate(&GroupHeader { fence: Some(1), ..group(5, 2) }, 0), Verdict::Accept);
        assert_eq!(sessions.validate(&group(8, 1), 0), Verdict::Expired);
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Duplicate(placed(1, 6)));
    }

    #[test]
    fn the_entry_of_a_recovery_voids_sessions_and_no_other_membership_does() {
        use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
        let members = crate::membership::Members::default();
        let sealed = |bytes: Vec<u8>| {
            let body = Body::from_chunks(vec![bytes.into()]);
            let crc = body.crc();
            let kind = Kind::Membership;
            let spec = HeaderSpec { kind, term: 3, index: 9, base_offset: 70, count: 0, timestamp_ms: 0 };
            Frame::seal(spec, Chain::START, body, crc)
        };
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        crate::entry::apply_to_sessions(&mut sessions, &sealed(members.encode().expect("small"))).expect("whole");
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Accept);
        let voiding = sealed(members.encode_voiding_sessions().expect("small"));
        crate::entry::apply_to_sessions(&mut sessions, &voiding).expect("whole");
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Expired);
    }

    #[test]
    fn void_sessions_expire_and_come_back_when_the_entry_is_truncated() {
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        sessions.append(&GroupHeader { fence: Some(9), ..group(5, 1) }, placed(1, 6));
        sessions.open(Index(7));
        sessions.commit(Index(7));
        sessions.void(Index(8));
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Expired);
        assert_eq!(sessions.validate(&group(7, 1), 0), Verdict::Expired);
        assert_eq!(sessions.footprint().sessions, 0);
        sessions.open(Index(9));
        assert_eq!(sessions.validate(&GroupHeader { fence: Some(8), ..group(9, 1) }, 0), Verdict::Fenced { fence: 9 });
        let (mut kept, mut gone) = (Vec::new(), Vec::new());
        sessions.as_of(Index(9)).encode_deltas(&mut kept);
        sessions.truncate(Index(8));
        assert_eq!(sessions.validate(&group(5, 1), 0), Verdict::Duplicate(placed(1, 6)));
        assert_eq!(sessions.validate(&group(7, 1), 0), Verdict::Accept);
        sessions.as_of(Index(7)).encode_deltas(&mut gone);
        assert_ne!(kept, gone);
    }

    #[test]
    fn the_session_idle_for_the_longest_stretch_of_log_is_evicted_and_comes_back_on_truncation() {
        let mut sessions = Sessions::default();
        for index in 1..=SESSIONS_MAX as u64 {
            sessions.open(Index(index));
        }
        sessions.append(&group(1, 1), placed(1, 10_000));
        sessions.commit(Index(10_000));
        sessions.open(Index(10_001));
        assert_eq!(sessions.validate(&group(2, 1), 0), Verdict::Expired);
        assert_eq!(sessions.validate(&group(1, 2), 0), Verdict::Accept);
        assert_eq!(sessions.len(), SESSIONS_MAX);
        sessions.truncate(Index(10_001));
        assert_eq!(sessions.validate(&group(2, 1), 0), Verdict::Accept);
    }

    #[test]
    fn results_of_one_session_are_bounded_and_old_ones_answer_expired() {
        let mut sessions = Sessions::default();
        sessions.open(Index(1));
        for sequence in 1..=RESULTS_PER_SESSION as u64 + 1 {
            sessions.append(&group(1, sequence), placed(sequence, sequence + 1));
        }
        assert_eq!(sessions.validate(&group(1, 1), 0), Verdict::Expired);
        assert!(matches!(sessions.validate(&group(1, 2), 0), Verdict::Duplicate(_)));
    }

    /// Appends once in each session of `open`, a list of (id, last sequence number). Each append
    /// gets its own entry.
    fn append_in(sessions: &mut Sessions, open: &mut [(u64, u64)], index: &mut u64) {
        for (id, sequence) in open {
            (*index, *sequence) = (*index + 1, *sequence + 1);
            let group = group(*id, *sequence);
            assert_eq!(sessions.validate(&group, 0), Verdict::Accept, "{} sessions", sessions.len());
            sessions.append(&group, placed(*sequence, *index));
        }
        sessions.commit(Index(*index));
    }

    /// If the sessions store too many append results, only old results are evicted, never a whole
    /// session. The client of an evicted session could not learn the outcome of an append in
    /// flight.
    #[test]
    fn many_busy_sessions_share_the_results_and_none_is_evicted() {
        let mut sessions = Sessions::default();
        sessions.open(Index(1));
        sessions.append(&group(1, 1), placed(1, 2));
        let (mut index, mut open) = (2, Vec::new());
        for more in [256, 768, 1024] {
            for _ in 0..more {
                index += 1;
                sessions.open(Index(index));
                open.push((index, 0));
            }
            (0..=RESULTS_PER_SESSION).for_each(|_| append_in(&mut sessions, &mut open, &mut index));
            assert!(sessions.footprint().results <= RESULTS_MAX);
            // The number of append results that each busy session must still have. The `- 1` leaves
            // room for the result of the idle session.
            let each = (RESULTS_MAX / open.len() - 1).min(RESULTS_PER_SESSION - 1) as u64;
            for (id, sequence) in [open[0], open[open.len() - 1]] {
                assert!(matches!(sessions.validate(&group(id, sequence + 1 - each), 0), Verdict::Duplicate(_)));
                assert_eq!(sessions.validate(&group(id, sequence - each - 1), 0), Verdict::Expired);
            }
        }
        assert_eq!(
            sessions.validate(&group(1, 1), 0),
            Verdict::Duplicate(placed(1, 2)),
            "the only result of an idle session is kept"
        );
    }

    #[test]
    fn sessions_that_nobody_uses_any_more_cost_a_busy_one_nothing() {
        let mut sessions = Sessions::default();
        let mut index = SESSIONS_MAX as u64;
        let mut dead: Vec<(u64, u64)> = (1..index).map(|id| (id, 0)).collect();
        dead.iter().for_each(|(id, _)| sessions.open(Index(*id)));
        (0..RESULTS_MAX / SESSIONS_MAX + 1).for_each(|_| append_in(&mut sessions, &mut dead, &mut index));
        index += 1;
        sessions.open(Index(index));
        let mut busy = [(index, 0)];
        (0..2 * RESULTS_PER_SESSION).for_each(|_| append_in(&mut sessions, &mut busy, &mut index));
        let oldest = busy[0].1 + 1 - RESULTS_PER_SESSION as u64;
        assert!(matches!(sessions.validate(&group(busy[0].0, oldest), 0), Verdict::Duplicate(_)));
    }

    #[test]
    fn what_was_forgotten_for_an_append_comes_back_when_it_is_truncated() {
        let mut sessions = Sessions::default();
        let mut open: Vec<(u64, u64)> = (1..=600).map(|id| (id, 0)).collect();
        let mut index = 600;
        open.iter().for_each(|(id, _)| sessions.open(Index(*id)));
        (0..RESULTS_PER_SESSION).for_each(|_| append_in(&mut sessions, &mut open, &mut index));
        let (before, open_before) = (sessions.clone(), open.clone());
        for more in 1..=2000 {
            let (id, sequence) = &mut open[more % 7 * 50];
            *sequence += 1;
            sessions.append(&group(*id, *sequence), placed(*sequence, index + more as u64));
        }
        assert_eq!(sessions.footprint().results, RESULTS_MAX);
        sessions.truncate(Index(index + 1));
        let (mut expected, mut found) = (Vec::new(), Vec::new());
        before.encode_deltas(&mut expected);
        sessions.encode_deltas(&mut found);
        assert!(expected == found);
        // Three copies of the session table must evict the same append results from now on: the
        // original, the rolled-back copy and the decoded copy.
        let back = Sessions::decode_deltas(&mut Fields::new(&found)).expect("whole");
        let later = [before, sessions, back].map(|mut sessions| {
            let (mut open, mut index) = (open_before.clone(), index);
            open.truncate(250);
            (0..20).for_each(|_| append_in(&mut sessions, &mut open, &mut index));
            (0..SESSIONS_MAX as u64).for_each(|more| sessions.open(Index(index + 1 + more)));
            let mut bytes = Vec::new();
            sessions.encode_deltas(&mut bytes);
            bytes
        });
        assert!(later[0] == later[1] && later[1] == later[2]);
    }

    #[test]
    fn a_fence_that_was_set_lower_lets_older_writers_in_until_its_entry_is_gone() {
        let mut sessions = Sessions::default();
        let with = |fence| GroupHeader { session: None, sequence: None, fence: Some(fence), ..group(1, 1) };
        sessions.append(&with(900), placed(1, 2));
        sessions.set_fence(Index(3), 7);
        assert_eq!(sessions.validate(&with(7), 0), Verdict::Accept);
        assert_eq!(sessions.validate(&with(6), 0), Verdict::Fenced { fence: 7 });
        sessions.truncate(Index(3));
        assert_eq!(sessions.validate(&with(7), 0), Verdict::Fenced { fence: 900 });

        assert_eq!(decode_session(&encode_fence(7)), Ok(SessionEntry::Fence(7)));
        assert!(matches!(decode_session(&[]), Ok(SessionEntry::Open(_))), "it opens a session");
        for bad in [&encode_fence(7)[..15], &[0; 16], &[1]] {
            assert!(decode_session(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_expected_offset_and_a_fence_are_judged_after_the_sequence() {
        let mut sessions = Sessions::default();
        sessions.open(Index(1));
        let mut header = GroupHeader { expected_offset: Some(7), fence: Some(3), ..group(1, 1) };
        assert_eq!(sessions.validate(&header, 8), Verdict::Conflict { next_offset: 8 });
        assert_eq!(sessions.validate(&header, 7), Verdict::Accept);
        sessions.append(&header, placed(1, 2));
        assert!(matches!(sessions.validate(&header, 8), Verdict::Duplicate(_)));
        header = GroupHeader { fence: Some(2), ..group(1, 2) };
        assert_eq!(sessions.validate(&header, 8), Verdict::Fenced { fence: 3 });
    }

    /// Generates test numbers: mostly small values and timestamps as in a real log, and sometimes
    /// arbitrary or extreme values.
    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![4 => 0u64..300, 2 => Just(1_700_000_000_000u64), 1 => any::<u64>(), 1 => Just(u64::MAX)]
    }

    fn result() -> impl Strategy<Value = Placed> {
        (number(), number(), number(), any::<u32>(), number(), number()).prop_map(
            |(sequence, index, first, count, term, timestamp_ms)| Placed {
                sequence,
                index: Index(index),
                first,
                count,
                term,
                timestamp_ms,
            },
        )
    }

    proptest! {
        /// Delta encoding is lossless for arbitrary values.
        #[test]
        fn a_table_comes_back_from_its_deltas(
            fence in any::<u64>(),
            table in proptest::collection::btree_map(
                any::<u64>(),
                (number(), number(), proptest::collection::vec(result(), 0..8)),
                0..8,
            ),
        ) {
            let mut sessions = Sessions { fence, ..Sessions::default() };
            for (id, (last_sequence, active_at, results)) in table {
                let active_at = Index(active_at);
                sessions.results += results.len();
                sessions.table.insert(id, Arc::new(Session { last_sequence, active_at, results: results.into() }));
            }
            let mut deltas = Vec::new();
            sessions.encode_deltas(&mut deltas);
            let mut from = Fields::new(&deltas);
            let back = Sessions::decode_deltas(&mut from).expect("a decodable table");
            prop_assert!(from.rest().is_empty());
            prop_assert_eq!(back.results, sessions.results);
            let (mut before, mut after) = (Vec::new(), Vec::new());
            sessions.encode_deltas(&mut before);
            back.encode_deltas(&mut after);
            prop_assert_eq!(before, after);
        }

        /// Malformed input must not cause a panic or excessive allocation.
        #[test]
        fn bytes_of_anybody_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(sessions) = Sessions::decode_deltas(&mut Fields::new(&bytes)) {
                prop_assert!(sessions.results <= bytes.len());
            }
        }
    }
}
