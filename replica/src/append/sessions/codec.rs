//! Encoding of the session table in a checkpoint; see `snapshot/FORMAT.md`.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use graven_raft::Index;

use super::{Placed, RESULTS_MAX, RESULTS_PER_SESSION, SHARED_SESSIONS_MAX, Session, Sessions};
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, put_varint};

/// Flag in the delta encoding of an append result. It means that the sequence number is not the
/// previous one plus 1, and that the difference is encoded explicitly.
const OTHER_SEQUENCE: u8 = 1;
const OTHER_COUNT: u8 = 2;
const OTHER_TERM: u8 = 4;

impl Placed {
    /// A synthetic append result that serves as the baseline for delta-encoding the first stored
    /// result of a session.
    fn before_first(session: u64, last_sequence: u64, results: u64) -> Placed {
        let sequence = last_sequence.wrapping_sub(results);
        // Encode the first log index as its difference from the session id. The difference is small
        // if the id is simply the index of the entry that opened the session. That holds unless the
        // id includes a hash of the client's name or a random part.
        Placed { sequence, index: Index(session), first: 0, count: 0, term: 0, timestamp_ms: 0 }
    }

    /// Encodes this append result as its difference from the previous result, `last`. All values
    /// are encoded losslessly, but small increases take the fewest bytes.
    fn encode_after(&self, last: &Placed, out: &mut Vec<u8>) {
        let sequence = self.sequence.wrapping_sub(last.sequence);
        let flags = [
            (sequence != 1, OTHER_SEQUENCE, sequence),
            (self.count != last.count, OTHER_COUNT, u64::from(self.count)),
            (self.term != last.term, OTHER_TERM, self.term.wrapping_sub(last.term)),
        ];
        let set = flags.iter().filter(|(is_set, ..)| *is_set);
        let head = set.clone().fold(0, |head, (_, flag, _)| head | flag);

        put_varint(out, u128::from(self.index.0.wrapping_sub(last.index.0)) << 3 | u128::from(head));
        put_varint(out, self.first.wrapping_sub(last.first.wrapping_add(u64::from(last.count))));
        put_varint(out, self.timestamp_ms.wrapping_sub(last.timestamp_ms));
        for (_, _, number) in set {
            put_varint(out, *number);
        }
    }

    /// Decodes the output of [`Placed::encode_after`].
    fn decode_after(last: &Placed, from: &mut Fields<'_>) -> Option<Placed> {
        let head = from.varint()?;
        let index = Index(last.index.0.wrapping_add(u64::try_from(head >> 3).ok()?));
        let first = last.first.wrapping_add(u64::from(last.count)).wrapping_add(from.varint_u64()?);
        let timestamp_ms = last.timestamp_ms.wrapping_add(from.varint_u64()?);

        let mut flagged = |flag: u8| if head as u8 & flag > 0 { from.varint_u64().map(Some) } else { Some(None) };
        let sequence = last.sequence.wrapping_add(flagged(OTHER_SEQUENCE)?.unwrap_or(1));
        let count = flagged(OTHER_COUNT)?.map_or(Some(last.count), |count| count.try_into().ok())?;
        let term = last.term.wrapping_add(flagged(OTHER_TERM)?.unwrap_or(0));
        Some(Placed { sequence, index, first, count, term, timestamp_ms })
    }
}

impl Sessions {
    /// Decodes the table with fixed-width integers that states of the versions 1 and 2 have.
    pub(crate) fn decode(from: &mut Fields<'_>) -> Result<Sessions, TableError> {
        let mut sessions = Sessions { fence: from.u64().ok_or(Malformed)?, ..Sessions::default() };
        let count = from.u32().ok_or(Malformed)? as usize;
        if count > SHARED_SESSIONS_MAX {
            return Err(Invalid("there are too many sessions"));
        }

        for _ in 0..count {
            let id = from.u64().ok_or(Malformed)?;
            let mut session = Session {
                last_sequence: from.u64().ok_or(Malformed)?,
                active_at: Index(from.u64().ok_or(Malformed)?),
                results: VecDeque::new(),
            };
            let results = from.u32().ok_or(Malformed)? as usize;
            if results > RESULTS_PER_SESSION {
                return Err(Invalid("there are too many results"));
            }

            for _ in 0..results {
                session.results.push_back(Placed {
                    sequence: from.u64().ok_or(Malformed)?,
                    index: Index(from.u64().ok_or(Malformed)?),
                    first: from.u64().ok_or(Malformed)?,
                    count: u32::try_from(from.u64().ok_or(Malformed)?).map_err(|_| Malformed)?,
                    term: from.u64().ok_or(Malformed)?,
                    timestamp_ms: from.u64().ok_or(Malformed)?,
                });
            }
            sessions.results += session.results.len();
            if sessions.table.insert(id, Arc::new(session)).is_some() {
                return Err(Invalid("two sessions have the same id"));
            }
        }

        sessions.rebuild_heaps();
        if sessions.results > RESULTS_MAX {
            return Err(Invalid("there are too many results"));
        }
        Ok(sessions)
    }

    /// Delta-encodes the session table; see `snapshot/FORMAT.md`. The table must contain no
    /// uncommitted entries.
    pub(crate) fn encode_deltas(&self, out: &mut Vec<u8>) {
        put_varint(out, self.fence);
        put_varint(out, self.table.len() as u64);

        let mut before = 0;
        let ids: BTreeSet<u64> = self.table.keys().copied().collect();
        for (id, session) in ids.into_iter().filter_map(|id| Some((id, self.table.get(&id)?))) {
            let results = session.results.len() as u64;
            let active_after_id = session.active_at.0.wrapping_sub(id);
            for number in [id.wrapping_sub(before), session.last_sequence, active_after_id, results] {
                put_varint(out, number);
            }
            before = id;

            let mut last = Placed::before_first(id, session.last_sequence, results);
            for placed in &session.results {
                placed.encode_after(&last, out);
                last = *placed;
            }
        }
    }

    /// Decodes the output of [`Sessions::encode_deltas`].
    pub(crate) fn decode_deltas(from: &mut Fields<'_>) -> Result<Sessions, TableError> {
        let mut sessions = Sessions { fence: from.varint_u64().ok_or(Malformed)?, ..Sessions::default() };
        let count = from.varint_u64().ok_or(Malformed)?;
        if count > SHARED_SESSIONS_MAX as u64 {
            return Err(Invalid("there are too many sessions"));
        }

        let mut before: Option<u64> = None;
        for _ in 0..count {
            let id = before.unwrap_or(0).wrapping_add(from.varint_u64().ok_or(Malformed)?);
            if before.is_some_and(|before| id <= before) {
                return Err(Invalid("the sessions are out of order"));
            }
            before = Some(id);

            let last_sequence = from.varint_u64().ok_or(Malformed)?;
            let active_at = Index(id.wrapping_add(from.varint_u64().ok_or(Malformed)?));
            let max_results = RESULTS_PER_SESSION.min(RESULTS_MAX - sessions.results);
            let count = from.varint_u64().ok_or(Malformed)?;
            if count > max_results as u64 {
                return Err(Invalid("there are too many results"));
            }

            let mut results = VecDeque::new();
            let mut last = Placed::before_first(id, last_sequence, count);
            for _ in 0..count {
                last = Placed::decode_after(&last, from).ok_or(Malformed)?;
                results.push_back(last);
            }

            sessions.results += results.len();
            sessions.table.insert(id, Arc::new(Session { last_sequence, active_at, results }));
        }

        sessions.rebuild_heaps();
        Ok(sessions)
    }
}
