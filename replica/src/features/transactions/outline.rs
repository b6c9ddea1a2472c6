//! The outline of a transaction: which streams, keys and cursors it changes, and by how many
//! records. Its digest is stored, to tell a retry from another use of the sequence number.
//!
//! All attempts of a transaction must have the same outline. So it has names instead of ids, and
//! neither due times nor partitions: a retry may place its records differently. `wal/FORMAT.md`
//! defines the digest, on which all versions must agree.

use std::collections::BTreeMap;
use std::iter::successors;

use graven_protocol::topics::split_partition;
use graven_protocol::transactions::Line;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::append::placed::Placed;
use crate::features::streams::table::Streams;

/// The changes of a transaction, without payloads, values and conditions.
#[derive(Debug)]
pub(crate) struct Outline {
    /// The first stream that gets records; empty if there is none.
    first_stream: String,
    /// The digests for each topic that the client may have meant by `first_stream`: that name
    /// itself, and then the name without one and two trailing numbers. A name alone does not show
    /// whether `chat/42` is a stream of its own or a partition.
    digests: Vec<u32>,
}

impl Outline {
    pub(super) fn of(lines: &[(u32, Line)]) -> Outline {
        let mut bytes = Vec::new();
        let mut first_stream = None;
        let mut appended = BTreeMap::<&str, u64>::new();

        for (_, line) in lines {
            match line {
                Line::Stream { name, records, .. } if records.len_bytes() > 0 => {
                    first_stream.get_or_insert(name.as_str());
                    let topic = possible_topics(name).last().unwrap_or(name);
                    *appended.entry(topic).or_default() += records.iter().count() as u64;
                }
                Line::Schedule { name, records, .. } => put(&mut bytes, b's', &[name], records.iter().count() as u64),
                Line::Key(change) => put(&mut bytes, b'k', &[&change.key], change.value.is_some().into()),
                Line::Advance { cursor, offset, .. } => put(&mut bytes, b'c', &[&cursor.stream, &cursor.name], *offset),
                Line::Ack { cursor, hold, offsets } => {
                    put(&mut bytes, b'a', &[&cursor.stream, &cursor.name], *hold);
                    for offset in offsets {
                        put(&mut bytes, b'o', &[], *offset);
                    }
                }
                Line::Stream { .. } | Line::Revision { .. } | Line::Lock(_) | Line::Read { .. } => {}
            }
        }
        for (topic, count) in appended {
            put(&mut bytes, b'r', &[topic], count);
        }

        let seed = xxh3_64(&bytes);
        let digest = |topic: &str| xxh3_64_with_seed(topic.as_bytes(), seed) as u32 | Placed::DIGEST_BIT;
        let first_stream = first_stream.unwrap_or_default();
        let digests = possible_topics(first_stream).take(TOPICS_MAX).map(digest).collect();
        Outline { first_stream: first_stream.to_owned(), digests }
    }

    /// The digest to store for a transaction that commits now.
    pub(super) fn digest(&self, streams: &Streams) -> u32 {
        let (name, partition) = split_partition(&self.first_stream);
        let topic = streams.latest_named(name).filter(|topic| !topic.info.is_dropped);
        let is_partition = topic.is_some_and(|topic| (1..topic.partitions()).contains(&partition));
        self.digests[usize::from(is_partition)]
    }

    /// The digests that an earlier attempt may have stored. They do not depend on the table of
    /// streams, because topics may have grown or been dropped since.
    pub(super) fn digests(&self) -> &[u32] {
        &self.digests
    }
}

/// Yields `a/1/2`, `a/1` and `a` for the stream `a/1/2`.
fn possible_topics(stream: &str) -> impl Iterator<Item = &str> {
    successors(Some(stream), |name| {
        let (topic, partition) = split_partition(name);
        (partition > 0).then_some(topic)
    })
}

fn put(out: &mut Vec<u8>, tag: u8, names: &[&str], number: u64) {
    out.push(tag);
    for name in names {
        out.extend((name.len() as u32).to_le_bytes());
        out.extend(name.as_bytes());
    }
    out.extend(number.to_le_bytes());
}

/// The number of topics that a retry is compared with. The stored topic has at most one number less
/// than the name that the client gave, and the retry's stream at most one more.
const TOPICS_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use graven_protocol::keys::Change;
    use graven_protocol::scheduled::{Due, Placement};
    use graven_protocol::transactions::PackedRecords;
    use graven_protocol::work::CursorName;

    use super::*;

    /// After an upgrade, a changed digest would refuse the retries of stored transactions.
    #[test]
    fn the_digest_is_that_of_the_documented_bytes() {
        let mut records = PackedRecords::default();
        records.push(b"", b"payload");
        let cursor = CursorName { stream: "S".to_owned(), name: "C".to_owned() };
        let lines = [
            Line::Stream { name: "T/2".to_owned(), records: records.clone(), expected: Some(4) },
            Line::Stream { name: "T".to_owned(), records: records.clone(), expected: None },
            Line::Schedule { name: "S".to_owned(), placement: Placement::Stream, due: Due::InMs(5), records },
            Line::Key(Change::put("K", "value")),
            Line::Advance { cursor: cursor.clone(), offset: 6, expected: None },
            Line::Ack { cursor, hold: 7, offsets: vec![8] },
            Line::Lock(9),
        ];
        let bytes = b"s\x01\0\0\0S\x01\0\0\0\0\0\0\0\
            k\x01\0\0\0K\x01\0\0\0\0\0\0\0\
            c\x01\0\0\0S\x01\0\0\0C\x06\0\0\0\0\0\0\0\
            a\x01\0\0\0S\x01\0\0\0C\x07\0\0\0\0\0\0\0\
            o\x08\0\0\0\0\0\0\0\
            r\x01\0\0\0T\x02\0\0\0\0\0\0\0";

        let expected = ["T/2", "T"].map(|topic| xxh3_64_with_seed(topic.as_bytes(), xxh3_64(bytes)) as u32 | 1 << 31);
        assert_eq!(Outline::of(&Vec::from_iter((1..).zip(lines))).digests(), expected);
    }
}
