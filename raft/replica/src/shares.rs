//! Shares: no caller can fill a table that all callers use (P11).
//!
//! A table takes any change while it is less than three quarters full. Beyond that, a caller may
//! grow only as long as it holds no more than a sixteenth of the table. Rows therefore record their
//! [`Owner`]. Unrestricted admins are exempt, because they can delete the rows of others anyway.

use std::collections::HashMap;
use std::sync::Arc;

use graven_net::protocol::{ErrorCode, Failure};

use crate::codec::Fields;

/// The lowest feature level at which rows record their owner.
pub(crate) const SHARES_LEVEL: u32 = 7;

/// The caller whose share a row counts against: a hash of its name. Callers with the same hash have
/// one share together. The default is no caller.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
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

/// The client that submits a command.
#[derive(Debug, Clone)]
pub struct Submitter {
    pub(crate) name: Arc<str>,
    pub(crate) owner: Owner,
}

impl Submitter {
    /// The client with this name. `is_exempt` frees it from the limits on its share of each table.
    #[must_use]
    pub fn new(name: Arc<str>, is_exempt: bool) -> Submitter {
        Submitter { owner: if is_exempt { Owner::default() } else { Owner::of(&name) }, name }
    }
}

/// A client that may fill any table.
impl From<&str> for Submitter {
    fn from(name: &str) -> Submitter {
        Submitter::new(name.into(), true)
    }
}

/// The amount of a table that each owner holds, in bytes or rows.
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

/// The capacity of a table, or of the disk.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// In the unit that `of` names.
    pub limit: usize,
    /// Follows a number in a message, as "streams" or "bytes of keys".
    pub of: &'static str,
}

impl Capacity {
    /// Whether shares apply when all callers together hold `used`.
    #[must_use]
    pub fn is_scarce(self, used: usize) -> bool {
        used > self.limit / 4 * 3
    }

    /// Checks a change after which all callers hold `used`, and the client `name` holds `own`.
    ///
    /// # Errors
    /// `conflict`, with the details `share` and `caller`.
    pub fn check(self, name: &str, used: usize, own: usize) -> Result<(), Failure> {
        let (Capacity { limit, of }, share) = (self, self.limit / 16);
        if !self.is_scarce(used) || own <= share {
            return Ok(());
        }
        let message = format!(
            "{name} has used up its share of {share} {of}, which applies while three quarters of the {limit} are in \
             use; delete what it does not need"
        );
        Err(Failure::refused(ErrorCode::Conflict, message).with("share", share as u64).with("caller", name))
    }

    /// [`Capacity::check`] for a command of `by`.
    pub(crate) fn admit(self, by: &Submitter, used: usize, own: usize) -> Result<(), Failure> {
        if by.owner.is_some() { self.check(&by.name, used, own) } else { Ok(()) }
    }
}
