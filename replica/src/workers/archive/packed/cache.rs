//! The node's cache of decoded blocks and index pages.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::features::archive::table::FileId;

/// Maximum size of the cache. The cache speeds up seeks, and lets readers at nearby positions share
/// decoded blocks. A reader keeps its current block in memory even after the block is evicted.
const CACHE_BYTES: usize = 32 << 20;

/// A cache key: the file's id, and the byte position of a block or index page in it.
type Key = (FileId, u64);

/// A cache of decoded blocks and index pages of archive files. When it is full, the oldest items
/// are evicted first.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    parts: BTreeMap<Key, Arc<dyn Any + Send + Sync>>,
    /// The key and the size of each cached block or index page, oldest first.
    added: VecDeque<(Key, usize)>,
    bytes: usize,
}

impl Cache {
    /// Returns the cached items for `key`, or decodes them with `load`. `more_bytes` is the size of
    /// the buffers that the items refer to, which counts against the cache's limit.
    pub(super) fn items<T: Send + Sync + 'static>(
        &self,
        key: Key,
        more_bytes: u64,
        load: impl FnOnce() -> Option<Vec<T>>,
    ) -> Option<Arc<Vec<T>>> {
        let cached = self.lock().parts.get(&key).cloned();
        if let Some(Ok(items)) = cached.map(Arc::downcast) {
            return Some(items);
        }
        let items = Arc::new(load()?);
        let shared = self.add(key, Arc::clone(&items) as _, size_of_val(&items[..]) + more_bytes as usize);
        Some(shared.downcast().unwrap_or(items))
    }

    /// Returns `part`, or the copy that a concurrent reader has added first.
    fn add(&self, key: Key, part: Arc<dyn Any + Send + Sync>, bytes: usize) -> Arc<dyn Any + Send + Sync> {
        let mut cached = self.lock();
        if let Some(first) = cached.parts.get(&key) {
            return Arc::clone(first);
        }

        cached.parts.insert(key, Arc::clone(&part));
        cached.added.push_back((key, bytes));
        cached.bytes += bytes;
        while cached.bytes > CACHE_BYTES
            && let Some((oldest, bytes)) = cached.added.pop_front()
        {
            cached.parts.remove(&oldest);
            cached.bytes -= bytes;
        }
        part
    }

    fn lock(&self) -> MutexGuard<'_, Cached> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
