//! Limits on a port's resources, such as memory and connections, with a quota for each caller.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An amount, such as bytes or connections, that all callers share.
#[derive(Debug)]
pub struct Budget {
    all: Arc<Semaphore>,
    share: usize,
    /// Each caller's quota. Unused entries are removed whenever a caller is added.
    callers: Mutex<HashMap<Arc<str>, Arc<Semaphore>>>,
}

/// A part of a [`Budget`], returned on drop.
#[derive(Debug)]
pub struct Charge([OwnedSemaphorePermit; 2]);

impl Budget {
    /// A budget of which one caller may hold three quarters.
    pub fn new(total: usize) -> Budget {
        Budget::with_share(total, total - total / 4)
    }

    /// A budget of which one caller may hold `share`.
    pub fn with_share(total: usize, share: usize) -> Budget {
        Budget { all: Arc::new(Semaphore::new(total)), share, callers: Mutex::default() }
    }

    fn share_of(&self, caller: &Arc<str>) -> Arc<Semaphore> {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = callers.get(caller) {
            return Arc::clone(share);
        }
        callers.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(callers.entry(Arc::clone(caller)).or_insert_with(|| Arc::new(Semaphore::new(self.share))))
    }

    /// Waits until `amount` is free, and takes it. `amount` is capped at the caller's whole quota.
    pub async fn charge(&self, caller: &Arc<str>, amount: usize) -> Option<Charge> {
        let amount = u32::try_from(amount.min(self.share)).ok()?;
        let own = self.share_of(caller).acquire_many_owned(amount).await.ok()?;
        Some(Charge([own, Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?]))
    }

    /// Takes one unit if it is free.
    pub fn try_one(&self, caller: &Arc<str>) -> Option<Charge> {
        self.try_charge(caller, 1)
    }

    /// Takes `amount` if it is free.
    pub fn try_charge(&self, caller: &Arc<str>, amount: usize) -> Option<Charge> {
        let amount = u32::try_from(amount).ok()?;
        let own = self.share_of(caller).try_acquire_many_owned(amount).ok()?;
        Some(Charge([own, Arc::clone(&self.all).try_acquire_many_owned(amount).ok()?]))
    }
}

impl Charge {
    /// How much of the budget this charge holds.
    pub fn amount(&self) -> usize {
        self.0[0].num_permits()
    }

    /// Merges another charge, of the same caller and budget, into this one.
    pub fn merge(&mut self, more: Charge) {
        for (permit, more) in self.0.iter_mut().zip(more.0) {
            permit.merge(more);
        }
    }

    /// Returns all but `amount` to the budget.
    pub fn shrink_to(&mut self, amount: usize) {
        for permit in &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(amount)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_caller_that_has_used_up_its_share_waits_and_others_do_not() {
        let budget = Budget::new(100);
        let charge = |caller: &str, amount| budget.charge(&caller.into(), amount).now_or_never().flatten();
        let mut greedy = charge("greedy", 70).expect("within its share");
        greedy.merge(charge("greedy", 5).expect("all of its share"));
        assert!(charge("greedy", 1).is_none());
        let other = charge("other", 25).expect("the rest");
        assert!(charge("third", 1).is_none(), "the total is used up");

        greedy.shrink_to(74);
        assert!(charge("greedy", 2).is_none() && charge("greedy", 1).is_some());
        drop((greedy, other));
        assert_eq!(charge("greedy", 1000).map(|it| it.amount()), Some(75));
    }
}
