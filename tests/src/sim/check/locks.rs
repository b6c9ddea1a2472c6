//! Locks: no two clients hold a valid lease on one lock, each grant has a higher fence, and no
//! append under a lock is committed after one of a later holder.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};
use graven_protocol::locks::LOCK_BIT;

use super::{Checked, violated};

/// Leases and fences of all locks.
#[derive(Debug, Default)]
pub struct Locks {
    /// For each client that holds a lock: the lock, its fence, and the end of its lease.
    held: BTreeMap<usize, (String, u64, u64)>,
    /// The lock of each fence.
    fences: BTreeMap<u64, String>,
    /// The fence of the last append under each lock.
    appended: BTreeMap<String, u64>,
}

impl Locks {
    /// Checks the grant of `lock` to `client`, with a lease until `until`.
    ///
    /// # Errors
    /// Another client has a valid lease, or the fence is not higher than all before it.
    pub fn granted(&mut self, client: usize, lock: &str, fence: u64, (now, until): (u64, u64)) -> Checked {
        let is_held =
            |(other, (of, _, until)): (&usize, &(String, u64, u64))| *other != client && of == lock && *until > now;
        if let Some((other, (_, theirs, _))) = self.held.iter().find(|held| is_held(*held)) {
            return violated(
                "locks",
                format!("client {client} got lock {lock} with fence {fence}, which client {other} holds with {theirs}"),
            );
        }
        let is_repeated = self.held.get(&client).is_some_and(|(_, before, _)| *before == fence);
        let last = self.fences.iter().rev().find(|(_, of)| *of == lock).map_or(0, |(fence, _)| *fence);
        if fence <= last && !is_repeated {
            return violated("locks", format!("client {client} got lock {lock} with fence {fence} after {last}"));
        }
        self.fences.insert(fence, lock.to_owned());
        self.held.insert(client, (lock.to_owned(), fence, until));
        Ok(())
    }

    /// Takes over the fences that were granted in a lost history. Later ones must be higher.
    pub fn remember_fences(&mut self, lost: &Locks) {
        self.fences.clone_from(&lost.fences);
    }

    /// Notes that the lease of `client` was extended until `until`.
    pub fn renewed(&mut self, client: usize, until: u64) {
        if let Some((.., before)) = self.held.get_mut(&client) {
            *before = until.max(*before);
        }
    }

    /// Notes that `client` no longer relies on its lock.
    pub fn released(&mut self, client: usize) {
        self.held.remove(&client);
    }

    /// Checks the fences in `frame`, the next committed entry.
    ///
    /// # Errors
    /// An append has the fence of a lock that had another holder since.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        if frame.header().kind != Kind::Records {
            return Ok(());
        }
        let fences = frame.groups().flatten().filter_map(|group| group.header().fence);
        for fence in fences.filter(|fence| fence & LOCK_BIT != 0).map(|fence| fence & !LOCK_BIT) {
            let Some(lock) = self.fences.get(&fence) else { continue };
            let last = self.appended.entry(lock.clone()).or_default();
            if fence < *last {
                return violated(
                    "locks",
                    format!("an append under fence {fence} of {lock} is committed after fence {last}"),
                );
            }
            *last = fence;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};

    use super::super::testing::frame;
    use super::*;

    #[test]
    fn two_holders_and_repeated_fences_are_seen() {
        let mut locks = Locks::default();
        locks.granted(0, "a", 5, (10, 20)).expect("lock is free");
        locks.granted(0, "a", 5, (11, 20)).expect("repeated answer");
        locks.granted(1, "b", 6, (11, 20)).expect("another lock");
        locks.granted(1, "a", 7, (19, 30)).expect_err("client 0 holds the lock");
        locks.granted(1, "a", 7, (20, 30)).expect("lease has expired");
        locks.released(1);
        locks.granted(0, "a", 7, (21, 30)).expect_err("fence 7 is used");
        locks.granted(0, "a", 8, (21, 30)).expect("released");
    }

    #[test]
    fn an_append_behind_that_of_a_later_holder_is_seen() {
        let under = |fence| {
            let mut builder = GroupBuilder::new();
            builder.push(&[], b"a").expect("within the size limits");
            let spec = GroupHeaderSpec { fence: Some(fence | LOCK_BIT), ..GroupHeaderSpec::default() };
            frame(None, 1, &[builder.finish(spec)])
        };
        let mut locks = Locks::default();
        locks.granted(0, "a", 5, (10, 20)).expect("lock is free");
        locks.granted(1, "a", 7, (20, 30)).expect("lease has expired");
        locks.committed(&under(5)).expect("no later fence");
        locks.committed(&under(7)).expect("latest fence");
        locks.committed(&under(5)).expect_err("older fence");
    }
}
