//! The streams that were dropped last, for the readers of a prefix that had not read them yet.
//!
//! A dropped stream leaves no row, and the leader may free its records within seconds. So each node
//! lists the name, id and end of such streams. The list changes only the answers to readers.
//! Checkpoints have it from feature level 16 on: `snapshot/FORMAT.md`.

use std::collections::HashSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, put_text, put_varint, read_text};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shared_map::SharedMap;

/// Maximum size of the list in a checkpoint: about 20,000 streams with short names.
pub(crate) const RECENT_DROPS_BYTES_MAX: usize = 1 << 20;
/// Upper bound of the size of a [`DroppedStream`] in a checkpoint, without its name.
const NUMBERS_BYTES: usize = 33;

/// The dropped streams whose records were the newest. A clone is cheap.
#[derive(Debug, Clone, Default)]
pub struct RecentDrops {
    /// By the log offset after the stream's last record.
    by_end: SharedMap<LogOffset, DroppedStream>,
    bytes: usize,
}

/// A dropped stream that had records of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppedStream {
    /// The stream's name.
    pub name: Arc<str>,
    /// The stream's id.
    pub id: u64,
    /// The stream offset after its last record.
    pub next_offset: StreamOffset,
    /// Whether it was a partition or a stream of dead letters, and not only named like one.
    pub is_derived: bool,
}

impl DroppedStream {
    fn cost(&self) -> usize {
        self.name.len() + NUMBERS_BYTES
    }
}

impl RecentDrops {
    /// Lists `stream`, whose records ended at `log_end`. Forgets the oldest streams if necessary.
    pub(super) fn add(&mut self, log_end: LogOffset, stream: DroppedStream) {
        self.bytes += stream.cost();
        self.bytes -= self.by_end.insert(log_end, stream).map_or(0, |replaced| replaced.cost());

        while self.bytes > RECENT_DROPS_BYTES_MAX {
            let oldest = self.by_end.iter().next().map(|(end, _)| *end);
            let Some(oldest) = oldest else { return };
            self.bytes -= self.by_end.remove(&oldest).map_or(0, |removed| removed.cost());
        }
    }

    /// The streams that satisfy `is_wanted` and had a record at or after the log offset `from`,
    /// oldest first. Of several streams with one name, only the last is returned.
    pub fn since(&self, from: LogOffset, is_wanted: impl Fn(&DroppedStream) -> bool) -> Vec<&DroppedStream> {
        let later = self.by_end.range_from(Bound::Excluded(&from)).map(|(_, stream)| stream);
        let mut found = Vec::from_iter(later.filter(|stream| is_wanted(stream)));

        let mut names = HashSet::new();
        found.reverse();
        found.retain(|stream| names.insert(Arc::clone(&stream.name)));
        found.reverse();
        found
    }

    /// Upper bound of the list's size in a checkpoint.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes the list for a checkpoint; `None` if it is empty.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        for (log_end, DroppedStream { name, id, next_offset, is_derived }) in self.by_end.iter() {
            put_varint(&mut out, log_end.0);
            put_varint(&mut out, next_offset.0);
            put_varint(&mut out, *id);
            out.push(u8::from(*is_derived));
            put_text(name, &mut out);
        }
        (!out.is_empty()).then_some(out)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<RecentDrops, TableError> {
        let mut from = Fields::new(bytes);
        let mut drops = RecentDrops::default();
        loop {
            let (log_end, stream) = read_stream(&mut from).ok_or(Malformed)?;
            if drops.by_end.last_key() >= Some(&log_end) || drops.bytes + stream.cost() > RECENT_DROPS_BYTES_MAX {
                return Err(Invalid("the dropped streams are out of order, or too many"));
            }
            drops.add(log_end, stream);
            if from.rest().is_empty() {
                return Ok(drops);
            }
        }
    }
}

fn read_stream(from: &mut Fields<'_>) -> Option<(LogOffset, DroppedStream)> {
    let log_end = LogOffset(from.varint_u64()?);
    let next_offset = StreamOffset(from.varint_u64()?);
    let id = from.varint_u64()?;
    let &[flag @ 0..2] = from.bytes(1)? else { return None };
    Some((log_end, DroppedStream { name: read_text(from)?.into(), id, next_offset, is_derived: flag == 1 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_forgets_the_oldest_streams_and_survives_a_checkpoint() {
        let mut drops = RecentDrops::default();
        for nth in 1..=3000 {
            let name = format!("{:0500}", nth.min(2999)).into();
            let stream = DroppedStream { name, id: nth + 1, next_offset: StreamOffset(nth), is_derived: false };
            drops.add(LogOffset(nth * 10), stream);
        }

        let drops = RecentDrops::decode(&drops.encode().expect("not empty")).expect("valid");
        let ends =
            |from| Vec::from_iter(drops.since(LogOffset(from), |_| true).iter().map(|found| found.next_offset.0));
        assert_eq!(ends(29_979), [2998, 3000], "a name is reported once");
        assert_eq!(ends(29_980), [3000]);
        assert_eq!(ends(0)[0], 1034);
        assert_eq!(drops.since(LogOffset(29_980), |_| true)[0].id, 3001);
    }
}
