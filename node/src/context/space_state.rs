//! The state of the disk space, which the protocol thread publishes for the rest of the node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use graven_replica::space::Balance;
use graven_replica::{Replica, View};

#[derive(Debug, Default)]
pub(crate) struct SpaceState {
    balance: Mutex<Option<Balance>>,
    /// The last explanation of a refusal, and when it was made.
    explanation: Mutex<Option<(String, Instant)>>,
    /// See [`Replica::expired_before`].
    expired_before: AtomicU64,
}

impl SpaceState {
    pub(crate) fn publish(&self, replica: &Replica) {
        let balance = replica.balance();
        if balance.is_some_and(|balance| balance.is_refusing) {
            self.explain(replica);
        }
        *lock(&self.balance) = balance;
    }

    pub(crate) fn publish_expiry(&self, replica: &Replica) {
        self.expired_before.store(replica.expired_before(), Ordering::Release);
    }

    /// The error message for a request that found no space. It describes the largest hold without
    /// naming it, because restricted callers get the message too.
    pub(crate) fn explain(&self, replica: &Replica) -> String {
        let mut cached = lock(&self.explanation);
        cached.take_if(|(_, at)| at.elapsed() >= EXPLAIN_EVERY);

        let explain = || {
            let largest = replica.holds().into_iter().next().map_or_else(String::new, |hold| {
                format!(
                    ", or release the largest hold ({}, {} MiB): {}",
                    hold.kind,
                    hold.bytes.div_ceil(1 << 20),
                    hold.remedy
                )
            });
            let names = replica.members_without_room();
            let nodes = if names.is_empty() { "a majority of the nodes".to_owned() } else { names.join(", ") };
            let advice = format!("remove other programs' files there{largest}; see `graven space`");
            (format!("there is no disk space for new records on {nodes}; {advice}"), Instant::now())
        };
        let (message, _) = cached.get_or_insert_with(explain);
        message.clone()
    }

    pub(crate) fn balance(&self) -> Option<Balance> {
        *lock(&self.balance)
    }

    /// Why this node, as the leader, refuses new data.
    pub(crate) fn problem(&self) -> Option<String> {
        self.balance().filter(|balance| balance.is_refusing)?;
        lock(&self.explanation).as_ref().map(|(message, _)| message.clone())
    }

    pub(crate) fn expired_before(&self) -> u64 {
        self.expired_before.load(Ordering::Acquire)
    }

    /// `view` as readers of the whole log see it: expired records count as trimmed.
    pub(crate) fn unexpired(&self, view: View) -> View {
        View { first_offset: view.first_offset.max(self.expired_before().min(view.next_offset)), ..view }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long an explanation is cached, because listing the holds takes time in proportion to the
/// number of streams.
const EXPLAIN_EVERY: Duration = Duration::from_secs(1);
