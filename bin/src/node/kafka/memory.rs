//! Limits on what the Kafka port holds for its callers, of which one caller gets three quarters.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An amount, such as bytes or connections, that all callers share.
#[derive(Debug)]
pub(super) struct Budget {
    all: Arc<Semaphore>,
    share: usize,
    /// Unused entries are removed whenever a caller is added.
    callers: Mutex<HashMap<Arc<str>, Arc<Semaphore>>>,
}

/// A part of a [`Budget`], returned on drop.
#[derive(Debug)]
pub(super) struct Charge([OwnedSemaphorePermit; 2]);

impl Budget {
    pub(super) fn new(total: usize) -> Budget {
        Budget { all: Arc::new(Semaphore::new(total)), share: total - total / 4, callers: Mutex::default() }
    }

    fn share_of(&self, caller: &Arc<str>) -> Arc<Semaphore> {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = callers.get(caller) {
            return Arc::clone(share);
        }
        callers.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(callers.entry(Arc::clone(caller)).or_insert_with(|| Arc::new(Semaphore::new(self.share))))
    }

    /// Waits until `amount` is free, or the caller's whole share if that is less.
    pub(super) async fn charge(&self, caller: &Arc<str>, amount: usize) -> Option<Charge> {
        let amount = u32::try_from(amount.min(self.share)).ok()?;
        let own = self.share_of(caller).acquire_many_owned(amount).await.ok()?;
        Some(Charge([own, Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?]))
    }

    /// Takes one unit if it is free.
    pub(super) fn try_one(&self, caller: &Arc<str>) -> Option<Charge> {
        Some(Charge([self.share_of(caller).try_acquire_owned().ok()?, Arc::clone(&self.all).try_acquire_owned().ok()?]))
    }
}

impl Charge {
    /// Returns all but `amount` to the budget.
    pub(super) fn shrink_to(&mut self, amount: usize) {
        for permit in &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(amount)));
        }
    }
}
