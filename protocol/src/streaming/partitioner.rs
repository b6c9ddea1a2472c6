//! Choosing the partition of a record.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};
use crate::{ErrorCode, Failure};

/// The partition that the default partitioner of Kafka's Java client picks for `key`.
///
/// # Panics
/// If `partitions` is 0.
#[must_use]
pub fn partition_for_key(key: &[u8], partitions: u32) -> u32 {
    (murmur2(key) & 0x7FFF_FFFF) % partitions
}

/// MurmurHash2 with Kafka's seed.
fn murmur2(bytes: &[u8]) -> u32 {
    const M: u32 = 0x5BD1_E995;
    let (words, tail) = bytes.as_chunks::<4>();
    let mut hash = 0x9747_B28C ^ bytes.len() as u32;
    for word in words {
        let mixed = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (mixed ^ (mixed >> 24)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte))).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

/// Looks up a topic's partitions and content type, which a client needs before it appends.
/// Linearizable. The reply is `None` if the topic does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FindPartitions {
    pub topic: String,
    /// The reply omits the stream ids of the first `skip` partitions.
    pub skip: u32,
}

impl Operation for FindPartitions {
    const NAME: &'static str = "topics.find";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<FoundPartitions>;
}

/// The reply to [`FindPartitions`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FoundPartitions {
    /// The stream id of partition 0. It distinguishes the topic from deleted topics of the same
    /// name.
    pub id: u64,
    pub content_type: String,
    pub count: u32,
    /// The stream ids of the topic's partitions, starting with partition number
    /// [`FindPartitions::skip`].
    pub ids: Vec<u64>,
}

/// The error for a partition that does not exist. `count` is the topic's number of partitions, or 0
/// if the topic does not exist.
#[must_use]
pub fn missing_partition(topic: &str, partition: u32, count: usize) -> Failure {
    let message = match count {
        0 => format!("there is no topic {topic:?}; create it with `graven stream create --partitions`"),
        _ => format!("the topic {topic:?} has no partition {partition}; its last one is {}", count - 1),
    };
    Failure::refused(ErrorCode::NotFound, message).with("partitions", count as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes are those of `Utils.murmur2` in Kafka's Java client.
    #[test]
    fn keys_hash_as_in_the_java_client() {
        let vectors: [(&[u8], i32); 9] = [
            (b"", 275_646_681),
            (b"a", -1_563_381_124),
            (b"21", -973_932_308),
            (b"abc", 479_470_107),
            (b"\xff\x80\xfe", 957_058_525),
            (b"key1", 28_543_940),
            (b"foobar", -790_332_482),
            (b"\xff\xfe\xfd\xfc\xfb", 524_068_735),
            (b"a-little-bit-longer-string", -1_486_304_829),
        ];
        for (key, hash) in vectors {
            assert_eq!(murmur2(key).cast_signed(), hash, "{key:?}");
        }
        // Kafka clears the hash's sign bit. Taking the absolute value would give partition 6, and
        // reading the hash as unsigned would give 5.
        assert_eq!(partition_for_key(b"21", 7), 3);
    }
}
