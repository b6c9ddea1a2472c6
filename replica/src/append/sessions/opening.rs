//! The log entry that opens a session, and the id that the session gets.
//!
//! The upper part of a session id is a tag that identifies the client, or 0. The lower part is
//! random from the feature level [`RANDOM_IDS_LEVEL`] on, and the entry's index below that level.
//! Random ids are safer, because indexes repeat when all nodes go back to older copies of their
//! disks. A client that kept running would then append in the session of another client, and get
//! that client's results.

use graven_protocol::SESSION_TAG_SHIFT;
use graven_protocol::levels::RANDOM_IDS_LEVEL;
use graven_protocol::tables::SHARED_SESSIONS_LEVEL;
use graven_raft::Index;

use super::{Eviction, Sessions};
use crate::codec::Fields;
use crate::tables::tags;

/// The highest value that fits into the lower bits of a session id. The upper bits identify the
/// client.
const NONCE_MAX: u64 = (1 << SESSION_TAG_SHIFT) - 1;

/// The content of an entry that opens a session; see `snapshot/FORMAT.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Opening {
    tag: u32,
    pub(crate) rule: Eviction,
    /// The random lower part of the session id; `None` if the entry's index is used instead.
    nonce: Option<u64>,
}

impl Opening {
    /// Builds the entry at `index`, which opens a session. `tag` identifies the client, and becomes
    /// the upper bits of the session id.
    ///
    /// A random id is derived from `seed`, and differs from the ids of all open `sessions`. `seed`
    /// must not repeat, even after the nodes are restored from older copies of their disks.
    pub(crate) fn new(sessions: &Sessions, feature_level: u32, tag: u32, index: Index, seed: u64) -> Opening {
        let rule = if feature_level >= SHARED_SESSIONS_LEVEL { rule_of(tag) } else { Eviction::Global };
        if feature_level < RANDOM_IDS_LEVEL {
            return Opening { tag, rule, nonce: None };
        }

        let mut random = mix(seed) ^ index.0;
        loop {
            random = mix(random);
            let opening = Opening { tag, rule, nonce: Some((random & NONCE_MAX).max(1)) };
            if !sessions.table.contains_key(&opening.id(index)) {
                return opening;
            }
        }
    }

    /// The id of the session, if this entry has the index `index`.
    pub(crate) fn id(self, index: Index) -> u64 {
        session_id(self.nonce.unwrap_or(index.0), self.tag)
    }

    /// Whether the session `id`, which has written in the entry `used_at`, certainly has a random
    /// id. Any other id has the index of an earlier entry.
    pub(crate) fn is_random(id: u64, used_at: Index) -> bool {
        id & NONCE_MAX >= used_at.0
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let version = match (self.nonce, self.rule) {
            (Some(_), _) => tags::OPEN_RANDOM,
            (None, Eviction::ByCaller) => tags::OPEN_SHARED,
            (None, Eviction::Global) if self.tag > 0 => tags::OPEN_TAGGED,
            (None, Eviction::Global) => return Vec::new(),
        };

        let mut body = [version.to_le_bytes(), self.tag.to_le_bytes()].concat();
        body.extend(self.nonce.into_iter().flat_map(u64::to_le_bytes));
        body
    }

    /// Decodes the body of a `Session` entry; `None` if it is malformed or opens no session.
    pub(super) fn decode(body: &[u8]) -> Option<Opening> {
        if body.is_empty() {
            return Some(Opening { tag: 0, rule: Eviction::Global, nonce: None });
        }

        let mut from = Fields::new(body);
        let version = from.u32()?;
        let tag = from.u32()?;
        let opening = match version {
            tags::OPEN_TAGGED => Opening { tag, rule: Eviction::Global, nonce: None },
            tags::OPEN_SHARED => Opening { tag, rule: Eviction::ByCaller, nonce: None },
            tags::OPEN_RANDOM => {
                let nonce = from.u64().filter(|nonce| (1..=NONCE_MAX).contains(nonce))?;
                Opening { tag, rule: rule_of(tag), nonce: Some(nonce) }
            }
            _ => return None,
        };
        from.rest().is_empty().then_some(opening)
    }
}

pub(super) fn session_id(lower: u64, tag: u32) -> u64 {
    lower | u64::from(tag) << SESSION_TAG_SHIFT
}

/// The eviction rule for a session of the client with `tag`. Only clients with a non-zero tag are
/// limited to a share of the session table.
fn rule_of(tag: u32) -> Eviction {
    if tag > 0 { Eviction::ByCaller } else { Eviction::Global }
}

/// One step of the generator SplitMix64.
fn mix(state: u64) -> u64 {
    let mut bits = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    bits = (bits ^ bits >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    bits = (bits ^ bits >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    bits ^ bits >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_writes_the_entry_that_its_nodes_can_read() {
        let at_level = |level, tag| Opening::new(&Sessions::default(), level, tag, Index(9), 1);
        assert!(at_level(6, 0).encode().is_empty());
        assert_eq!(at_level(12, 7).encode(), [3, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(at_level(13, 7).encode(), [4, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(at_level(13, 7).id(Index(9)), 7 << 44 | 9);

        for opening in [at_level(6, 0), at_level(12, 7), at_level(13, 7), at_level(14, 0), at_level(14, 7)] {
            assert_eq!(Opening::decode(&opening.encode()), Some(opening));
        }
    }

    #[test]
    fn a_random_id_cannot_change_its_tag() {
        let body = |nonce: u64| [[5, 0, 0, 0, 7, 0, 0, 0], nonce.to_le_bytes()].concat();
        assert_eq!(Opening::decode(&body(300)).map(|opening| opening.id(Index(9))), Some(7 << 44 | 300));
        assert_eq!(Opening::decode(&body(1 << 44)), None);
        assert_eq!(Opening::decode(&body(0)), None);
    }

    #[test]
    fn a_random_id_differs_from_those_of_open_sessions() {
        let mut sessions = Sessions::default();
        let first = Opening::new(&sessions, 14, 7, Index(9), 1);
        sessions.open_as(Index(9), first.id(Index(9)), first.rule);

        assert_ne!(Opening::new(&sessions, 14, 7, Index(9), 1).id(Index(9)), first.id(Index(9)));
    }
}
