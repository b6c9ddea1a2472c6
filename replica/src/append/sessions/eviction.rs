//! Chooses the session to evict when the session table is full.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use graven_protocol::SESSION_TAG_SHIFT;
use graven_raft::Index;

use super::{SESSIONS_MAX, SHARED_SESSIONS_MAX};
use crate::append::low_watermark::LowWatermark;

/// The eviction rule of an entry that opens a session. The rule is stored in the entry, so that a
/// replay of the log evicts the same sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// Evicts the least recently used session of all.
    Global,
    /// Evicts the least recently used session of the caller that has the most sessions.
    ByCaller,
}

impl Eviction {
    /// The maximum number of sessions under this rule. Opening one more evicts a session.
    pub(crate) fn limit(self) -> usize {
        match self {
            Eviction::Global => SESSIONS_MAX,
            Eviction::ByCaller => SHARED_SESSIONS_MAX,
        }
    }
}

/// The open sessions, grouped by client. The key is the client's tag: the upper bits of its session
/// ids. Each session appears once, and a client's sessions are ordered by the index of their last
/// append.
#[derive(Debug, Clone, Default)]
pub(super) struct IdleSessions(BTreeMap<u64, LowWatermark>);

impl IdleSessions {
    pub(super) fn insert(&mut self, active_at: Index, id: u64) {
        self.0.entry(id >> SESSION_TAG_SHIFT).or_default().note(active_at, id);
    }

    /// Removes the session that `rule` evicts, and returns its id. Ties go to the lowest id.
    pub(super) fn pop(&mut self, rule: Eviction, active_at: impl Fn(u64) -> Option<Index>) -> Option<u64> {
        let candidates = self.0.values_mut().filter_map(|sessions| {
            let id = sessions.first(&active_at)?;
            let weight = if rule == Eviction::ByCaller { sessions.len() } else { 0 };
            Some((Reverse(weight), active_at(id)?, id))
        });
        let (.., id) = candidates.min()?;

        let tag = id >> SESSION_TAG_SHIFT;
        let sessions = self.0.get_mut(&tag)?;
        sessions.remove_first();
        if sessions.len() == 0 {
            self.0.remove(&tag);
        }
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::append::sessions::Sessions;
    use crate::append::sessions::opening::session_id;
    use crate::codec::Fields;

    fn open(sessions: &mut Sessions, indexes: Range<u64>, tag: u32) {
        for index in indexes {
            sessions.open_as(Index(index), session_id(index, tag), Eviction::ByCaller);
        }
    }

    fn encoded(sessions: &Sessions) -> Vec<u8> {
        let mut bytes = Vec::new();
        sessions.encode_deltas(&mut bytes);
        bytes
    }

    #[test]
    fn a_caller_that_floods_the_table_evicts_only_its_own_sessions() {
        let mut sessions = Sessions::default();
        open(&mut sessions, 1..1000, 7);
        open(&mut sessions, 1000..30_000, 8);

        assert_eq!(sessions.len(), SHARED_SESSIONS_MAX);
        assert!((1..1000).all(|index| sessions.table.contains_key(&session_id(index, 7))));
        assert!(sessions.table.contains_key(&session_id(29_999, 8)));
    }

    #[test]
    fn a_decoded_table_and_a_truncated_one_evict_as_the_original_does() {
        let mut original = Sessions::default();
        open(&mut original, 1..5000, 7);
        open(&mut original, 5000..10_000, 8);
        let decoded = Sessions::decode_deltas(&mut Fields::new(&encoded(&original))).expect("whole");
        let mut truncated = original.clone();
        open(&mut truncated, 10_000..12_000, 9);
        truncated.truncate(Index(10_000));

        let later = [original, decoded, truncated].map(|mut sessions| {
            open(&mut sessions, 10_000..14_000, 6);
            encoded(&sessions)
        });
        assert!(later[0] == later[1] && later[1] == later[2]);
    }
}
