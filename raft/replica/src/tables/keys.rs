//! Key-value pairs, for configuration and service discovery.
//!
//! Each key has a value and a revision: the number of the change that wrote it. Changes of all keys
//! are numbered in one sequence, so revisions tell which of two changes is newer. A change may
//! require a specific revision of its key, or 0 if the key must not exist.
//!
//! Changes that arrive while the leader's last write is in flight share one entry. The leader
//! validates them against the keys at the end of its log; every node then applies the entry in the
//! same way. Each node keeps the latest changes for clients that watch keys.
//!
//! A key may be bound to a lease ([`super::locks`]). When the lease has ended, the leader deletes
//! the key.
//!
//! Changes are stored in `Cursor` entries, because older versions can read, copy and back up only
//! entry kinds that they know. The body, little-endian: version (4: 2), number of changes (4), and
//! for each change: type (1: 1 put, 2 delete, 3 put with a lease), length of the key (2), length of
//! the value (4), key, value, and for type 3 the lease (8). Checkpoint format:
//! `snapshot/FORMAT.md`.
//!
//! A recovery from a lost majority may lose changes whose revisions clients know. It therefore
//! raises the revision to the seconds since 1970 times 2^21, which exceeds every earlier one: no
//! cluster makes two million changes a second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use graven_frame::{Frame, Kind};

use crate::append::pending_replies::Ready;
use crate::codec::Fields;
use crate::effect::{Answer, Rejection, RequestId};
use crate::membership::{Members, voids_sessions};
use crate::tables::locks::Locks;
use crate::tables::table::Table;

/// The lowest feature level at which all nodes support keys.
pub(crate) const KEYS_LEVEL: u32 = 5;
const ENTRY_VERSION: u32 = 2;
/// Maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 512;
/// Maximum size of a value in bytes.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of all keys and values, including [`KEY_COST_BYTES`] for each key. Every checkpoint
/// contains them.
pub const TOTAL_BYTES_MAX: usize = 32 << 20;
/// Overhead of a key in addition to its key and value.
const KEY_COST_BYTES: usize = 64;
/// Maximum number and size of the changes kept for watchers; the oldest are dropped first.
const CHANGES_MAX: usize = 16_384;
const CHANGES_BYTES_MAX: usize = 8 << 20;
/// Size limit of an entry with several changes, less than that of an entry of records. A single
/// large value may exceed it.
const ENTRY_BYTES: usize = 256 << 10;
/// Maximum number and size of queued changes; more are refused.
const WAITING_MAX: usize = 16_384;
const WAITING_BYTES_MAX: usize = 8 << 20;

/// Whether a key is valid: 1 to 512 bytes without control characters.
#[must_use]
pub fn is_key(key: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.chars().any(char::is_control)
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyChange {
    pub key: String,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The lease that the key is bound to from now on.
    pub lease: Option<u64>,
}

impl KeyChange {
    fn len_bytes(&self) -> usize {
        KEY_COST_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyValue {
    pub value: Bytes,
    /// The revision that wrote the value.
    pub revision: u64,
    /// The lease that the key is bound to.
    pub lease: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyCommand {
    Change(Vec<KeyChange>),
    /// Raises the last revision to at least this number, after a recovery.
    Lift(u64),
    Nothing,
}

/// Whether a `Cursor` entry with this body changes keys.
pub(crate) fn changes_keys(body: &[u8]) -> bool {
    body.starts_with(&ENTRY_VERSION.to_le_bytes())
}

pub(crate) fn encode_changes(changes: &[KeyChange]) -> Vec<u8> {
    let mut out = ENTRY_VERSION.to_le_bytes().to_vec();
    out.extend((changes.len() as u32).to_le_bytes());
    for KeyChange { key, value, lease } in changes {
        out.push(match (value, lease) {
            (None, _) => 2,
            (Some(_), None) => 1,
            (Some(_), Some(_)) => 3,
        });
        put_key(key, value.as_deref().unwrap_or_default(), &mut out);
        if let (Some(_), Some(lease)) = (value, lease) {
            out.extend(lease.to_le_bytes());
        }
    }
    out
}

/// The lowest revision after a recovery at this time.
pub(crate) fn lifted_revision(at_ms: u64) -> u64 {
    (at_ms / 1000) << 21
}

fn put_key(key: &str, value: &[u8], out: &mut Vec<u8>) {
    out.extend((key.len() as u16).to_le_bytes());
    out.extend((value.len() as u32).to_le_bytes());
    out.extend(key.as_bytes());
    out.extend(value);
}

fn read_key(from: &mut Fields<'_>) -> Option<(String, Bytes)> {
    let len = u16::from_le_bytes(*from.bytes(2)?.first_chunk::<2>()?);
    let value_len = from.u32().filter(|len| *len as usize <= VALUE_BYTES_MAX)?;
    let key = std::str::from_utf8(from.bytes(len.into())?).ok().filter(|key| is_key(key))?.to_owned();
    Some((key, Bytes::copy_from_slice(from.bytes(value_len as usize)?)))
}

fn decode_changes(body: &[u8]) -> Option<Vec<KeyChange>> {
    let mut from = Fields::new(body);
    let (_version, count) = (from.u32()?, from.u32()?);
    let mut changes = Vec::new();
    for _ in 0..count {
        let [what] = *from.bytes(1)?.first_chunk::<1>()?;
        let (key, value) = read_key(&mut from)?;
        changes.push(match what {
            1 => KeyChange { key, value: Some(value), lease: None },
            2 if value.is_empty() => KeyChange { key, value: None, lease: None },
            3 => KeyChange { key, value: Some(value), lease: Some(from.u64()?) },
            _ => return None,
        });
    }
    Some(changes).filter(|changes| from.rest().is_empty() && !changes.is_empty())
}

/// All keys, and their latest changes.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    revision: u64,
    by_name: BTreeMap<String, KeyValue>,
    /// Keys that are bound to leases, ordered by lease.
    leased: BTreeSet<(u64, String)>,
    bytes: usize,
    changes: VecDeque<(u64, KeyChange)>,
    changes_bytes: usize,
    /// The newest revision whose change is no longer kept.
    forgotten: u64,
}

impl Keys {
    /// The last revision; 0 before the first change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The current value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&KeyValue> {
        self.by_name.get(key)
    }

    /// The keys with this prefix that sort after `after`, in ascending order; from the first one if
    /// `after` is empty.
    pub fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = (&'a str, &'a KeyValue)> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let behind = self.by_name.range::<str, _>((start, Bound::Unbounded));
        behind.map(|(key, value)| (key.as_str(), value)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The changes after revision `after`, with their revisions.
    ///
    /// # Errors
    /// Some of these changes are no longer kept. Returns the lowest revision that can be passed as
    /// `after`.
    pub fn changes(&self, after: u64) -> Result<impl Iterator<Item = &(u64, KeyChange)>, u64> {
        if after < self.forgotten {
            return Err(self.forgotten);
        }
        let first = self.changes.partition_point(|(revision, _)| *revision <= after);
        Ok(self.changes.range(first..))
    }

    /// The keys whose leases have ended according to `has_ended`.
    pub(crate) fn orphans(&self, has_ended: impl Fn(u64) -> bool) -> impl Iterator<Item = &str> {
        // Caches the result for the last lease, because keys are ordered by lease. Lease ids are
        // never 0.
        let mut known = (0, false);
        let orphans = self.leased.iter().filter(move |(lease, _)| {
            if known.0 != *lease {
                known = (*lease, has_ended(*lease));
            }
            known.1
        });
        orphans.map(|(_, key)| key.as_str())
    }

    fn change(&mut self, change: &KeyChange) {
        self.revision += 1;
        let (revision, lease) = (self.revision, change.lease);
        let before = match &change.value {
            Some(value) => {
                self.bytes += change.len_bytes();
                self.by_name.insert(change.key.clone(), KeyValue { value: value.clone(), revision, lease })
            }
            None => self.by_name.remove(&change.key),
        };
        if let Some(before) = before {
            self.bytes -= KEY_COST_BYTES + change.key.len() + before.value.len();
            if let Some(lease) = before.lease {
                self.leased.remove(&(lease, change.key.clone()));
            }
        }
        if let (Some(_), Some(lease)) = (&change.value, lease) {
            self.leased.insert((lease, change.key.clone()));
        }
        self.changes_bytes += change.len_bytes();
        self.changes.push_back((revision, change.clone()));
        while self.changes.len() > CHANGES_MAX || self.changes_bytes > CHANGES_BYTES_MAX {
            let Some((revision, oldest)) = self.changes.pop_front() else { return };
            self.changes_bytes -= oldest.len_bytes();
            self.forgotten = revision;
        }
    }
}

impl Table for Keys {
    type Command = KeyCommand;
    const KIND: Kind = Kind::Cursor;
    const SECTION: Option<u32> = Some(5);

    fn concerns(frame: &Frame) -> bool {
        let kind = frame.header().kind;
        kind == Kind::Cursor || kind == Kind::Membership && voids_sessions(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<KeyCommand> {
        let body = frame.body().concat();
        if frame.header().kind == Kind::Membership {
            // Below this level there are no keys, and some members could not read a checkpoint with
            // them.
            let has_keys = Members::decode(&body).ok()?.feature_level >= KEYS_LEVEL;
            let lift = KeyCommand::Lift(lifted_revision(frame.header().timestamp_ms));
            return Some(if has_keys { lift } else { KeyCommand::Nothing });
        }
        if changes_keys(&body) { decode_changes(&body).map(KeyCommand::Change) } else { Some(KeyCommand::Nothing) }
    }

    fn apply(&mut self, command: &KeyCommand) {
        match command {
            KeyCommand::Change(changes) => changes.iter().for_each(|change| self.change(change)),
            KeyCommand::Lift(revision) => {
                // Watchers may have seen changes that are now lost, so they must start over.
                self.revision = self.revision.max(*revision);
                self.forgotten = self.revision;
                self.changes.clear();
                self.changes_bytes = 0;
            }
            KeyCommand::Nothing => {}
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.revision == 0 {
            return None;
        }
        let mut out = Vec::with_capacity(self.bytes + 16);
        out.extend(self.revision.to_le_bytes());
        out.extend((self.by_name.len() as u32).to_le_bytes());
        for (key, KeyValue { value, revision, .. }) in &self.by_name {
            out.extend(revision.to_le_bytes());
            put_key(key, value, &mut out);
        }
        // Omitted if empty, because members without support for leases could not read it.
        if !self.leased.is_empty() {
            out.extend((self.leased.len() as u32).to_le_bytes());
        }
        for (lease, key) in &self.leased {
            out.extend(lease.to_le_bytes());
            out.extend((key.len() as u16).to_le_bytes());
            out.extend(key.as_bytes());
        }
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Option<Keys> {
        let mut keys = Keys { revision: from.u64().filter(|revision| *revision > 0)?, ..Keys::default() };
        keys.forgotten = keys.revision;
        for _ in 0..from.u32()? {
            let revision = from.u64().filter(|revision| (1..=keys.revision).contains(revision))?;
            let (key, value) = read_key(from)?;
            if keys.by_name.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return None;
            }
            keys.bytes += KEY_COST_BYTES + key.len() + value.len();
            keys.by_name.insert(key, KeyValue { value, revision, lease: None });
        }
        if !from.rest().is_empty() {
            keys.read_leased(from)?;
        }
        (keys.bytes <= TOTAL_BYTES_MAX).then_some(keys)
    }
}

impl Keys {
    /// Decodes the part of a checkpoint section that binds keys to leases.
    fn read_leased(&mut self, from: &mut Fields<'_>) -> Option<()> {
        for _ in 0..from.u32().filter(|count| *count > 0)? {
            let lease = from.u64()?;
            let len = u16::from_le_bytes(*from.bytes(2)?.first_chunk::<2>()?);
            let key = std::str::from_utf8(from.bytes(len.into())?).ok()?.to_owned();
            let found = self.by_name.get_mut(&key).filter(|found| found.lease.is_none())?;
            found.lease = Some(lease);
            if self.leased.last().is_some_and(|last| *last >= (lease, key.clone())) {
                return None;
            }
            self.leased.insert((lease, key));
        }
        Some(())
    }
}

/// A client's request to change a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyRequest {
    pub change: KeyChange,
    /// The required revision of the key, or 0 if it must not exist; `None` for an unconditional
    /// change.
    pub expected: Option<u64>,
}

/// Queue of key changes that are not in the log yet.
#[derive(Debug, Default)]
pub(crate) struct KeyQueue {
    /// Each request with the name of its client.
    waiting: VecDeque<(RequestId, String, KeyRequest)>,
    bytes: usize,
}

impl KeyQueue {
    /// Queues a change from the client `owner`.
    ///
    /// # Errors
    /// The key is invalid, the value is too large, or the queue is full.
    pub(crate) fn push(&mut self, request: RequestId, owner: &str, wanted: KeyRequest) -> Result<(), Rejection> {
        let change = &wanted.change;
        if !is_key(&change.key) || change.value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(Rejection::KeyMalformed);
        }
        if self.waiting.len() >= WAITING_MAX || self.bytes > WAITING_BYTES_MAX {
            return Err(Rejection::KeysBusy);
        }
        self.bytes += change.len_bytes();
        self.waiting.push_back((request, owner.to_owned(), wanted));
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn drain_requests(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.bytes = 0;
        self.waiting.drain(..).map(|(request, ..)| request)
    }

    /// Builds the next entry from queued changes. Validates them against the keys and leases at the
    /// end of the log. With `has_orphans`, it first deletes keys whose leases have ended.
    pub(crate) fn next_entry(&mut self, latest: &Keys, locks: &Locks, has_orphans: bool) -> KeyDraft {
        let mut draft = KeyDraft { revision: latest.revision, total: latest.bytes, ..KeyDraft::default() };
        let has_ended = |lease| locks.lease(lease).is_none();
        for key in has_orphans.then(|| latest.orphans(has_ended)).into_iter().flatten() {
            if draft.bytes >= ENTRY_BYTES {
                draft.has_more_orphans = true;
                return draft;
            }
            let change = KeyChange { key: key.to_owned(), value: None, lease: None };
            draft.add(latest, change);
        }
        while draft.bytes < ENTRY_BYTES
            && let Some((request, owner, wanted)) = self.waiting.pop_front()
        {
            self.bytes -= wanted.change.len_bytes();
            match wanted.change.lease.map(|lease| locks.lease(lease)) {
                Some(None) => draft.judged.push((request, Err(Rejection::LeaseEnded))),
                Some(Some(lease)) if lease.owner != owner => {
                    draft.judged.push((request, Err(Rejection::LeaseOfAnother { owner: lease.owner.clone() })));
                }
                _ => draft.judge(latest, request, wanted),
            }
        }
        draft
    }
}

#[derive(Default)]
pub(crate) struct KeyDraft {
    pub(crate) changes: Vec<KeyChange>,
    bytes: usize,
    /// The last revision and the total size after the entry.
    revision: u64,
    total: usize,
    /// New revisions and sizes of the changed keys; revision 0 for deleted ones.
    touched: BTreeMap<String, (u64, usize)>,
    /// Answers to send when the entry is committed.
    pub(crate) replies: Vec<(RequestId, Answer)>,
    /// Answers that do not need an entry.
    pub(crate) judged: Vec<Ready>,
    /// Whether more keys with ended leases are left.
    pub(crate) has_more_orphans: bool,
}

impl KeyDraft {
    /// Revision and size of a key after the changes so far.
    fn found(&self, latest: &Keys, key: &str) -> (u64, usize) {
        let untouched = || {
            let found = latest.get(key);
            found.map_or((0, 0), |found| (found.revision, KEY_COST_BYTES + key.len() + found.value.len()))
        };
        self.touched.get(key).copied().unwrap_or_else(untouched)
    }

    /// Adds a change and returns its revision.
    fn add(&mut self, latest: &Keys, change: KeyChange) -> u64 {
        let (_, before) = self.found(latest, &change.key);
        let after = if change.value.is_some() { change.len_bytes() } else { 0 };
        self.revision += 1;
        self.total = self.total - before + after;
        self.bytes += change.len_bytes();
        self.touched.insert(change.key.clone(), (if change.value.is_some() { self.revision } else { 0 }, after));
        self.changes.push(change);
        self.revision
    }

    fn judge(&mut self, latest: &Keys, request: RequestId, KeyRequest { change, expected }: KeyRequest) {
        let (revision, before) = self.found(latest, &change.key);
        let after = if change.value.is_some() { change.len_bytes() } else { 0 };
        if expected.is_some_and(|expected| expected != revision) {
            self.judged.push((request, Err(Rejection::KeyConflict { revision })));
        } else if revision == 0 && change.value.is_none() {
            // There is no key to delete.
            self.judged.push((request, Ok(Answer::KeyChanged { revision: 0 })));
        } else if self.total - before + after > TOTAL_BYTES_MAX && after > before {
            self.judged.push((request, Err(Rejection::KeysFull)));
        } else {
            let revision = self.add(latest, change);
            self.replies.push((request, Answer::KeyChanged { revision }));
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};

    use super::*;

    fn put(key: &str, value: &str) -> KeyChange {
        KeyChange { key: key.to_owned(), value: Some(Bytes::copy_from_slice(value.as_bytes())), lease: None }
    }

    fn delete(key: &str) -> KeyChange {
        KeyChange { key: key.to_owned(), value: None, lease: None }
    }

    fn keys(changes: &[KeyChange]) -> Keys {
        let mut keys = Keys::default();
        keys.apply(&KeyCommand::Change(changes.to_vec()));
        keys
    }

    #[test]
    fn changes_come_back_from_their_bytes_and_from_no_others() {
        let on_lease = KeyChange { lease: Some(7), ..put("web", "1") };
        let long = put(&"x".repeat(KEY_BYTES_MAX), "y");
        let changes = vec![put("db/url", "X"), delete("db/url"), put("ä", ""), on_lease, long];
        let bytes = encode_changes(&changes);
        assert_eq!(decode_changes(&bytes), Some(changes));
        for end in 0..bytes.len() {
            assert_eq!(decode_changes(&bytes[..end]), None, "cut at {end}");
        }
        assert_eq!(decode_changes(&encode_changes(&[])), None);
    }

    #[test]
    fn a_recovery_lifts_revisions_only_where_all_members_know_keys() {
        for (feature_level, has_section) in [(KEYS_LEVEL - 1, false), (KEYS_LEVEL, true)] {
            let members = Members { feature_level, ..Members::default() };
            let body = Body::from_chunks(vec![members.encode_voiding_sessions().expect("small").into()]);
            let spec = HeaderSpec {
                kind: Kind::Membership,
                term: 1,
                index: 1,
                base_offset: 0,
                count: 0,
                timestamp_ms: 1_700_000_000_000,
            };
            let crc = body.crc();
            let frame = Frame::seal(spec, Chain::START, body, crc);
            assert!(Keys::concerns(&frame));
            let mut keys = Keys::default();
            keys.apply(&Keys::command(&frame).expect("well formed"));
            assert_eq!(keys.encode().is_some(), has_section, "feature level {feature_level}");
        }
    }

    #[test]
    fn a_table_comes_back_without_what_it_remembered_for_watchers() {
        let before = keys(&[put("a", "1"), put("b", "2"), put("a", "3"), delete("b")]);
        assert_eq!((before.revision(), before.get("a").map(|found| found.revision)), (4, Some(3)));
        let bytes = before.encode().expect("there is one");
        let after = Keys::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!((after.encode(), after.bytes, &after.by_name), (Some(bytes.clone()), before.bytes, &before.by_name));
        assert_eq!(after.changes(3).err(), Some(4), "they are told where to begin");
        assert_eq!(after.changes(4).expect("from there on").count(), 0);
        (0..bytes.len()).for_each(|end| assert!(Keys::decode(&mut Fields::new(&bytes[..end])).is_none()));
    }

    #[test]
    fn a_watcher_gets_all_changes_behind_its_revision_or_is_told() {
        let mut keys = keys(&[put("a", "1"), put("b", "2")]);
        let behind = |keys: &Keys, after| keys.changes(after).map(|found| found.map(|(at, _)| *at).collect::<Vec<_>>());
        assert_eq!((behind(&keys, 0), behind(&keys, 1)), (Ok(vec![1, 2]), Ok(vec![2])));
        for _ in 0..CHANGES_MAX {
            keys.apply(&KeyCommand::Change(vec![put("c", "3")]));
        }
        assert_eq!(behind(&keys, 1), Err(2));
        assert_eq!(behind(&keys, 2).map(|found| found.len()), Ok(CHANGES_MAX));
        keys.apply(&KeyCommand::Lift(1 << 40));
        assert_eq!((keys.revision(), behind(&keys, 1 << 20)), (1 << 40, Err(1 << 40)));
    }

    #[test]
    fn the_keys_with_a_prefix_are_listed_page_by_page() {
        let keys = keys(&[put("a", ""), put("db/b", ""), put("db/a", ""), put("db", ""), put("dc", "")]);
        let listed = |prefix, after| keys.list(prefix, after).map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!(listed("db/", ""), ["db/a", "db/b"]);
        assert_eq!(listed("db/", "db/a"), ["db/b"]);
        assert_eq!(listed("", "db/a"), ["db/b", "dc"]);
        assert_eq!(listed("db/", "db/b"), [""; 0]);
    }

    #[test]
    fn changes_of_one_entry_are_judged_one_after_the_other() {
        let latest = keys(&[put("a", "1")]);
        let mut queue = KeyQueue::default();
        let asked = [
            (put("a", "2"), Some(1)),
            (put("a", "3"), Some(1)),
            (put("b", "1"), Some(0)),
            (put("b", "2"), Some(0)),
            (delete("c"), None),
            (delete("a"), Some(2)),
            (put("a", "4"), Some(0)),
        ];
        for (at, (change, expected)) in (1..).zip(asked) {
            queue.push(RequestId(at), "", KeyRequest { change, expected }).expect("taken");
        }
        let draft = queue.next_entry(&latest, &Locks::default(), false);
        let changed = |at, revision| (RequestId(at), Answer::KeyChanged { revision });
        assert_eq!(draft.replies, [changed(1, 2), changed(3, 3), changed(6, 4), changed(7, 5)]);
        let refused = |at, revision| (RequestId(at), Err(Rejection::KeyConflict { revision }));
        assert_eq!(
            draft.judged,
            [refused(2, 2), refused(4, 3), (RequestId(5), Ok(Answer::KeyChanged { revision: 0 }))]
        );
        let mut after = latest.clone();
        after.apply(&KeyCommand::Change(draft.changes));
        assert_eq!((after.revision(), after.bytes), (draft.revision, draft.total), "as it was judged");
    }

    #[test]
    fn keys_go_when_their_lease_has_ended() {
        let on = |lease, key| KeyChange { lease: Some(lease), ..put(key, "") };
        let before = keys(&[on(1, "a"), on(1, "b"), on(2, "c"), on(1, "d"), put("d", "kept")]);
        let bytes = before.encode().expect("there is one");
        let latest = Keys::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!((&latest.leased, &latest.by_name), (&before.leased, &before.by_name));
        assert_eq!(latest.orphans(|lease| lease == 1).collect::<Vec<_>>(), ["a", "b"]);

        let mut queue = KeyQueue::default();
        queue.push(RequestId(1), "", KeyRequest { change: on(1, "e"), expected: None }).expect("taken");
        queue.push(RequestId(2), "", KeyRequest { change: put("a", "new"), expected: Some(0) }).expect("taken");
        let draft = queue.next_entry(&latest, &Locks::default(), true);
        assert_eq!(draft.judged, [(RequestId(1), Err(Rejection::LeaseEnded))]);
        let mut after = latest.clone();
        after.apply(&KeyCommand::Change(draft.changes));
        assert_eq!(after.list("", "").map(|(key, _)| key).collect::<Vec<_>>(), ["a", "d"]);
        assert!(after.leased.is_empty());
        assert_eq!((after.revision(), after.bytes), (draft.revision, draft.total), "as it was judged");
    }

    #[test]
    fn there_is_a_bound_for_all_keys_together() {
        let large = "x".repeat(VALUE_BYTES_MAX);
        let full: Vec<_> = (0..31).map(|at| put(&at.to_string(), &large)).collect();
        let latest = keys(&full);
        let judged = |change: KeyChange| {
            let mut queue = KeyQueue::default();
            queue.push(RequestId(1), "", KeyRequest { change, expected: None }).expect("taken");
            queue.next_entry(&latest, &Locks::default(), false).judged.pop().map(|(_, answer)| answer)
        };
        assert_eq!(judged(put("more", &large)), Some(Err(Rejection::KeysFull)));
        assert_eq!((judged(put("7", "smaller")), judged(delete("7"))), (None, None));
        let too_large = KeyRequest { change: put("a", &(large.clone() + "x")), expected: None };
        assert_eq!(KeyQueue::default().push(RequestId(1), "", too_large), Err(Rejection::KeyMalformed));
    }
}
