//! A memory budget for received bytes that a node or client has not processed yet.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::lock::lock;

#[derive(Debug)]
pub(crate) struct ByteBudget {
    limit: usize,
    used: Mutex<usize>,
    freed: Notify,
}

impl ByteBudget {
    pub(crate) fn new(limit: usize) -> Arc<ByteBudget> {
        Arc::new(ByteBudget { limit, used: Mutex::new(0), freed: Notify::new() })
    }

    #[cfg(any(test, feature = "peer"))]
    pub(crate) fn used(&self) -> usize {
        *lock(&self.used)
    }

    /// Waits until `bytes` fit into the budget. A charge above the whole budget passes when nothing
    /// else is held.
    pub(crate) async fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            // Registered before the check, so that bytes freed between the check and the wait are
            // not missed.
            freed.as_mut().enable();
            {
                let mut used = lock(&self.used);
                if *used == 0 || *used + bytes <= self.limit {
                    *used += bytes;
                    return Charge { budget: self.clone(), bytes };
                }
            }
            freed.await;
        }
    }
}

/// Bytes charged to a [`ByteBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        *lock(&self.budget.used) -= self.bytes;
        self.budget.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        drop(waiting.await.unwrap());
        assert_eq!(budget.used(), 0);
    }
}
