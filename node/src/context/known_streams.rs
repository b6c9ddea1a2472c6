//! Caches of facts about streams. They save a call to the protocol thread for each transaction, and
//! for each append of a restricted caller to a partition.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_replica::features::streams::table::STREAMS_MAX;

/// The cache is emptied when it holds this many stream names, which limits its size to 2 MiB.
const NAMES_MAX: usize = 4096;

/// The properties of a stream that never change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownStream {
    pub(crate) id: u64,
    pub(crate) holds_json: bool,
}

/// A cached entry becomes stale when its stream is dropped; the leader detects the use of a stale
/// entry.
#[derive(Debug, Default)]
pub(crate) struct KnownStreams {
    by_name: Mutex<HashMap<String, KnownStream>>,
    /// The ids of streams that are partition 1 or higher of a topic; at most [`STREAMS_MAX`].
    partitions: Mutex<HashSet<u64>>,
}

impl KnownStreams {
    pub(crate) fn get(&self, name: &str) -> Option<KnownStream> {
        self.lock().get(name).copied()
    }

    pub(crate) fn insert(&self, name: &str, stream: KnownStream) {
        let mut known = self.lock();
        if known.len() >= NAMES_MAX {
            known.clear();
        }
        known.insert(name.to_owned(), stream);
    }

    pub(crate) fn is_partition(&self, id: u64) -> bool {
        lock(&self.partitions).contains(&id)
    }

    pub(crate) fn insert_partition(&self, id: u64) {
        let mut partitions = lock(&self.partitions);
        if partitions.len() >= STREAMS_MAX {
            partitions.clear();
        }
        partitions.insert(id);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, KnownStream>> {
        lock(&self.by_name)
    }
}
