//! Leases, locks and elections.
//!
//! A client keeps a lease by renewing it; otherwise the leader ends it (`super::leases`). With a
//! lease, the client can claim locks. The claims of a lock form a queue: the first one holds the
//! lock, and the others wait. When the first claim is removed, the same entry grants the lock to
//! the next one. An election is a lock whose holder publishes a value.
//!
//! Every grant of a lock has a fencing token. Fencing tokens, lease ids and queue positions come
//! from one counter that never decreases. Disaster recovery may lose tokens that clients have seen.
//! So the recovery raises the counter above all earlier values, as for key revisions
//! ([`crate::features::keys::table`]), and ends all leases.
//!
//! Every node executes the commands of an entry in order. A command that is invalid in the current
//! state has no effect.
//!
//! Commands are stored in `Cursor` entries. The body, little-endian: version 3 (`u32`), number of
//! commands (`u32`), and for each command its type (`u8`), followed by these fields (sizes in
//! bytes):
//!
//! | type | content |
//! |---|---|
//! | 1 open a lease | duration without renewal in milliseconds (4), owner |
//! | 2 end a lease | lease (8) |
//! | 3 claim a lock | lease (8), claim number (8), kind (1: 1 lock, 2 election), name, value |
//! | 4 release a claim | lease (8), claim number (8) |
//!
//! Strings are prefixed with their length (2). Checkpoint format: `snapshot/FORMAT.md`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::levels::stored::LOCKS_LEVEL;
use graven_protocol::locks::{LOCK_NAME_BYTES_MAX, LockClaim, LockHolder, LockKind, LockName};

use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, put_text, read_text};
use crate::histories::lifted_revision;
use crate::membership::{Members, voids_sessions};
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::{Owner, Usage};
use crate::tables::table::Table;
use crate::tables::tags;

/// Maximum total size of all leases and lock claims, counting an overhead of `LEASE_BYTES` per
/// lease and `CLAIM_BYTES` per claim. It is limited because every checkpoint contains them all.
pub const LOCKS_BYTES_MAX: usize = 8 << 20;
const LEASE_BYTES: usize = 64;
const CLAIM_BYTES: usize = 96;

/// Whether a lock name is valid: 1 to 512 bytes without control characters.
pub(crate) fn is_lock_name(name: &str) -> bool {
    (1..=LOCK_NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// A command for the table of leases and locks, as stored in a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum LockCommand {
    Open {
        owner: String,
        /// How long the lease lasts after its last renewal.
        ttl_ms: u32,
    },
    /// End a lease and remove all its claims.
    End { lease: u64 },
    /// Add a client to the queue for a lock. The client holds the lock once its claim is first in
    /// the queue.
    Claim(LockClaim),
    /// Release a lock, or stop waiting for it, by withdrawing the client's claim. If the claim is
    /// not in the log yet, it will be ignored when it arrives.
    Release {
        lease: u64,
        /// The number that identifies the lock claim. The client chose this number, which is unique
        /// within the lease.
        number: u64,
    },
}

impl LockCommand {
    /// How many bytes the command adds to the table's size, which [`LOCKS_BYTES_MAX`] limits.
    pub(crate) fn len_bytes(&self) -> usize {
        match self {
            LockCommand::Open { owner, .. } => LEASE_BYTES + owner.len(),
            LockCommand::Claim(claim) => CLAIM_BYTES + claim.lock.name.len() + claim.value.len(),
            LockCommand::End { .. } | LockCommand::Release { .. } => 0,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            LockCommand::Open { owner, ttl_ms } => {
                out.push(1);
                out.extend(ttl_ms.to_le_bytes());
                put_text(owner, out);
            }
            LockCommand::End { lease } => {
                out.push(2);
                out.extend(lease.to_le_bytes());
            }
            LockCommand::Claim(LockClaim { lease, number, lock, value }) => {
                out.push(3);
                out.extend(lease.to_le_bytes());
                out.extend(number.to_le_bytes());
                put_name(lock, out);
                put_text(value, out);
            }
            LockCommand::Release { lease, number } => {
                out.push(4);
                out.extend(lease.to_le_bytes());
                out.extend(number.to_le_bytes());
            }
        }
    }

    fn decode(from: &mut Fields<'_>) -> Option<LockCommand> {
        let [tag] = *from.bytes(1)?.first_chunk::<1>()?;
        Some(match tag {
            1 => LockCommand::Open { ttl_ms: from.u32()?, owner: read_text(from)? },
            2 => LockCommand::End { lease: from.u64()? },
            3 => LockCommand::Claim(LockClaim {
                lease: from.u64()?,
                number: from.u64()?,
                lock: read_name(from)?,
                value: read_text(from)?,
            }),
            4 => LockCommand::Release { lease: from.u64()?, number: from.u64()? },
            _ => return None,
        })
    }
}

fn put_name(lock: &LockName, out: &mut Vec<u8>) {
    out.push(match lock.kind {
        LockKind::Lock => 1,
        LockKind::Election => 2,
    });
    put_text(&lock.name, out);
}

fn read_name(from: &mut Fields<'_>) -> Option<LockName> {
    let kind = match *from.bytes(1)?.first_chunk::<1>()? {
        [1] => LockKind::Lock,
        [2] => LockKind::Election,
        _ => return None,
    };
    let name = read_text(from).filter(|name| is_lock_name(name))?;
    Some(LockName { kind, name })
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LockEntry {
    Commands {
        at_ms: u64,
        commands: Vec<LockCommand>,
    },
    /// Ends all leases after a disaster recovery. All fencing tokens and lease ids issued
    /// afterwards are greater than the given number.
    Void(u64),
    Nothing,
}

/// Whether this body of a `Cursor` entry holds lock commands. Several tables share that entry kind,
/// and are told apart by the version field.
pub(crate) fn changes_locks(body: &[u8]) -> bool {
    body.starts_with(&tags::LOCKS.to_le_bytes())
}

pub(crate) fn encode_commands(commands: &[LockCommand]) -> Vec<u8> {
    let mut out = [tags::LOCKS.to_le_bytes(), (commands.len() as u32).to_le_bytes()].concat();
    for command in commands {
        command.encode(&mut out);
    }
    out
}

fn decode_commands(body: &[u8]) -> Option<Vec<LockCommand>> {
    let mut from = Fields::new(body);
    let _version = from.u32()?;
    let count = from.u32()?;
    let mut commands = Vec::new();
    for _ in 0..count {
        commands.push(LockCommand::decode(&mut from)?);
    }
    Some(commands).filter(|commands| from.rest().is_empty() && !commands.is_empty())
}

/// A lease, which allows a client to hold locks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// Name of the client, from its certificate or token.
    pub owner: String,
    /// How long the lease lasts after its last renewal.
    pub ttl_ms: u32,
    /// The highest claim number that this lease has used to request or release a lock. A new lock
    /// claim whose number is not higher is a delayed duplicate, and is ignored.
    pub(crate) last_claim: u64,
    /// The locks that this lease holds or waits for. Maps each claim number to the lock's name and
    /// the claim's position in that lock's queue.
    claims: BTreeMap<u64, (LockName, u64)>,
}

impl Lease {
    pub(crate) fn claim_count(&self) -> usize {
        self.claims.len()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimState {
    Holds { fence: u64 },
    Waits,
}

/// Something that happened to a lease or a lock claim when an entry was applied. The leader uses it
/// to answer waiting requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockEvent {
    Opened { lease: u64 },
    Granted { lease: u64, number: u64, fence: u64 },
    Left { lease: u64, number: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Lock {
    fence: u64,
    since_ms: u64,
    /// The claims on this lock, by queue position. The first claim holds the lock. The queue is
    /// never empty.
    queue: BTreeMap<u64, Claim>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Claim {
    lease: u64,
    number: u64,
    value: String,
}

/// All leases, and all locks that are held.
#[derive(Debug, Clone, Default)]
pub struct Locks {
    /// The last number used as a lease id, queue position or fencing token. All three share this
    /// counter.
    counter: u64,
    leases: SharedMap<u64, Arc<Lease>>,
    locks: SharedMap<LockName, Arc<Lock>>,
    /// The fencing tokens of all held locks.
    fences: SharedSet<u64>,
    bytes: usize,
    pub(crate) usage: Usage,
    /// The events that the most recent log entry with lock commands caused, such as granted locks
    /// and ended leases.
    events: Vec<LockEvent>,
}

impl Locks {
    /// The counter from which lease ids and fencing tokens are drawn. It increases whenever the
    /// holder of a lock changes, so clients can watch the counter to notice such changes.
    #[must_use]
    pub fn counter(&self) -> u64 {
        self.counter
    }

    /// The lease with this id, unless it has ended.
    #[must_use]
    pub fn lease(&self, id: u64) -> Option<&Lease> {
        self.leases.get(&id).map(Arc::as_ref)
    }

    /// The lowest lease id in this table that is at least `id`.
    pub(crate) fn next_lease(&self, id: u64) -> Option<u64> {
        self.leases.range_from(Bound::Included(&id)).next().map(|(id, _)| *id)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn events(&self) -> &[LockEvent] {
        &self.events
    }

    /// Whether a lock is currently held with this fencing token.
    #[must_use]
    pub fn is_held(&self, fence: u64) -> bool {
        self.fences.contains(&fence)
    }

    /// Whether claim `number` of `lease` currently holds its lock or waits for it.
    #[must_use]
    pub fn has_claim(&self, lease: u64, number: u64) -> bool {
        self.claim(lease, number).is_some()
    }

    /// The state of the lock claim `number` of `lease`; `None` if the claim was released or the
    /// lease has ended.
    pub(crate) fn claim(&self, lease: u64, number: u64) -> Option<ClaimState> {
        let (name, place) = self.leases.get(&lease)?.claims.get(&number)?;
        let lock = self.locks.get(name)?;
        let holds = lock.queue.first_key_value().is_some_and(|(first, _)| first == place);
        Some(if holds { ClaimState::Holds { fence: lock.fence } } else { ClaimState::Waits })
    }

    /// The client that holds the lock, with its fencing token; `None` if the lock is free.
    #[must_use]
    pub fn holder(&self, name: &LockName) -> Option<LockHolder> {
        self.locks.get(name).and_then(|lock| self.holder_of(name, lock))
    }

    /// The holders of the locks of this `kind` whose names sort after `after`, in name order. An
    /// empty `after` gives all of them.
    pub fn holders(&self, kind: LockKind, after: &str) -> impl Iterator<Item = LockHolder> + '_ {
        let after = LockName { kind, name: after.to_owned() };
        let later = self.locks.range_from(Bound::Excluded(&after));
        later.take_while(move |(name, _)| name.kind == kind).filter_map(|(name, lock)| self.holder_of(name, lock))
    }

    fn holder_of(&self, name: &LockName, lock: &Lock) -> Option<LockHolder> {
        let (_, claim) = lock.queue.first_key_value()?;
        Some(LockHolder {
            name: name.name.clone(),
            owner: self.leases.get(&claim.lease)?.owner.clone(),
            value: claim.value.clone(),
            fence: lock.fence,
            since_ms: lock.since_ms,
            waiting: lock.queue.len() as u64 - 1,
        })
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Executes a lock command. The resulting change in the table's size counts against the quota
    /// of the client that owns the lease.
    fn run(&mut self, at_ms: u64, command: &LockCommand) {
        let owner = match command {
            LockCommand::Open { owner, .. } => Some(Owner::of(owner)),
            LockCommand::End { lease }
            | LockCommand::Release { lease, .. }
            | LockCommand::Claim(LockClaim { lease, .. }) => self.lease(*lease).map(|lease| Owner::of(&lease.owner)),
        };
        let before = self.bytes;
        self.execute(at_ms, command);
        match owner {
            Some(owner) if self.bytes > before => self.usage.add(owner, self.bytes - before),
            Some(owner) => self.usage.remove(owner, before - self.bytes),
            None => {}
        }
    }

    fn execute(&mut self, at_ms: u64, command: &LockCommand) {
        match command {
            LockCommand::Open { owner, ttl_ms } => {
                let id = self.next_number();
                let lease = Lease { owner: owner.clone(), ttl_ms: *ttl_ms, last_claim: 0, claims: BTreeMap::new() };
                self.leases.insert(id, Arc::new(lease));
                self.bytes += command.len_bytes();
                self.events.push(LockEvent::Opened { lease: id });
            }
            LockCommand::End { lease: id } => {
                let Some(lease) = self.leases.remove(id) else { return };
                self.bytes -= LEASE_BYTES + lease.owner.len();
                for (number, (name, place)) in &lease.claims {
                    self.leave(at_ms, name, *place);
                    self.events.push(LockEvent::Left { lease: *id, number: *number });
                }
            }
            LockCommand::Claim(claim) => self.enter(at_ms, claim, command.len_bytes()),
            LockCommand::Release { lease: id, number } => {
                let Some(lease) = self.leases.get_mut(id).map(Arc::make_mut) else { return };
                lease.last_claim = lease.last_claim.max(*number);
                if let Some((name, place)) = lease.claims.remove(number) {
                    self.leave(at_ms, &name, place);
                    self.events.push(LockEvent::Left { lease: *id, number: *number });
                }
            }
        }
    }

    /// Adds a claim at the end of its lock's queue, and grants the lock if it was free.
    fn enter(&mut self, at_ms: u64, LockClaim { lease: id, number, lock: name, value }: &LockClaim, bytes: usize) {
        let place = self.counter + 1;
        let Some(lease) = self.leases.get_mut(id).map(Arc::make_mut).filter(|lease| *number > lease.last_claim) else {
            return;
        };
        lease.last_claim = *number;
        lease.claims.insert(*number, (name.clone(), place));
        self.counter = place;
        self.bytes += bytes;

        let claim = Claim { lease: *id, number: *number, value: value.clone() };
        if let Some(lock) = self.locks.get_mut(name) {
            Arc::make_mut(lock).queue.insert(place, claim);
        } else {
            let lock = Lock { fence: 0, since_ms: 0, queue: BTreeMap::from([(place, claim)]) };
            self.locks.insert(name.clone(), Arc::new(lock));
            self.grant(at_ms, name);
        }
    }

    /// Removes the claim at position `place` from a lock's queue. If that claim held the lock, the
    /// lock is granted to the next claim.
    fn leave(&mut self, at_ms: u64, name: &LockName, place: u64) {
        let Some(lock) = self.locks.get_mut(name).map(Arc::make_mut) else { return };
        let held = lock.queue.first_key_value().is_some_and(|(first, _)| *first == place);
        let Some(claim) = lock.queue.remove(&place) else { return };
        self.bytes -= CLAIM_BYTES + name.name.len() + claim.value.len();
        if !held {
            return;
        }

        self.fences.remove(&lock.fence);
        if lock.queue.is_empty() {
            self.locks.remove(name);
            // Advance the table's counter, so that clients that watch the counter notice that the
            // lock is now free.
            self.next_number();
        } else {
            self.grant(at_ms, name);
        }
    }

    /// Grants the lock to the first claim in its queue, with a new fencing token.
    fn grant(&mut self, at_ms: u64, name: &LockName) {
        let fence = self.next_number();
        let Some(lock) = self.locks.get_mut(name).map(Arc::make_mut) else { return };
        lock.fence = fence;
        lock.since_ms = at_ms;
        self.fences.insert(fence);
        if let Some((_, Claim { lease, number, .. })) = lock.queue.first_key_value() {
            self.events.push(LockEvent::Granted { lease: *lease, number: *number, fence });
        }
    }
}

impl Table for Locks {
    type Command = LockEntry;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(6);

    fn concerns(frame: &Frame) -> bool {
        let kind = frame.header().kind;
        kind == Kind::COMMAND || kind == Kind::Membership && voids_sessions(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<LockEntry> {
        let body = frame.body().concat();
        let at_ms = frame.header().timestamp_ms;
        if frame.header().kind == Kind::Membership {
            // A recovery that was logged below this level has left the table untouched.
            let has_locks = Members::decode(&body).ok()?.feature_level >= LOCKS_LEVEL;
            return Some(if has_locks { LockEntry::Void(lifted_revision(at_ms)) } else { LockEntry::Nothing });
        }
        if !changes_locks(&body) {
            return Some(LockEntry::Nothing);
        }
        decode_commands(&body).map(|commands| LockEntry::Commands { at_ms, commands })
    }

    fn apply(&mut self, entry: &LockEntry) {
        match entry {
            LockEntry::Commands { at_ms, commands } => {
                self.events.clear();
                for command in commands {
                    self.run(*at_ms, command);
                }
            }
            LockEntry::Void(number) => {
                *self = Locks { counter: self.counter.max(*number) + 1, ..Locks::default() };
            }
            LockEntry::Nothing => {}
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.counter == 0 {
            return None;
        }

        let mut out = self.counter.to_le_bytes().to_vec();
        out.extend((self.leases.len() as u32).to_le_bytes());
        for (id, lease) in self.leases.iter() {
            out.extend(id.to_le_bytes());
            out.extend(lease.ttl_ms.to_le_bytes());
            out.extend(lease.last_claim.to_le_bytes());
            put_text(&lease.owner, &mut out);
        }

        out.extend((self.locks.len() as u32).to_le_bytes());
        for (name, lock) in self.locks.iter() {
            put_name(name, &mut out);
            out.extend(lock.fence.to_le_bytes());
            out.extend(lock.since_ms.to_le_bytes());
            out.extend((lock.queue.len() as u32).to_le_bytes());
            for (place, claim) in &lock.queue {
                out.extend(place.to_le_bytes());
                out.extend(claim.lease.to_le_bytes());
                out.extend(claim.number.to_le_bytes());
                put_text(&claim.value, &mut out);
            }
        }
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Result<Locks, TableError> {
        let mut locks = Locks { counter: from.u64().ok_or(Malformed)?, ..Locks::default() };
        if locks.counter == 0 {
            return Err(Invalid("the counter is zero"));
        }

        for _ in 0..from.u32().ok_or(Malformed)? {
            let id = from.u64().ok_or(Malformed)?;
            if id > locks.counter {
                return Err(Invalid("a lease's id exceeds the counter"));
            }
            if locks.leases.last_key().is_some_and(|last| *last >= id) {
                return Err(Invalid("the leases are out of order"));
            }
            let lease = Lease {
                ttl_ms: from.u32().ok_or(Malformed)?,
                last_claim: from.u64().ok_or(Malformed)?,
                owner: read_text(from).ok_or(Malformed)?,
                claims: BTreeMap::new(),
            };
            locks.bytes += LEASE_BYTES + lease.owner.len();
            locks.usage.add(Owner::of(&lease.owner), LEASE_BYTES + lease.owner.len());
            locks.leases.insert(id, Arc::new(lease));
        }

        for _ in 0..from.u32().ok_or(Malformed)? {
            let name = read_name(from).ok_or(Malformed)?;
            if locks.locks.last_key().is_some_and(|last| *last >= name) {
                return Err(Invalid("the locks are out of order"));
            }
            let lock = locks.read_lock(&name, from).ok_or(Malformed)?;
            locks.locks.insert(name, Arc::new(lock));
        }
        if locks.bytes > LOCKS_BYTES_MAX {
            return Err(Invalid("the size limit is exceeded"));
        }
        Ok(locks)
    }
}

impl Locks {
    /// Decodes one lock from a checkpoint, and adds each claim on the lock to the lease that made
    /// the claim.
    fn read_lock(&mut self, name: &LockName, from: &mut Fields<'_>) -> Option<Lock> {
        let fence = from.u64().filter(|fence| *fence <= self.counter)?;
        if !self.fences.insert(fence) {
            return None;
        }

        let mut lock = Lock { fence, since_ms: from.u64()?, queue: BTreeMap::new() };
        for _ in 0..from.u32().filter(|count| *count > 0)? {
            let place = from.u64().filter(|place| *place <= self.counter)?;
            if lock.queue.last_key_value().is_some_and(|(last, _)| *last >= place) {
                return None;
            }

            let claim = Claim { lease: from.u64()?, number: from.u64()?, value: read_text(from)? };
            let lease = self.leases.get_mut(&claim.lease).filter(|lease| claim.number <= lease.last_claim)?;
            let lease = Arc::make_mut(lease);
            if lease.claims.insert(claim.number, (name.clone(), place)).is_some() {
                return None;
            }

            let bytes = CLAIM_BYTES + name.name.len() + claim.value.len();
            self.usage.add(Owner::of(&lease.owner), bytes);
            self.bytes += bytes;
            lock.queue.insert(place, claim);
        }
        Some(lock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(name: &str) -> LockName {
        LockName { kind: LockKind::Lock, name: name.to_owned() }
    }

    fn open(owner: &str) -> LockCommand {
        LockCommand::Open { owner: owner.to_owned(), ttl_ms: 10_000 }
    }

    fn claim(lease: u64, number: u64, name: &str) -> LockCommand {
        LockCommand::Claim(LockClaim { lease, number, lock: lock(name), value: format!("{lease}") })
    }

    fn run(locks: &mut Locks, commands: &[LockCommand]) -> Vec<LockEvent> {
        locks.apply(&LockEntry::Commands { at_ms: 7, commands: commands.to_vec() });
        locks.events().to_vec()
    }

    /// A table in which lease 1 holds the lock "a", and lease 2 waits for it.
    fn contended() -> Locks {
        let mut locks = Locks::default();
        run(&mut locks, &[open("x"), open("y")]);
        let events = run(&mut locks, &[claim(1, 1, "a"), claim(2, 1, "a")]);
        assert_eq!(events, [LockEvent::Granted { lease: 1, number: 1, fence: 4 }]);
        locks
    }

    #[test]
    fn commands_come_back_from_their_bytes_and_from_no_others() {
        let election = LockName { kind: LockKind::Election, name: "ä".to_owned() };
        let candidate = LockClaim { lease: 1, number: 2, lock: election, value: "host-1".to_owned() };
        let release = LockCommand::Release { lease: 1, number: 2 };
        let commands = vec![open("x"), LockCommand::Claim(candidate), release, LockCommand::End { lease: 1 }];
        let bytes = encode_commands(&commands);
        assert_eq!(decode_commands(&bytes), Some(commands));
        for end in 0..bytes.len() {
            assert_eq!(decode_commands(&bytes[..end]), None, "cut at {end}");
        }
        assert_eq!(decode_commands(&encode_commands(&[claim(1, 1, "a\n")])), None, "no name");
    }

    #[test]
    fn the_next_claim_holds_the_lock_in_the_entry_that_ends_the_one_before_it() {
        let mut locks = contended();
        assert_eq!(locks.claim(2, 1), Some(ClaimState::Waits));
        let events = run(&mut locks, &[LockCommand::Release { lease: 1, number: 1 }]);
        let granted = LockEvent::Granted { lease: 2, number: 1, fence: 6 };
        assert_eq!(events, [granted, LockEvent::Left { lease: 1, number: 1 }]);
        assert!(locks.is_held(6) && !locks.is_held(4));
        let holder = locks.holder(&lock("a")).expect("there is one");
        assert_eq!((holder.owner.as_str(), holder.fence, holder.waiting), ("y", 6, 0));
        run(&mut locks, &[LockCommand::End { lease: 2 }]);
        assert_eq!((locks.holder(&lock("a")), locks.is_held(6)), (None, false));
    }

    #[test]
    fn a_claim_that_was_given_up_takes_no_lock_when_it_arrives_late() {
        let mut locks = contended();
        run(&mut locks, &[LockCommand::Release { lease: 1, number: 2 }]);
        assert_eq!(run(&mut locks, &[claim(1, 2, "b"), claim(1, 1, "b")]), []);
        assert_eq!(locks.holder(&lock("b")), None);
        run(&mut locks, &[LockCommand::Release { lease: 2, number: 1 }]);
        assert_eq!(locks.holder(&lock("a")).map(|holder| holder.waiting), Some(0), "nor does one that waited");
    }

    #[test]
    fn a_table_comes_back_from_its_bytes_and_from_no_others() {
        let mut locks = contended();
        run(&mut locks, &[claim(2, 2, "b"), LockCommand::Release { lease: 1, number: 5 }]);
        let bytes = locks.encode().expect("there is one");
        let mut again = Locks::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!((again.encode(), again.bytes), (Some(bytes.clone()), locks.bytes));
        assert_eq!((again.leases == locks.leases, again.fences == locks.fences), (true, true));
        (0..bytes.len()).for_each(|end| assert!(Locks::decode(&mut Fields::new(&bytes[..end])).is_err()));
        let end = [LockCommand::End { lease: 1 }, LockCommand::End { lease: 2 }];
        assert_eq!(run(&mut again, &end), run(&mut locks, &end));
        assert_eq!((again.bytes, again.locks.len(), again.fences.len()), (0, 0, 0), "nothing is left");
    }

    #[test]
    fn a_recovery_ends_all_leases_and_repeats_no_number() {
        let mut locks = contended();
        locks.apply(&LockEntry::Void(1 << 40));
        assert_eq!((locks.lease(1), locks.is_held(4), locks.bytes), (None, false, 0));
        assert!(matches!(run(&mut locks, &[open("x")])[..], [LockEvent::Opened { lease }] if lease > 1 << 40));
    }
}
