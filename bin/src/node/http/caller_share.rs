//! Per-caller limits on the memory for request bodies, so that one caller cannot starve the others.
//!
//! A request finds its caller's limit in a task-local variable, because the code that receives a
//! body does not know the caller.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use graven_frame::MAX_GROUP_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub(super) struct CallerShares {
    units: usize,
    /// Each caller's remaining memory for request bodies, by name. Unused entries are removed
    /// whenever a caller is added.
    callers: Mutex<HashMap<Arc<str>, Arc<Semaphore>>>,
}

/// The memory that one request has reserved from its caller's limit.
#[derive(Debug, Default)]
struct Acquired {
    share: Option<Arc<Semaphore>>,
    permits: Vec<OwnedSemaphorePermit>,
}

tokio::task_local! {
    static ACQUIRED: RefCell<Acquired>;
}

impl CallerShares {
    /// Gives each caller three quarters of `bytes`, counted in units of `unit_bytes`, but at least
    /// room for the largest body in compressed and decompressed form.
    pub(super) fn new(bytes: usize, unit_bytes: usize) -> CallerShares {
        let share = (bytes / 4 * 3).max(2 * MAX_GROUP_BYTES);
        CallerShares { units: share / unit_bytes, callers: Mutex::default() }
    }

    /// Charges the request bodies that the current task receives to `caller`'s memory limit.
    pub(super) fn enter(&self, caller: &Arc<str>) {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if !callers.contains_key(caller) {
            callers.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = callers.entry(Arc::clone(caller)).or_insert_with(|| Arc::new(Semaphore::new(self.units)));
        // Fails only in tests that call a route outside of `scope`.
        let _ = ACQUIRED.try_with(|acquired| acquired.borrow_mut().share = Some(Arc::clone(share)));
    }
}

/// Runs a request, and releases the memory reserved for its body when it ends.
pub(super) async fn scope<T>(request: impl Future<Output = T>) -> T {
    ACQUIRED.scope(RefCell::default(), request).await
}

/// Reserves `units` of body memory from the current caller's limit, until the request ends. Waits
/// until enough are free.
pub(super) async fn acquire(units: u32) {
    let share = ACQUIRED.try_with(|acquired| acquired.borrow().share.clone());
    if let Ok(Some(share)) = share
        && let Ok(permit) = share.acquire_many_owned(units).await
    {
        let _ = ACQUIRED.try_with(|acquired| acquired.borrow_mut().permits.push(permit));
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_caller_that_has_used_up_its_share_waits_and_others_do_not() {
        let shares = Arc::new(CallerShares::new(0, 1 << 20));
        let request = |caller: &'static str| {
            let shares = Arc::clone(&shares);
            tokio::spawn(scope(async move {
                shares.enter(&caller.into());
                acquire(32).await;
                std::future::pending::<()>().await;
            }))
        };
        let left = |caller| shares.callers.lock().expect("not poisoned")[caller].available_permits();
        let greedy = [request("greedy"), request("greedy")];
        let other = request("other");
        while shares.callers.lock().expect("not poisoned").len() < 2 || left("other") > 0 {
            yield_now().await;
        }
        assert_eq!(left("greedy"), 0);
        for request in greedy.into_iter().chain([other]) {
            request.abort();
            let _ = request.await;
        }
        assert_eq!((left("greedy"), left("other")), (32, 32));
    }
}
