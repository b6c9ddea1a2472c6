//! The cached results of the checks of restricted callers' disk quotas.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_protocol::Failure;

#[derive(Debug, Default)]
pub(crate) struct DiskShares(Mutex<HashMap<Arc<str>, Checked>>);

impl DiskShares {
    /// The recent result for `caller`; `None` if the quota must be checked again.
    pub(crate) fn cached(&self, caller: &str) -> Option<Result<(), Failure>> {
        let mut results = lock(&self.0);
        let known = results.get_mut(caller)?;
        if known.at.elapsed() < CHECK_AGAIN {
            return Some(known.result.clone());
        }

        // Mark the old result as fresh, so that concurrent requests reuse it. Otherwise each of
        // them would sample the log to estimate the caller's disk usage.
        known.at = Instant::now();
        None
    }

    pub(crate) fn store(&self, caller: &Arc<str>, result: Result<(), Failure>) {
        let mut results = lock(&self.0);
        results.retain(|_, known| known.at.elapsed() < CHECK_AGAIN);
        results.insert(Arc::clone(caller), Checked { at: Instant::now(), result });
    }
}

#[derive(Debug)]
struct Checked {
    at: Instant,
    result: Result<(), Failure>,
}

/// How long the result of a caller's disk quota check is cached.
const CHECK_AGAIN: Duration = Duration::from_secs(1);
