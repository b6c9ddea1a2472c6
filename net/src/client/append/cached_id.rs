//! The id of a stream, as a handle caches it for its appends.
//!
//! A handle keeps the id of a dropped stream, so that its appends fail instead of creating the
//! stream again. But a return to a cold copy loses the streams that were created after the copy,
//! and nobody has dropped those. So a handle gives up a missing id if it last saw that id in an
//! earlier history.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use graven_protocol::Failure;
use graven_protocol::positions::HistoryAge;

use crate::client::requests::call::if_supported;
use crate::client::{Inner, since_boot};

#[derive(Debug, Default)]
pub(crate) struct CachedId {
    /// 0 while there is none.
    id: AtomicU64,
    /// When the cluster last showed that it has the stream, in milliseconds of [`since_boot`].
    seen_ms: AtomicU64,
}

impl CachedId {
    pub(crate) fn get(&self) -> Option<u64> {
        Some(self.id.load(Ordering::Acquire)).filter(|id| *id > 0)
    }

    /// Notes that the cluster has the stream `id`, which is cached unless another id is. Returns
    /// the cached id.
    pub(crate) fn on_seen(&self, id: u64) -> u64 {
        let cache = || self.id.compare_exchange(0, id, Ordering::AcqRel, Ordering::Acquire).err().unwrap_or(id);
        let cached = self.get().unwrap_or_else(cache);
        if cached == id {
            self.seen_ms.store(since_boot().as_millis() as u64, Ordering::Relaxed);
        }
        cached
    }

    /// Whether the stream was seen so recently that the nodes cannot have been put back since.
    pub(crate) fn is_recent(&self) -> bool {
        since_boot().saturating_sub(self.seen()) < RECENT
    }

    /// Forgets `id` if it was last seen in an earlier history. Returns whether it is forgotten, by
    /// this call or by another one.
    pub(crate) async fn maybe_forget(&self, id: u64, inner: &Inner) -> Result<bool, Failure> {
        if inner.is_restored_since(self.seen()).await? {
            let _ = self.id.compare_exchange(id, 0, Ordering::AcqRel, Ordering::Acquire);
        }
        Ok(self.get() != Some(id))
    }

    fn seen(&self) -> Duration {
        Duration::from_millis(self.seen_ms.load(Ordering::Relaxed))
    }
}

impl Inner {
    /// Whether the log's current history began after `time`, which is by [`since_boot`].
    pub(super) async fn is_restored_since(&self, time: Duration) -> Result<bool, Failure> {
        let age_ms = if_supported(self.run(&HistoryAge).await)?.flatten();
        Ok(age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) < since_boot().saturating_sub(time)))
    }
}

/// Less than it takes to stop all nodes, replace their files and elect a leader.
const RECENT: Duration = Duration::from_millis(100);
