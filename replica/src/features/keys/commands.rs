//! Requests to change [keys](super::table), and deletion of keys whose lease has ended.

use std::collections::{BTreeMap, HashSet};

use graven_protocol::{ErrorCode, Failure};

use super::table::{
    KEY_BYTES_MAX, KEY_COST_BYTES, KeyChange, Keys, TOTAL_BYTES_MAX, VALUE_BYTES_MAX, encode_changes, is_key,
};
use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting, busy};
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::list::Tables;
use crate::features::locks::commands::foreign_lease;
use crate::features::locks::table::Locks;
use crate::shares::{Capacity, Submitter, Usage};
use crate::space::account::{Account, Demand};

/// No more key changes are added to a log entry once it has this size.
const ENTRY_BYTES: usize = 256 << 10;
/// No more requests are added to a log entry once it has this many key changes. This bounds the
/// time to apply the entry: after a checkpoint, each change may copy a chunk of the copy-on-write
/// table.
const ENTRY_CHANGES: usize = 256;
/// Maximum number of key changes in one request. This is a sixteenth of the number of recent
/// changes that nodes keep for clients that watch keys.
const BATCH_MAX: usize = 1024;
/// New key changes are refused while the changes in the leader's queue exceed this total size.
const WAITING_BYTES_MAX: usize = 8 << 20;

const CAPACITY: Capacity = Capacity { limit: TOTAL_BYTES_MAX, of: "bytes of keys" };

/// A client's request to change a key. The answer contains the key's new revision.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyRequest {
    pub change: KeyChange,
    /// The required revision of the key, or 0 if it must not exist; `None` for an unconditional
    /// change.
    pub expected: Option<u64>,
}

/// An atomic batch of changes to distinct keys. The answer has the revision of the last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyBatch(pub Vec<KeyRequest>);

/// Key changes that are not in the log yet.
#[derive(Debug, Default)]
pub struct KeyQueue {
    waiting: Waiting<(Submitter, KeyBatch)>,
    bytes: usize,
}

impl Command for KeyRequest {
    type Queue = KeyQueue;

    fn enqueue(self, queue: &mut KeyQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        KeyBatch(vec![self]).enqueue(queue, request, by)
    }
}

impl Command for KeyBatch {
    type Queue = KeyQueue;

    fn enqueue(self, queue: &mut KeyQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        if !(1..=BATCH_MAX).contains(&self.0.len()) {
            let message = format!("a request changes 1 to {BATCH_MAX} keys, this one has {}", self.0.len());
            return Err(Rejection::refused(ErrorCode::Usage, message));
        }

        let mut named = HashSet::new();
        for KeyRequest { change, .. } in &self.0 {
            check(change)?;
            if !named.insert(&change.key) {
                let message = format!("the key {:?} is named twice; nothing was changed", change.key);
                return Err(Failure::refused(ErrorCode::Usage, message).with("key", change.key.as_str()).into());
            }
        }

        if queue.bytes > WAITING_BYTES_MAX {
            return Err(busy("keys"));
        }
        let bytes = self.len_bytes();
        queue.waiting.push(request, (by, self), "keys")?;
        queue.bytes += bytes;
        Ok(())
    }
}

impl KeyBatch {
    /// This batch's demand for disk space, if it joins a log entry of `entry_bytes` bytes.
    fn demand_after(&self, entry_bytes: usize) -> Demand {
        let puts = || self.0.iter().map(|request| &request.change).filter(|change| change.value.is_some());
        if puts().next().is_none() {
            Demand::Owed
        } else if puts().all(|change| change.lease.is_some()) {
            // Admit leased keys even if disk space is short. Programs register themselves with such
            // keys before they begin to work, so refusing the keys would keep them from starting.
            Demand::Output(entry_bytes + self.len_bytes())
        } else {
            Demand::Data(entry_bytes + self.len_bytes())
        }
    }

    fn len_bytes(&self) -> usize {
        self.0.iter().map(|request| request.change.len_bytes()).sum()
    }
}

pub(crate) fn check(change: &KeyChange) -> Result<(), Rejection> {
    if is_key(&change.key) && change.value.as_ref().is_none_or(|value| value.len() <= VALUE_BYTES_MAX) {
        return Ok(());
    }
    let message = format!(
        "a key has 1 to {KEY_BYTES_MAX} bytes without control characters, and a value at most {VALUE_BYTES_MAX} bytes"
    );
    Err(Rejection::refused(ErrorCode::Usage, message))
}

impl Queue for KeyQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.bytes = 0;
        self.waiting.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let locks = leader.tables.locks.latest();
        let keys = leader.tables.keys.latest();
        let mut entry = Entry::after(keys);

        let ended = &mut leader.features.leases.ended_with_keys;
        if !ended.is_empty() && leader.ctx.no_room().is_none() {
            while ended.first().is_some_and(|lease| !keys.has_leased(*lease)) {
                ended.pop_first();
            }
            entry.delete_orphans(ended.iter().copied());
        }
        self.fill(&mut entry, locks, &leader.ctx.space)
    }
}

impl KeyQueue {
    fn fill(&mut self, entry: &mut Entry<'_>, locks: &Locks, space: &Account) -> Draft {
        let mut draft = Draft::default();
        while !entry.is_full()
            && let Some((request, (by, wanted))) = self.waiting.pop()
        {
            self.bytes -= wanted.len_bytes();
            match space.admit(wanted.demand_after(entry.bytes)).and_then(|()| entry.add_batch(locks, &by, wanted)) {
                Ok(0) => draft.unlogged.push((request, Ok(Answer::KeyChanged { revision: 0 }))),
                Ok(revision) => draft.replies.push((request, Answer::KeyChanged { revision })),
                Err(rejection) => draft.unlogged.push((request, Err(rejection))),
            }
        }
        draft.body = (!entry.changes.is_empty()).then(|| encode_changes(&entry.changes));
        draft
    }
}

/// A log entry of key changes that is being built. Each new change is validated against `latest`,
/// the key table including uncommitted entries, plus the changes already in this entry.
struct Entry<'a> {
    latest: &'a Keys,
    changes: Vec<KeyChange>,
    bytes: usize,
    /// The key table's revision once this entry is applied.
    revision: u64,
    /// The size of all keys and values once this entry is applied.
    total: usize,
    /// Bytes that this entry adds to each client's quota usage.
    written: Usage,
    /// The new state of each key that this log entry changes.
    touched: BTreeMap<String, KeyState>,
}

/// The revision and size of a key. Both are 0 if the key does not exist.
#[derive(Clone, Copy, Default)]
struct KeyState {
    revision: u64,
    bytes: usize,
}

impl Entry<'_> {
    fn after(latest: &Keys) -> Entry<'_> {
        Entry {
            latest,
            changes: Vec::new(),
            bytes: 0,
            revision: latest.revision(),
            total: latest.bytes(),
            written: Usage::default(),
            touched: BTreeMap::new(),
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= ENTRY_BYTES || self.changes.len() >= ENTRY_CHANGES
    }

    /// Deletes as many keys of the `ended` leases as fit into the entry.
    fn delete_orphans(&mut self, ended: impl Iterator<Item = u64>) {
        let latest = self.latest;
        for key in ended.flat_map(|lease| latest.leased_to(lease)) {
            if self.is_full() {
                return;
            }
            self.add(KeyChange::new(key.to_owned(), None));
        }
    }

    /// The state of `key`, including this entry's changes so far.
    fn state_of(&self, key: &str) -> KeyState {
        if let Some(state) = self.touched.get(key) {
            return *state;
        }
        let Some(found) = self.latest.get(key) else { return KeyState::default() };
        KeyState { revision: found.revision, bytes: KEY_COST_BYTES + key.len() + found.value.len() }
    }

    /// Adds a key change to the log entry and returns the change's revision. Returns 0 if the
    /// change deletes a key that does not exist.
    fn add(&mut self, change: KeyChange) -> u64 {
        let KeyState { revision, bytes: before } = self.state_of(&change.key);
        if revision == 0 && change.value.is_none() {
            return 0;
        }

        let after = size_after(&change);
        self.revision += 1;
        self.total = self.total - before + after;
        self.bytes += change.len_bytes();
        let revision = if change.value.is_some() { self.revision } else { 0 };
        self.touched.insert(change.key.clone(), KeyState { revision, bytes: after });
        self.changes.push(change);
        self.revision
    }

    /// Validates all key changes of a batch, then adds them to the log entry. Returns the revision
    /// of the last change, or 0 if no key is changed.
    fn add_batch(&mut self, locks: &Locks, by: &Submitter, KeyBatch(requests): KeyBatch) -> Result<u64, Rejection> {
        let mut before = 0;
        let mut after = 0;
        for KeyRequest { change, expected } in &requests {
            match change.lease.map(|lease| locks.lease(lease)) {
                Some(None) => return Err(Rejection::LeaseEnded),
                Some(Some(lease)) if *lease.owner != *by.name => return Err(foreign_lease(&lease.owner)),
                _ => {}
            }

            let KeyState { revision, bytes } = self.state_of(&change.key);
            if expected.is_some_and(|expected| expected != revision) {
                return Err(if requests.len() == 1 {
                    Rejection::KeyConflict { revision }
                } else {
                    conflict(&change.key, revision).into()
                });
            }
            before += bytes;
            after += size_after(change);
        }

        self.check_room(before, after)?;
        if after > before {
            let own = self.latest.usage.of(by.owner) + self.written.of(by.owner);
            CAPACITY.admit(by, self.total - before + after, own + after - before)?;
            self.written.add(by.owner, after - before);
        }

        let mut last_revision = 0;
        for request in requests {
            let revision = self.add(KeyChange { owner: by.owner, ..request.change });
            last_revision = last_revision.max(revision);
        }
        Ok(last_revision)
    }

    /// Fails if the key table would exceed its size limit. `before` and `after` are the old and new
    /// total size of the keys being changed.
    fn check_room(&self, before: usize, after: usize) -> Result<(), Rejection> {
        if after <= before || self.total - before + after <= TOTAL_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "all keys and values together may have {} MiB; delete what nobody needs: `graven key list`",
            TOTAL_BYTES_MAX >> 20
        );
        Err(Rejection::TableFull { limit: TOTAL_BYTES_MAX as u64, message })
    }
}

/// Validates the key changes of a transaction. Returns the revision of the last change, and the
/// encoded command for the transaction's log entry. Returns 0 and `None` if no key is changed.
pub(crate) fn validate_alone(
    tables: &Tables,
    by: &Submitter,
    requests: Vec<KeyRequest>,
) -> Result<(u64, Option<Vec<u8>>), Rejection> {
    let mut entry = Entry::after(tables.keys.latest());
    let revision = entry.add_batch(tables.locks.latest(), by, KeyBatch(requests))?;
    Ok((revision, (revision > 0).then(|| encode_changes(&entry.changes))))
}

/// The error for a batch of key changes whose precondition on `key` failed. `revision` is the key's
/// actual revision, or 0 if it does not exist.
#[must_use]
pub fn conflict(key: &str, revision: u64) -> Failure {
    let state = if revision == 0 { "does not exist".to_owned() } else { format!("is at revision {revision}") };
    let message = format!("the key {key:?} {state}, which was not expected; nothing was changed");
    Failure::refused(ErrorCode::Conflict, message).with("key", key).with("revision", revision)
}

fn size_after(change: &KeyChange) -> usize {
    if change.value.is_some() { change.len_bytes() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::keys::table::KeyCommand;
    use crate::features::keys::table::tests::{delete, keys, put};
    use crate::tables::table::Table as _;

    /// Builds the log entry for `commands`, as if all leases had ended. Also returns the key table
    /// that results from applying that entry.
    fn draft<C: Command<Queue = KeyQueue>>(latest: &Keys, commands: impl IntoIterator<Item = C>) -> (Draft, Keys) {
        let (mut queue, mut entry) = (KeyQueue::default(), Entry::after(latest));
        for (request, command) in (1..).zip(commands) {
            command.enqueue(&mut queue, RequestId(request), "".into()).expect("valid");
        }
        entry.delete_orphans(std::iter::successors(latest.next_lease(0), |lease| latest.next_lease(lease + 1)));
        let draft = queue.fill(&mut entry, &Locks::default(), &Account::default());
        let mut after = latest.clone();
        after.apply(&KeyCommand::Change(entry.changes));
        assert_eq!((after.revision(), after.bytes()), (entry.revision, entry.total), "the draft predicts the table");
        (draft, after)
    }

    fn request((change, expected): (KeyChange, Option<u64>)) -> KeyRequest {
        KeyRequest { change, expected }
    }

    #[test]
    fn changes_of_one_entry_are_judged_one_after_the_other() {
        let asked = [
            (put("a", "2"), Some(1)),
            (put("a", "3"), Some(1)),
            (put("b", "1"), Some(0)),
            (put("b", "2"), Some(0)),
            (delete("c"), None),
            (delete("a"), Some(2)),
            (put("a", "4"), Some(0)),
        ];
        let (draft, _) = draft(&keys(&[put("a", "1")]), asked.map(request));
        let changed = |at, revision| (RequestId(at), Answer::KeyChanged { revision });
        assert_eq!(draft.replies, [changed(1, 2), changed(3, 3), changed(6, 4), changed(7, 5)]);
        let refused = |at, revision| (RequestId(at), Err(Rejection::KeyConflict { revision }));
        assert_eq!(
            draft.unlogged,
            [refused(2, 2), refused(4, 3), (RequestId(5), Ok(Answer::KeyChanged { revision: 0 }))]
        );
    }

    #[test]
    fn a_batch_changes_all_of_its_keys_or_none() {
        let batch = |b_at| {
            KeyBatch([(put("a", "2"), None), (delete("b"), Some(b_at)), (delete("c"), None)].map(request).into())
        };
        let (draft, after) = draft(&keys(&[put("a", "1"), put("b", "1")]), [batch(1), batch(2)]);
        assert_eq!(draft.unlogged, [(RequestId(1), Err(conflict("b", 2).into()))]);
        assert_eq!(draft.replies, [(RequestId(2), Answer::KeyChanged { revision: 4 })]);
        assert_eq!(after.list("", "").map(|(key, it)| (key, it.revision)).collect::<Vec<_>>(), [("a", 3)]);
    }

    #[test]
    fn keys_go_when_their_lease_has_ended() {
        let on = |lease, key| KeyChange { lease: Some(lease), ..put(key, "") };
        let latest = keys(&[on(1, "a"), on(1, "b"), on(2, "c"), on(1, "d"), put("d", "kept")]);
        let (draft, after) = draft(&latest, [(on(1, "e"), None), (put("a", "new"), Some(0))].map(request));
        assert_eq!(draft.unlogged, [(RequestId(1), Err(Rejection::LeaseEnded))]);
        assert_eq!(after.list("", "").map(|(key, _)| key).collect::<Vec<_>>(), ["a", "d"]);
    }

    #[test]
    fn there_is_a_bound_for_all_keys_together() {
        let large = "x".repeat(VALUE_BYTES_MAX);
        let latest = keys(&(0..31).map(|at| put(&at.to_string(), &large)).collect::<Vec<_>>());
        let unlogged = |change| draft(&latest, [request((change, None))]).0.unlogged.pop().map(|(_, answer)| answer);
        let Some(Err(Rejection::TableFull { limit, .. })) = unlogged(put("more", &large)) else {
            panic!("the table took it")
        };
        assert_eq!(limit, TOTAL_BYTES_MAX as u64);
        assert_eq!((unlogged(put("7", "smaller")), unlogged(delete("7"))), (None, None));
        assert!(check(&put("a", &(large.clone() + "x"))).is_err());
    }
}
