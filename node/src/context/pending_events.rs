//! Counts this node's pending audit events: changes that were made, but whose audit log events are
//! not committed yet.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_replica::shares::Capacity;

/// Maximum number of pending audit events. The limit applies once to all unrestricted admins
/// together, and once to all other callers together.
const PENDING: Capacity = Capacity { limit: 1024, of: "pending events" };

/// Number of pending audit events per caller. There is one instance for the admins, and one for all
/// other callers.
#[derive(Debug, Default)]
struct Counts(Mutex<HashMap<Arc<str>, usize>>);

impl Counts {
    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, usize>> {
        lock(&self.0)
    }

    fn add(self: &Arc<Counts>, caller: &Arc<str>) -> Option<PendingEvent> {
        let mut counts = self.lock();
        let used = counts.values().sum::<usize>() + 1;
        let own = counts.get(caller).map_or(1, |own| own + 1);
        if used > PENDING.limit || PENDING.check(caller, used, own).is_err() {
            return None;
        }
        counts.insert(Arc::clone(caller), own);
        Some(PendingEvent { counts: Arc::clone(self), caller: Arc::clone(caller) })
    }
}

#[derive(Debug, Default)]
pub(crate) struct PendingEvents {
    admins: Arc<Counts>,
    others: Arc<Counts>,
}

impl PendingEvents {
    /// Registers a pending audit event of an unrestricted admin. Returns `None` if the caller
    /// already has too many pending events.
    pub(crate) fn add_of_admin(&self, caller: &Arc<str>) -> Option<PendingEvent> {
        self.admins.add(caller)
    }

    /// Registers a pending audit event of a caller who is not an unrestricted admin. Returns `None`
    /// if the caller already has too many pending events.
    pub(crate) fn add(&self, caller: &Arc<str>) -> Option<PendingEvent> {
        self.others.add(caller)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.admins.lock().is_empty() && self.others.lock().is_empty()
    }
}

/// A guard that counts one audit event as pending until it is dropped.
#[derive(Debug)]
pub(crate) struct PendingEvent {
    counts: Arc<Counts>,
    caller: Arc<str>,
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        match counts.get_mut(&self.caller) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_cannot_use_up_the_pending_events() {
        let pending = PendingEvents::default();
        let all_of = |name: &str| Vec::from_iter(std::iter::from_fn(|| pending.add(&name.into())));
        let held = ["a", "b", "c", "d", "e", "f"].map(all_of);
        assert_eq!(held.each_ref().map(Vec::len), [768, 64, 64, 64, 64, 0]);
        assert!(pending.add_of_admin(&"admin".into()).is_some());
        drop(held);
        assert!(pending.is_empty());
    }
}
