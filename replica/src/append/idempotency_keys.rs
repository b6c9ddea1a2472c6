//! Idempotency keys, which deduplicate retried appends that have no session, on any node.
//!
//! An append with a key stores a digest of the key in its session field, and a digest of its
//! records in its sequence field. [`KEY_BIT`] distinguishes a key from a session id, which never
//! has that bit.
//!
//! The table of keys is a deterministic function of the log, and the leader checks appends against
//! it. A key is valid for [`KEY_MS`], measured by the log's timestamps. When [`KEYS_MAX`] keys are
//! valid, new keys are refused; no key expires early. Outages of the cluster do not count towards a
//! key's lifetime (`crate::features::idle_time`).

use std::collections::{HashMap, VecDeque};

use graven_frame::GroupHeader;
use graven_protocol::group_header::Dedup;
use graven_raft::Index;

use super::placed::Placed;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, put_varint};
use crate::shared_map::SharedMap;
pub use graven_protocol::group_header::KEY_BIT;

/// How long an idempotency key stays valid. This is longer than any client's timeout.
pub const KEY_MS: u64 = 5 * 60 * 1000;
/// Maximum number of unexpired idempotency keys, which allows about 400 new ones a second. A key
/// takes 90 bytes in memory and about 20 in a checkpoint.
pub const KEYS_MAX: usize = 131_072;

/// Whether an append carries an idempotency key in its session field.
#[must_use]
pub fn has_key(group: &GroupHeader) -> bool {
    matches!(Dedup::of(group), Dedup::Key { .. })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyVerdict {
    New,
    /// The same records are already in the log under this idempotency key.
    Duplicate(Placed),
    /// The idempotency key was already used for different records.
    OtherRecords,
    /// The table already holds the maximum number of unexpired idempotency keys.
    Full,
}

/// The appends with idempotency keys, in log order.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdempotencyKeys {
    /// The appends by their serial numbers, which are consecutive from `first` on.
    appends: SharedMap<u64, KeyedAppend>,
    /// Maps each idempotency key to the serial number of the newest append with that key.
    numbers: HashMap<u64, u64>,
    first: u64,
    /// The uncommitted log entries that extended the lifetime of all idempotency keys, as (index,
    /// milliseconds). They are kept so that a truncation can undo the extension.
    excluded: VecDeque<(Index, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KeyedAppend {
    key: u64,
    /// The append's result. `placed.sequence` holds the digest of the records instead of a sequence
    /// number.
    placed: Placed,
    /// How many appends back in `appends` the same key was last used; 0 if it was not. If a
    /// truncation of the log removes this append, the key refers to that earlier append again.
    reused_after: u32,
}

impl KeyedAppend {
    fn is_valid_at(&self, now_ms: u64) -> bool {
        now_ms < self.placed.timestamp_ms.saturating_add(KEY_MS)
    }
}

impl IdempotencyKeys {
    /// Checks whether an append is a retry. `key` and `records` are digests of its idempotency key
    /// and its records; `now_ms` is the timestamp of the entry that would hold it.
    pub(crate) fn validate(&self, key: u64, records: u64, now_ms: u64) -> KeyVerdict {
        match self.find(key).filter(|append| append.is_valid_at(now_ms)) {
            Some(append) if append.placed.sequence == records => KeyVerdict::Duplicate(append.placed),
            Some(_) => KeyVerdict::OtherRecords,
            None if self.is_full(now_ms) => KeyVerdict::Full,
            None => KeyVerdict::New,
        }
    }

    /// Whether the [`KEYS_MAX`] newest keys are all still valid.
    fn is_full(&self, now_ms: u64) -> bool {
        let oldest = self.end().checked_sub(KEYS_MAX as u64).and_then(|number| self.appends.get(&number));
        oldest.is_some_and(|append| append.is_valid_at(now_ms))
    }

    /// The serial number of the next append.
    fn end(&self) -> u64 {
        self.first + self.appends.len() as u64
    }

    fn newest(&self) -> Option<&KeyedAppend> {
        self.appends.get(self.appends.last_key()?)
    }

    /// The digest of the records that were last stored under `key`.
    pub(crate) fn digest(&self, key: u64) -> Option<u64> {
        self.find(key).map(|append| append.placed.sequence)
    }

    fn find(&self, key: u64) -> Option<&KeyedAppend> {
        self.appends.get(self.numbers.get(&key)?)
    }

    pub(crate) fn append(&mut self, key: u64, placed: Placed) {
        let number = self.end();
        let reused_after = self.numbers.insert(key, number).map_or(0, |earlier| (number - earlier) as u32);
        self.appends.insert(number, KeyedAppend { key, placed, reused_after });
    }

    /// A copy for a checkpoint. It lacks the map from keys to appends, which is slow to copy.
    pub(crate) fn without_lookup(&self) -> IdempotencyKeys {
        IdempotencyKeys {
            appends: self.appends.clone(),
            numbers: HashMap::new(),
            first: self.first,
            excluded: self.excluded.clone(),
        }
    }

    /// Extends the lifetime of all idempotency keys by `ms`, the length of an outage. `index` and
    /// `now_ms` are the index and timestamp of the entry that records the outage.
    pub(crate) fn exclude(&mut self, index: Index, ms: u64, now_ms: u64) {
        let Some(newest) = self.newest() else { return };

        // Limit `ms`, so that no key's timestamp moves past `now_ms`. Otherwise later appends would
        // break the ascending order of the timestamps.
        let ms = ms.min(now_ms.saturating_sub(newest.placed.timestamp_ms));
        for (_, append) in self.appends.iter_mut() {
            append.placed.timestamp_ms += ms;
        }
        self.excluded.push_back((index, ms));
    }

    /// Number of idempotency keys that have not expired at `now_ms`.
    pub(crate) fn held(&self, now_ms: u64) -> usize {
        let last_expired = self.appends.last_where(|append| !append.is_valid_at(now_ms));
        (self.end() - last_expired.map_or(self.first, |(number, _)| number + 1)) as usize
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Handles the commit of the entries up to `index`. Forgets the idempotency keys that had
    /// already expired at the time of the newest committed append that carries a key.
    pub(crate) fn commit(&mut self, index: Index) {
        while self.excluded.front().is_some_and(|(at, _)| *at <= index) {
            self.excluded.pop_front();
        }

        let Some((_, last)) = self.appends.last_where(|append| append.placed.index <= index) else { return };
        let now_ms = last.placed.timestamp_ms;
        while let Some(oldest) = self.appends.get(&self.first).filter(|oldest| !oldest.is_valid_at(now_ms)) {
            if self.numbers.get(&oldest.key) == Some(&self.first) {
                self.numbers.remove(&oldest.key);
            }
            self.appends.remove(&self.first);
            self.first += 1;
        }
    }

    pub(crate) fn truncate(&mut self, index: Index) {
        while self.excluded.back().is_some_and(|(at, _)| *at >= index)
            && let Some((at, ms)) = self.excluded.pop_back()
        {
            for (_, append) in self.appends.iter_mut().take_while(|(_, append)| append.placed.index < at) {
                append.placed.timestamp_ms -= ms;
            }
        }

        while self.newest().is_some_and(|append| append.placed.index >= index)
            && let Some(KeyedAppend { key, reused_after, .. }) = self.appends.remove(&(self.end() - 1))
        {
            let earlier = self.appends.len().checked_sub(reused_after as usize).filter(|_| reused_after > 0);
            match earlier {
                Some(at) => self.numbers.insert(key, self.first + at as u64),
                None => self.numbers.remove(&key),
            };
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.appends.len()
    }

    /// Encodes the table of idempotency keys as described in `snapshot/FORMAT.md`. Returns `None`
    /// if the table is empty.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        if self.appends.is_empty() {
            return None;
        }

        let mut out = Vec::with_capacity(24 * self.appends.len());
        put_varint(&mut out, self.appends.len() as u64);

        let mut before = Placed { sequence: 0, index: Index::ZERO, first: 0, count: 0, term: 0, timestamp_ms: 0 };
        for KeyedAppend { key, placed, .. } in self.appends.values() {
            out.extend(key.to_le_bytes());
            out.extend(placed.sequence.to_le_bytes());

            let Placed { index, first, count, term, timestamp_ms, .. } = *placed;
            let deltas = [
                index.0.wrapping_sub(before.index.0),
                first.wrapping_sub(before.first),
                count.into(),
                term.wrapping_sub(before.term),
                timestamp_ms.wrapping_sub(before.timestamp_ms),
            ];
            for delta in deltas {
                put_varint(&mut out, delta);
            }
            before = *placed;
        }
        Some(out)
    }

    /// Decodes the output of [`IdempotencyKeys::encode`].
    pub(crate) fn decode(from: &mut Fields<'_>) -> Result<IdempotencyKeys, TableError> {
        let mut keys = IdempotencyKeys::default();
        let count = from.varint_u64().ok_or(Malformed)?;
        if !(1..=KEYS_MAX as u64).contains(&count) {
            return Err(Invalid("the number of idempotency keys is out of range"));
        }

        let mut before = Placed { sequence: 0, index: Index::ZERO, first: 0, count: 0, term: 0, timestamp_ms: 0 };
        for _ in 0..count {
            let key = from.u64().ok_or(Malformed)?;
            let sequence = from.u64().ok_or(Malformed)?;
            let index = Index(from.varint_u64().and_then(|delta| before.index.0.checked_add(delta)).ok_or(Malformed)?);
            // The difference between two offsets may wrap around. An append to a stream stores an
            // offset within that stream, so consecutive offsets can decrease.
            let first = before.first.wrapping_add(from.varint_u64().ok_or(Malformed)?);
            let count = u32::try_from(from.varint_u64().ok_or(Malformed)?).map_err(|_| Malformed)?;
            let term = from.varint_u64().and_then(|delta| before.term.checked_add(delta)).ok_or(Malformed)?;
            let timestamp_ms =
                from.varint_u64().and_then(|delta| before.timestamp_ms.checked_add(delta)).ok_or(Malformed)?;
            if key & KEY_BIT == 0 {
                return Err(Invalid("an idempotency key lacks its marker bit"));
            }

            before = Placed { sequence, index, first, count, term, timestamp_ms };
            keys.append(key, before);
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = KEY_BIT | 7;

    fn placed(records: u64, index: u64, timestamp_ms: u64) -> Placed {
        Placed { sequence: records, index: Index(index), first: 10 * index, count: 2, term: 1, timestamp_ms }
    }

    #[test]
    fn a_key_holds_for_its_time_and_for_its_records() {
        let mut keys = IdempotencyKeys::default();
        assert_eq!(keys.validate(KEY, 5, 100), KeyVerdict::New);
        keys.append(KEY, placed(5, 1, 100));
        assert_eq!(keys.validate(KEY, 5, 100 + KEY_MS - 1), KeyVerdict::Duplicate(placed(5, 1, 100)));
        assert_eq!(keys.validate(KEY, 6, 100), KeyVerdict::OtherRecords);
        assert_eq!(keys.validate(KEY, 5, 100 + KEY_MS), KeyVerdict::New);
        keys.append(KEY, placed(6, 2, 100 + KEY_MS));
        keys.commit(Index(2));
        assert_eq!(keys.len(), 1, "the first one is forgotten");
        assert_eq!(keys.validate(KEY, 6, 100 + KEY_MS), KeyVerdict::Duplicate(placed(6, 2, 100 + KEY_MS)));
    }

    #[test]
    fn a_truncation_takes_keys_back_and_a_commit_forgets_none_that_hold() {
        let mut keys = IdempotencyKeys::default();
        (1..=9).for_each(|index| keys.append(KEY_BIT | index, placed(5, index, 100)));
        keys.commit(Index(4));
        keys.truncate(Index(7));
        let known: Vec<u64> =
            (1..=9).filter(|index| keys.validate(KEY_BIT | index, 5, 100) != KeyVerdict::New).collect();
        assert_eq!(known, [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn keys_beyond_the_bound_are_refused_until_old_ones_expire() {
        let mut keys = IdempotencyKeys::default();
        (1..=KEYS_MAX as u64).for_each(|index| keys.append(KEY_BIT | index, placed(5, index, index)));
        let new = KEY_BIT | (1 << 40);
        assert_eq!(keys.validate(new, 5, KEY_MS), KeyVerdict::Full);
        assert_eq!(
            keys.validate(KEY_BIT | 3, 5, KEY_MS),
            KeyVerdict::Duplicate(placed(5, 3, 3)),
            "known ones are answered"
        );
        assert_eq!(keys.validate(new, 5, KEY_MS + 1), KeyVerdict::New);
        keys.append(new, placed(5, 1 << 40, KEY_MS + 1));
        keys.commit(Index(1 << 40));
        assert_eq!(keys.len(), KEYS_MAX, "a checkpoint can hold all of them");
    }

    #[test]
    fn the_table_comes_back_from_its_bytes() {
        let mut keys = IdempotencyKeys::default();
        assert_eq!(keys.encode(), None);
        (1..=300)
            .for_each(|index| keys.append(KEY_BIT | (index * 77), placed(index, index, 1_700_000_000_000 + index)));
        let bytes = keys.encode().expect("there are some");
        let back = IdempotencyKeys::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!((back.encode(), &back.appends), (Some(bytes.clone()), &keys.appends));
        for end in 0..bytes.len() {
            assert!(IdempotencyKeys::decode(&mut Fields::new(&bytes[..end])).is_err(), "cut at {end}");
        }
    }
}
