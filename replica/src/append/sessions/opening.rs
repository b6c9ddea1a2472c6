//! The log entry that opens a session, and the id that the session gets.
//!
//! The upper part of a session id is a tag that identifies the client, or 0. The lower part is
//! random, because indexes repeat when all nodes go back to older copies of their disks. A client
//! that kept running would then append in the session of another client, and get that client's
//! results. Stored entries may lack the random part, and their index is then used instead.

use graven_protocol::SESSION_TAG_SHIFT;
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
    /// Builds the entry at `index`, which opens a session, and its body. `tag` identifies the
    /// client, and becomes the upper bits of the session id.
    ///
    /// The id is derived from `seed`, and differs from the ids of all open `sessions`. `seed`
    /// must not repeat, even after the nodes are restored from older copies of their disks.
    pub(crate) fn draw(sessions: &Sessions, tag: u32, index: Index, seed: u64) -> (Opening, Vec<u8>) {
        let mut random = mix(seed) ^ index.0;
        let nonce = loop {
            random = mix(random);
            let nonce = (random & NONCE_MAX).max(1);
            if !sessions.table.contains_key(&session_id(nonce, tag)) {
                break nonce;
            }
        };

        let body = [&tags::OPEN_RANDOM.to_le_bytes()[..], &tag.to_le_bytes(), &nonce.to_le_bytes()].concat();
        (Opening { tag, rule: rule_of(tag), nonce: Some(nonce) }, body)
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
    fn stored_entries_of_every_form_are_decoded() {
        let decoded = |body: &[u8]| Opening::decode(body).map(|opening| (opening.id(Index(9)), opening.rule));
        assert_eq!(decoded(&[]), Some((9, Eviction::Global)));
        assert_eq!(decoded(&[3, 0, 0, 0, 7, 0, 0, 0]), Some((7 << 44 | 9, Eviction::Global)));
        assert_eq!(decoded(&[4, 0, 0, 0, 7, 0, 0, 0]), Some((7 << 44 | 9, Eviction::ByCaller)));

        for tag in [0, 7] {
            let (opening, body) = Opening::draw(&Sessions::default(), tag, Index(9), 1);
            assert_eq!(Opening::decode(&body), Some(opening));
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
        let (first, _) = Opening::draw(&sessions, 7, Index(9), 1);
        sessions.open_as(Index(9), first.id(Index(9)), first.rule);

        assert_ne!(Opening::draw(&sessions, 7, Index(9), 1).0.id(Index(9)), first.id(Index(9)));
    }
}
