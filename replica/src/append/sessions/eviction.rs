//! The choice of the session that makes room for a new one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use graven_protocol::SESSION_TAG_SHIFT;

use super::{SESSIONS_MAX, SHARED_SESSIONS_MAX};
use crate::append::low_watermark::LowWatermark;

/// The eviction rule of an entry that opens a session. The entry names its rule, so that a log
/// replays as it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// Evicts the least recently used session of all.
    Global,
    /// Evicts the least recently used session of the caller that has the most sessions.
    ByCaller,
}

impl Eviction {
    /// The number of sessions beyond which one is evicted.
    pub(crate) fn limit(self) -> usize {
        match self {
            Eviction::Global => SESSIONS_MAX,
            Eviction::ByCaller => SHARED_SESSIONS_MAX,
        }
    }
}

/// The open sessions by their caller's tag, each once, ordered by the index of their last append.
#[derive(Debug, Clone, Default)]
pub(super) struct IdleSessions(BTreeMap<u64, LowWatermark>);

impl IdleSessions {
    pub(super) fn insert(&mut self, active_at: u64, id: u64) {
        self.0.entry(id >> SESSION_TAG_SHIFT).or_default().note(active_at, id);
    }

    /// Removes the session that `rule` evicts, and returns its id. Ties go to the lowest id.
    pub(super) fn pop(&mut self, rule: Eviction, active_at: impl Fn(u64) -> Option<u64>) -> Option<u64> {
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
