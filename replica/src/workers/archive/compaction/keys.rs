//! The key map of a compaction pass: the offset of the newest record of each key read so far.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, RandomState};

use crate::id_map::IdHasher;
use crate::offsets::StreamOffset;

/// The key map is sharded, so that growing it copies one shard at a time instead of the whole map.
const SHARDS: u64 = 64;

type Digest = (u64, u64);

/// Maps a 128-bit hash of stream and key to the key's newest offset. The hash is keyed with a
/// secret, so that producers cannot craft collisions.
#[derive(Default)]
pub(super) struct Keys {
    hashers: [RandomState; 2],
    shards: Vec<HashMap<Digest, StreamOffset, BuildHasherDefault<IdHasher>>>,
    len: usize,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys", self.len)
    }
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn insert(&mut self, stream: u64, key: &[u8], offset: StreamOffset) {
        let digest = self.digest(stream, key);
        self.shards.resize_with(SHARDS as usize, HashMap::default);
        let shard = &mut self.shards[(digest.0 % SHARDS) as usize];
        let before = shard.len();
        let last = shard.entry(digest).or_insert(offset);
        *last = offset.max(*last);
        self.len += shard.len() - before;
    }

    /// Whether a record with the same key exists at a higher offset than `offset`.
    pub(super) fn is_replaced(&self, stream: u64, key: &[u8], offset: StreamOffset) -> bool {
        let digest = self.digest(stream, key);
        let last = self.shards.get((digest.0 % SHARDS) as usize).and_then(|shard| shard.get(&digest));
        last.is_some_and(|last| *last > offset)
    }

    fn digest(&self, stream: u64, key: &[u8]) -> Digest {
        (self.hashers[0].hash_one((stream, key)), self.hashers[1].hash_one((stream, key)))
    }
}
