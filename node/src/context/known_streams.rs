//! A cache of the streams that transactions refer to. It saves a call to the protocol thread per
//! transaction.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

use graven_net::lock::lock;

/// The cache is emptied when it holds this many stream names, which limits its size to 2 MiB.
const NAMES_MAX: usize = 4096;

/// The properties of a stream that never change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownStream {
    pub(crate) id: u64,
    pub(crate) holds_json: bool,
}

/// A cache of streams by name. A cached entry becomes stale when its stream is dropped; the leader
/// detects the use of a stale entry.
#[derive(Debug, Default)]
pub(crate) struct KnownStreams(Mutex<HashMap<String, KnownStream>>);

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

    fn lock(&self) -> MutexGuard<'_, HashMap<String, KnownStream>> {
        lock(&self.0)
    }
}
