//! Shares: per-client quotas that keep one client from filling a replicated table.
//!
//! A table accepts any change while it is less than three quarters full. In a fuller table, a
//! client may add data only while that client holds at most a sixteenth of the table. Rows
//! therefore record their [`Owner`]. Unrestricted admins are exempt, because they can delete the
//! rows of others anyway.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::{ErrorCode, Failure};

use crate::codec::Fields;

/// Identifies the client that is charged for a row of a replicated table, by a hash of the client's
/// name. Clients with the same hash share one quota. The default value means that no client is
/// charged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Owner(u32);

impl Owner {
    pub(crate) fn of(name: &str) -> Owner {
        Owner(crc32fast::hash(name.as_bytes()).max(1))
    }

    pub(crate) fn is_some(self) -> bool {
        self.0 != 0
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    pub(crate) fn decode(from: &mut Fields<'_>) -> Option<Owner> {
        from.u32().map(Owner)
    }
}

/// The client that submits a command: its name for access checks, and the quota to charge.
#[derive(Debug, Clone)]
pub struct Submitter {
    pub(crate) name: Arc<str>,
    pub(crate) owner: Owner,
    /// Whether the caller may cause deletions by moving a cursor, in a stream that keeps its
    /// records only until they are read.
    pub(crate) may_consume: bool,
}

impl Submitter {
    /// Creates a submitter for the client called `name`. If `is_exempt` is set, no per-client quota
    /// applies to that client.
    #[must_use]
    pub fn new(name: Arc<str>, is_exempt: bool) -> Submitter {
        let owner = if is_exempt { Owner::default() } else { Owner::of(&name) };
        Submitter::for_owner(name, owner)
    }

    pub(crate) fn for_owner(name: Arc<str>, owner: Owner) -> Submitter {
        Submitter { name, owner, may_consume: true }
    }

    /// Marks the caller as read-only: it may not write, and its access rights do not list cursors
    /// that it may use. In a stream that deletes records once they are read, such a caller may move
    /// only its own cursors.
    #[must_use]
    pub fn read_only(self) -> Submitter {
        Submitter { may_consume: false, ..self }
    }
}

/// Converts a client's name into a submitter that is exempt from per-client quotas.
impl From<&str> for Submitter {
    fn from(name: &str) -> Submitter {
        Submitter::new(name.into(), true)
    }
}

/// How much of a table each client uses, in bytes or rows, for enforcing quotas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Usage(HashMap<Owner, usize>);

impl Usage {
    pub(crate) fn of(&self, owner: Owner) -> usize {
        self.0.get(&owner).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, owner: Owner, amount: usize) {
        if owner.is_some() {
            *self.0.entry(owner).or_default() += amount;
        }
    }

    pub(crate) fn remove(&mut self, owner: Owner, amount: usize) {
        if let Some(held) = self.0.get_mut(&owner) {
            *held -= amount;
            if *held == 0 {
                self.0.remove(&owner);
            }
        }
    }
}

/// The size limit of a table or of the disk, from which the per-client quota is derived.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// The limit for all clients together, in bytes or rows.
    pub limit: usize,
    /// The unit for error messages, such as "streams" or "bytes of keys".
    pub of: &'static str,
}

impl Capacity {
    /// Whether the total usage `used` is high enough for per-client quotas to apply.
    #[must_use]
    pub fn is_scarce(self, used: usize) -> bool {
        used > self.limit / 4 * 3
    }

    /// The quota of one client.
    pub(crate) fn share(self) -> usize {
        self.limit / 16
    }

    /// Whether a client may use `own` while all clients together use `used`.
    pub(crate) fn allows(self, used: usize, own: usize) -> bool {
        !self.is_scarce(used) || own <= self.share()
    }

    /// Checks a change against the quota of the client `name`. `used` is the total usage after the
    /// change, and `own` is that client's part of the total.
    ///
    /// # Errors
    /// The client would exceed its quota. The error has the code `conflict`, and the details
    /// `share` and `caller`.
    pub fn check(self, name: &str, used: usize, own: usize) -> Result<(), Failure> {
        if self.allows(used, own) {
            return Ok(());
        }

        let Capacity { limit, of } = self;
        let share = self.share();
        let message = format!(
            "{name} has used up its share of {share} {of}, which applies while three quarters of the {limit} are in \
             use; delete what it does not need"
        );
        Err(Failure::refused(ErrorCode::Conflict, message).with("share", share as u64).with("caller", name))
    }

    /// Like [`Capacity::check`], but always passes for a client that is exempt from quotas.
    pub(crate) fn admit(self, by: &Submitter, used: usize, own: usize) -> Result<(), Failure> {
        if by.owner.is_some() { self.check(&by.name, used, own) } else { Ok(()) }
    }
}
