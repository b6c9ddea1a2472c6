//! Key-value pairs, for configuration and service discovery.
//!
//! Each key has a value and a revision: the number of the change that wrote it. Changes of all keys
//! are numbered in one sequence, so revisions tell which of two changes is newer. A change may
//! require a specific revision of its key, or 0 if the key must not exist.
//!
//! Changes that arrive while the leader's last write is in flight share one entry. The leader
//! validates them against the key table, including uncommitted changes; every node then applies the
//! entry in the same way. Each node keeps the latest changes for clients that watch keys.
//!
//! A key may be bound to a lease ([`crate::features::locks::table`]). When the lease has ended, the
//! leader deletes the key.
//!
//! Changes are stored in `Cursor` entries. The body, little-endian: version 2 (`u32`), number of
//! changes (`u32`), then the changes. Each has a type (`u8`: 1 put, 2 delete, 3 put with a lease),
//! the key's length (`u16`), the value's length (`u32`), the key, the value, and for type 3 the
//! lease (`u64`). 128 may be added to the type, which means that the change also has an owner
//! (`u32`). Checkpoint format: `snapshot/FORMAT.md`.
//!
//! Disaster recovery after the loss of a majority may lose changes whose revisions clients have
//! seen. To avoid reusing those revisions, the recovery raises the table's revision to the Unix
//! time in seconds times 2^21. That exceeds every earlier revision, because no cluster makes two
//! million changes a second.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{Frame, Kind};
use graven_protocol::levels::stored::KEYS_LEVEL;

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::histories::lifted_revision;
use crate::membership::{Members, voids_sessions};
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::{Owner, Usage};
use crate::tables::table::Table;
use crate::tables::tags;

const HAS_OWNER: u8 = 128;
/// Maximum length of a key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 512;
/// Maximum size of one key's value: 1 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of the key-value table, counting `KEY_COST_BYTES` of overhead for each key.
/// It is limited because every checkpoint contains the whole table.
pub const TOTAL_BYTES_MAX: usize = 32 << 20;
/// Bytes that each key-value pair counts towards the table's size limit, on top of its contents.
pub(crate) const KEY_COST_BYTES: usize = 64;
/// Maximum number of recent changes kept for clients that watch keys; the oldest are dropped first.
const CHANGES_MAX: usize = 16_384;
pub(crate) const CHANGES_BYTES_MAX: usize = 8 << 20;

/// Whether a key is valid: 1 to 512 bytes without control characters.
#[must_use]
pub fn is_key(key: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.chars().any(char::is_control)
}

/// A put or delete of one key, as stored in the log and kept in memory for clients that watch keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyChange {
    pub key: String,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The lease to bind the key to. The key is deleted when that lease ends.
    pub lease: Option<u64>,
    /// The client whose quota this change counts against. The leader fills in the client that
    /// requested the change.
    pub owner: Owner,
}

impl KeyChange {
    /// Creates a key change that is bound to no lease and counts against no client's quota.
    #[must_use]
    pub fn new(key: String, value: Option<Bytes>) -> KeyChange {
        KeyChange { key, value, lease: None, owner: Owner::default() }
    }

    pub(crate) fn len_bytes(&self) -> usize {
        KEY_COST_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A key's current value, with its revision and lease.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyValue {
    pub value: Bytes,
    /// The revision of the change that wrote this value.
    pub revision: u64,
    /// The lease that the key is bound to, if any. The key is deleted when that lease ends.
    pub lease: Option<u64>,
    /// The client that wrote the value.
    pub owner: Owner,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyCommand {
    Change(Vec<KeyChange>),
    /// Raises the table's revision to at least this number after a disaster recovery, so that the
    /// revisions of lost changes are not reused.
    Lift(u64),
    Nothing,
}

/// Whether this body of a `Cursor` entry holds key-value changes. Several tables share that entry
/// kind, and are told apart by the version field.
pub(crate) fn changes_keys(body: &[u8]) -> bool {
    body.starts_with(&tags::KEYS.to_le_bytes())
}

pub(crate) fn encode_changes(changes: &[KeyChange]) -> Vec<u8> {
    let mut out = tags::KEYS.to_le_bytes().to_vec();
    out.extend((changes.len() as u32).to_le_bytes());
    for KeyChange { key, value, lease, owner } in changes {
        let tag = match (value, lease) {
            (None, _) => 2,
            (Some(_), None) => 1,
            (Some(_), Some(_)) => 3,
        };
        if owner.is_some() {
            out.push(tag | HAS_OWNER);
            owner.encode(&mut out);
        } else {
            out.push(tag);
        }
        put_key(key, value.as_deref().unwrap_or_default(), &mut out);
        if value.is_some()
            && let Some(lease) = lease
        {
            out.extend(lease.to_le_bytes());
        }
    }
    out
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
    let _version = from.u32()?;
    let count = from.u32()?;
    let mut changes = Vec::new();
    for _ in 0..count {
        let [tag] = *from.bytes(1)?.first_chunk::<1>()?;
        let owner = if tag & HAS_OWNER == 0 { Owner::default() } else { Owner::decode(&mut from)? };
        let (key, value) = read_key(&mut from)?;
        changes.push(match tag & !HAS_OWNER {
            1 => KeyChange { key, value: Some(value), lease: None, owner },
            2 if value.is_empty() => KeyChange { key, value: None, lease: None, owner },
            3 => KeyChange { key, value: Some(value), lease: Some(from.u64()?), owner },
            _ => return None,
        });
    }
    Some(changes).filter(|changes| from.rest().is_empty() && !changes.is_empty())
}

/// The replicated key-value table, with its recent changes for clients that watch keys.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    revision: u64,
    /// The value of each key. Keys are reference-counted, so that copying a chunk of this
    /// copy-on-write map allocates only once.
    by_name: SharedMap<Arc<str>, KeyValue>,
    /// Keys that are bound to leases, ordered by lease.
    leased: SharedSet<(u64, Arc<str>)>,
    bytes: usize,
    pub(crate) usage: Usage,
    changes: VecDeque<Arc<(u64, KeyChange)>>,
    changes_bytes: usize,
    /// The newest revision that was dropped from the history in `changes`. A client cannot resume
    /// watching keys from an earlier revision.
    forgotten: u64,
}

impl Keys {
    /// The revision of the latest change to any key; 0 before the first change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The value of `key`, with its revision and lease; `None` if the key does not exist.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&KeyValue> {
        self.by_name.get(key)
    }

    /// The keys with this prefix that sort after `after`, in ascending order. An empty `after`
    /// gives all keys with the prefix.
    pub fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = (&'a str, &'a KeyValue)> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let later = self.by_name.range_from(start);
        later.map(|(key, value)| (&**key, value)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The changes after revision `after`, with their revisions.
    ///
    /// # Errors
    /// Some of the requested changes were already dropped from the history. The error is the lowest
    /// revision that can be passed as `after`.
    pub fn changes(&self, after: u64) -> Result<impl Iterator<Item = &(u64, KeyChange)>, u64> {
        if after < self.forgotten {
            return Err(self.forgotten);
        }
        let first = self.changes.partition_point(|numbered| numbered.0 <= after);
        Ok(self.changes.range(first..).map(Arc::as_ref))
    }

    /// The keys that are bound to `lease`.
    pub(crate) fn leased_to(&self, lease: u64) -> impl Iterator<Item = &str> {
        let later = self.leased.range_from(&(lease, Arc::default()));
        later.take_while(move |(of, _)| *of == lease).map(|(_, key)| &**key)
    }

    pub(crate) fn has_leased(&self, lease: u64) -> bool {
        self.next_lease(lease) == Some(lease)
    }

    /// The lowest lease id that is at least `lease` and has a key bound to it.
    pub(crate) fn next_lease(&self, lease: u64) -> Option<u64> {
        self.leased.range_from(&(lease, Arc::default())).next().map(|(lease, _)| *lease)
    }

    fn change(&mut self, change: &KeyChange) {
        self.revision += 1;
        let revision = self.revision;
        let KeyChange { lease, owner, .. } = *change;
        let key = Arc::<str>::from(change.key.as_str());

        let before = match &change.value {
            Some(value) => {
                self.bytes += change.len_bytes();
                self.usage.add(owner, change.len_bytes());
                self.by_name.insert(Arc::clone(&key), KeyValue { value: value.clone(), revision, lease, owner })
            }
            None => self.by_name.remove(&key),
        };

        if let Some(before) = before {
            let bytes = KEY_COST_BYTES + change.key.len() + before.value.len();
            self.bytes -= bytes;
            self.usage.remove(before.owner, bytes);
            if let Some(lease) = before.lease {
                self.leased.remove(&(lease, Arc::clone(&key)));
            }
        }
        if change.value.is_some()
            && let Some(lease) = lease
        {
            self.leased.insert((lease, key));
        }

        self.changes_bytes += change.len_bytes();
        self.changes.push_back(Arc::new((revision, change.clone())));
        while self.changes.len() > CHANGES_MAX || self.changes_bytes > CHANGES_BYTES_MAX {
            let Some(numbered) = self.changes.pop_front() else { return };
            let (revision, oldest) = &*numbered;
            self.changes_bytes -= oldest.len_bytes();
            self.forgotten = *revision;
        }
    }
}

impl Table for Keys {
    type Command = KeyCommand;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(5);

    fn concerns(frame: &Frame) -> bool {
        let kind = frame.header().kind;
        kind == Kind::COMMAND || kind == Kind::Membership && voids_sessions(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<KeyCommand> {
        let body = frame.body().concat();
        if frame.header().kind == Kind::Membership {
            // A recovery that was logged below this level has left the table untouched.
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
                // Drop the history of key changes, which forces clients that watch keys to start
                // over. They may have seen changes that were lost in the disaster recovery.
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
        for (key, KeyValue { value, revision, .. }) in self.by_name.iter() {
            out.extend(revision.to_le_bytes());
            put_key(key, value, &mut out);
        }

        // Write the list of leased keys only if it is not empty, or if the keys' owners must follow
        // it. Members without support for leases could not read the list.
        let has_owners = self.usage != Usage::default();
        if !self.leased.is_empty() || has_owners {
            out.extend((self.leased.len() as u32).to_le_bytes());
        }
        for (lease, key) in self.leased.iter() {
            out.extend(lease.to_le_bytes());
            out.extend((key.len() as u16).to_le_bytes());
            out.extend(key.as_bytes());
        }

        for found in self.by_name.values().filter(|_| has_owners) {
            found.owner.encode(&mut out);
        }
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Result<Keys, TableError> {
        let mut keys = Keys { revision: from.u64().ok_or(Malformed)?, ..Keys::default() };
        if keys.revision == 0 {
            return Err(Invalid("the revision is zero"));
        }

        keys.forgotten = keys.revision;
        for _ in 0..from.u32().ok_or(Malformed)? {
            let revision = from.u64().ok_or(Malformed)?;
            if !(1..=keys.revision).contains(&revision) {
                return Err(Invalid("a key's revision is out of range"));
            }

            let (key, value) = read_key(from).ok_or(Malformed)?;
            let key = Arc::<str>::from(key);
            if keys.by_name.last_key().is_some_and(|last| *last >= key) {
                return Err(Invalid("the keys are out of order"));
            }
            keys.bytes += KEY_COST_BYTES + key.len() + value.len();
            keys.by_name.insert(key, KeyValue { value, revision, lease: None, owner: Owner::default() });
        }

        if !from.rest().is_empty() {
            keys.read_leased(from).ok_or(Malformed)?;
        }
        if !from.rest().is_empty() {
            for (key, found) in keys.by_name.iter_mut() {
                found.owner = Owner::decode(from).ok_or(Malformed)?;
                keys.usage.add(found.owner, KEY_COST_BYTES + key.len() + found.value.len());
            }
        }
        if keys.bytes > TOTAL_BYTES_MAX {
            return Err(Invalid("the size limit is exceeded"));
        }
        Ok(keys)
    }
}

impl Keys {
    /// Encodes the most recent key changes, up to a total size of `max_bytes`; `None` if there are
    /// no changes or none fits.
    pub(crate) fn encode_history(&self, max_bytes: usize) -> Option<Vec<u8>> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        for (_, change) in self.changes.iter().rev().map(Arc::as_ref) {
            bytes += change.len_bytes();
            if bytes > max_bytes {
                break;
            }
            changes.push(change.clone());
        }

        changes.reverse();
        (!changes.is_empty()).then(|| encode_changes(&changes))
    }

    /// Decodes the output of [`Keys::encode_history`] for this table.
    pub(crate) fn decode_history(&self, bytes: &[u8]) -> Result<Vec<KeyChange>, TableError> {
        let changes = decode_changes(bytes).ok_or(Malformed)?;
        let is_bounded = changes.len() <= CHANGES_MAX
            && changes.len() as u64 <= self.revision
            && changes.iter().map(KeyChange::len_bytes).sum::<usize>() <= CHANGES_BYTES_MAX;
        if !is_bounded {
            return Err(Invalid("there are too many changes of keys"));
        }
        Ok(changes)
    }

    /// Replaces the recent key changes that are kept for watching clients. The last of `changes`
    /// gets the table's current revision.
    pub(crate) fn set_history(&mut self, changes: &[KeyChange]) {
        self.forgotten = self.revision - changes.len() as u64;
        let numbered = |(nth, change): (u64, &KeyChange)| Arc::new((self.forgotten + nth, change.clone()));
        self.changes = (1..).zip(changes).map(numbered).collect();
        self.changes_bytes = changes.iter().map(KeyChange::len_bytes).sum();
    }

    /// Decodes the part of a checkpoint section that binds keys to leases.
    fn read_leased(&mut self, from: &mut Fields<'_>) -> Option<()> {
        for _ in 0..from.u32().filter(|count| *count > 0 || !from.rest().is_empty())? {
            let lease = from.u64()?;
            let len = u16::from_le_bytes(*from.bytes(2)?.first_chunk::<2>()?);
            let key = Arc::<str>::from(std::str::from_utf8(from.bytes(len.into())?).ok()?);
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

#[cfg(test)]
pub(super) mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};

    use super::*;

    pub(crate) fn put(key: &str, value: &str) -> KeyChange {
        KeyChange::new(key.to_owned(), Some(Bytes::copy_from_slice(value.as_bytes())))
    }

    pub(crate) fn delete(key: &str) -> KeyChange {
        KeyChange::new(key.to_owned(), None)
    }

    pub(crate) fn keys(changes: &[KeyChange]) -> Keys {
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
    fn a_recovery_lifts_revisions_only_if_its_level_has_keys() {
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
    fn the_newest_changes_that_fit_come_back_with_their_revisions() {
        let before = keys(&[put("a", "1"), put("b", "2"), put("a", "3"), delete("b")]);
        let mut after = Keys::decode(&mut Fields::new(&before.encode().expect("there is one"))).expect("whole");
        let history = before.encode_history(3 * put("a", "1").len_bytes()).expect("three fit");
        after.set_history(&after.decode_history(&history).expect("whole"));

        assert_eq!(after.changes(0).err(), Some(1));
        assert!(after.changes(1).expect("kept").eq(before.changes(1).expect("kept")));
        assert!(Keys::default().decode_history(&history).is_err(), "more changes than revisions");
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
        (0..bytes.len()).for_each(|end| assert!(Keys::decode(&mut Fields::new(&bytes[..end])).is_err()));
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
    fn leased_keys_survive_a_checkpoint() {
        let on = |lease, key| KeyChange { lease: Some(lease), ..put(key, "") };
        let before = keys(&[on(1, "a"), on(1, "b"), on(2, "c"), on(1, "d"), put("d", "kept")]);
        let bytes = before.encode().expect("there is one");
        let latest = Keys::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!((&latest.leased, &latest.by_name), (&before.leased, &before.by_name));
        assert_eq!(latest.leased_to(1).collect::<Vec<_>>(), ["a", "b"]);
    }
}
