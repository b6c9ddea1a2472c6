//! Limits on a port's resources, such as memory and connections, with a quota for each caller.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_net::lock::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limited amount of a resource, such as bytes or connections, that all callers share.
#[derive(Debug)]
pub struct Budget {
    all: Arc<Semaphore>,
    share: usize,
    /// The remaining share of the budget for each caller, by caller name. Unused map entries are
    /// removed whenever a caller is added.
    callers: Mutex<HashMap<Arc<str>, Arc<Semaphore>>>,
}

/// An amount taken from a [`Budget`]. Dropping the charge returns the amount to the budget.
#[derive(Debug)]
pub struct BudgetCharge([OwnedSemaphorePermit; 2]);

impl Budget {
    /// Creates a budget of size `total`. A single caller may hold at most three quarters of the
    /// total.
    pub fn new(total: usize) -> Budget {
        Budget::with_share(total, total - total / 4)
    }

    /// Creates a budget of size `total`. A single caller may hold at most `share`.
    pub fn with_share(total: usize, share: usize) -> Budget {
        Budget { all: Arc::new(Semaphore::new(total)), share, callers: Mutex::default() }
    }

    fn share_of(&self, caller: &Arc<str>) -> Arc<Semaphore> {
        let mut callers = lock(&self.callers);
        if let Some(share) = callers.get(caller) {
            return Arc::clone(share);
        }
        callers.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(callers.entry(Arc::clone(caller)).or_insert_with(|| Arc::new(Semaphore::new(self.share))))
    }

    /// Waits until the budget has `amount` available, and charges it to `caller`. `amount` is
    /// capped at the maximum that a single caller may hold.
    pub async fn charge(&self, caller: &Arc<str>, amount: usize) -> Option<BudgetCharge> {
        let amount = u32::try_from(amount.min(self.share)).ok()?;
        let own = self.share_of(caller).acquire_many_owned(amount).await.ok()?;
        Some(BudgetCharge([own, Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?]))
    }

    /// Charges one unit of the budget to `caller`; `None` if no unit is available.
    pub fn try_one(&self, caller: &Arc<str>) -> Option<BudgetCharge> {
        self.try_charge(caller, 1)
    }

    /// Charges `amount` of the budget to `caller`; `None` if that much is not available.
    pub fn try_charge(&self, caller: &Arc<str>, amount: usize) -> Option<BudgetCharge> {
        let amount = u32::try_from(amount).ok()?;
        let own = self.share_of(caller).try_acquire_many_owned(amount).ok()?;
        Some(BudgetCharge([own, Arc::clone(&self.all).try_acquire_many_owned(amount).ok()?]))
    }
}

impl BudgetCharge {
    /// How much of the budget this charge holds.
    pub fn amount(&self) -> usize {
        self.0[0].num_permits()
    }

    /// Merges another charge, of the same caller and budget, into this one.
    pub fn merge(&mut self, more: BudgetCharge) {
        for (permit, more) in self.0.iter_mut().zip(more.0) {
            permit.merge(more);
        }
    }

    /// Reduces this charge to `amount`, and returns the rest to the budget.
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
