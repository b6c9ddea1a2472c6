//! A memory budget for received bytes that a node or client has not processed yet.
//!
//! Every append is charged to several budgets, so charging and releasing take no lock unless a task
//! is waiting.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Notify;

/// A memory budget: a limit on the total bytes of all live [`Charge`]s.
#[derive(Debug)]
pub struct ByteBudget {
    limit: usize,
    used: AtomicUsize,
    /// Number of tasks waiting in [`ByteBudget::wait_for`]. A waiter increments this counter before
    /// it checks `used`. A release lowers `used` before it reads this counter. So no wake-up is
    /// lost.
    waiting: AtomicUsize,
    freed: Notify,
}

impl ByteBudget {
    /// A budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Arc<ByteBudget> {
        Arc::new(ByteBudget { limit, used: AtomicUsize::new(0), waiting: AtomicUsize::new(0), freed: Notify::new() })
    }

    #[cfg(any(test, feature = "peer"))]
    pub(crate) fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Waits until `bytes` fit into the budget, and reserves them. A request larger than the whole
    /// budget succeeds once no other bytes are reserved.
    pub(crate) async fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let fits = |used| used == 0 || used + bytes <= self.limit;
        loop {
            if let Some(charge) = self.charge_if(bytes, fits) {
                return charge;
            }
            self.wait_for(fits).await;
        }
    }

    /// Reserves `bytes`, unless the budget is already used up. The reservation may take the total
    /// above the limit.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        self.charge_if(bytes, |used| used < self.limit)
    }

    /// Resolves when the reserved bytes are below the budget's limit.
    pub async fn room(&self) {
        self.wait_for(|used| used < self.limit).await;
    }

    fn charge_if(self: &Arc<Self>, bytes: usize, fits: impl Fn(usize) -> bool) -> Option<Charge> {
        self.used.fetch_update(SeqCst, SeqCst, |used| fits(used).then(|| used + bytes)).ok()?;
        Some(Charge { budget: Arc::clone(self), bytes })
    }

    async fn wait_for(&self, fits: impl Fn(usize) -> bool) {
        self.waiting.fetch_add(1, SeqCst);
        let _waiter = Waiter(&self.waiting);
        loop {
            // The future is created before the budget is checked, so that a release right after the
            // check is not missed.
            let freed = self.freed.notified();
            if fits(self.used.load(SeqCst)) {
                return;
            }
            freed.await;
        }
    }
}

/// Decrements the count of waiting tasks on drop, also when the wait is cancelled.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Bytes charged to a [`ByteBudget`], released on drop.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl Charge {
    /// Moves the given number of bytes from this charge into a new `Charge`, or all of its bytes if
    /// it has fewer.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Charge {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Charge { budget: Arc::clone(&self.budget), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, SeqCst);
        if self.budget.waiting.load(SeqCst) > 0 {
            self.budget.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: std::time::Duration = std::time::Duration::from_secs(60);

    #[tokio::test]
    async fn oversized_charge_passes_when_nothing_else_is_held() {
        let budget = ByteBudget::new(100);
        let large = budget.charge(1000).await;
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.charge(1).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(large);
        drop(tokio::time::timeout(LIMIT, waiting).await.expect("woken").unwrap());
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_spent_budget_refuses_until_a_charge_is_dropped() {
        let budget = ByteBudget::new(10);
        let first = budget.try_charge(10).expect("empty");
        assert!(budget.try_charge(1).is_none());
        drop(first);
        assert!(budget.try_charge(1).is_some());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_release_on_another_thread_is_missed() {
        let budget = ByteBudget::new(1);
        let mut tasks = tokio::task::JoinSet::new();
        for budget in [budget.clone(), budget.clone()] {
            tasks.spawn(async move {
                for _ in 0..20_000 {
                    let _charge = budget.charge(1).await;
                    assert_eq!(budget.used(), 1);
                    tokio::task::yield_now().await;
                }
            });
        }
        tokio::time::timeout(LIMIT, tasks.join_all()).await.expect("every waiter is woken");
        assert_eq!((budget.used(), budget.waiting.load(SeqCst)), (0, 0));
    }
}
