//! P2 and P4 for compacted streams: only replaced records and tombstones are missing, and a replay
//! ends in the last value of every key.

use std::collections::BTreeMap;
use std::ops::Range;

use graven_protocol::record_meta::RecordMeta;

use super::{Known, Record, Streams};
use crate::check::{Checked, violated};

impl Record {
    /// The record's key, and whether it is a tombstone.
    fn key(&self) -> Option<(&[u8], bool)> {
        let meta = RecordMeta::decode(&self.meta)?;
        Some((meta.key?, meta.is_null))
    }
}

impl Known {
    /// Whether the record at the stream offset `at` may be compacted while the archive's front is
    /// at `front`.
    pub(super) fn may_lack(&self, at: u64, front: u64) -> bool {
        let Some((record, later)) = self.records.get(at as usize..).and_then(<[Record]>::split_first) else {
            return false;
        };
        let Some((key, is_tombstone)) = record.key().filter(|_| self.has_asked_to_compact) else { return false };
        let mut archived = later.iter().take_while(|later| later.offset < front);
        archived.any(|later| is_tombstone || later.key().is_some_and(|(other, _)| other == key))
    }
}

impl Streams {
    /// Whether the record `at` of stream `id` may be compacted.
    #[must_use]
    pub fn may_lack(&self, id: u64, at: u64) -> bool {
        self.streams.get(&id).is_some_and(|it| it.may_lack(at, self.front))
    }

    /// Checks the offsets that one uninterrupted read of `offsets` in stream `id` has `returned`.
    ///
    /// # Errors
    /// They leave a key with another value than all records do.
    pub fn replayed(&self, id: u64, offsets: Range<u64>, returned: &[u64]) -> Checked {
        let records = self.streams.get(&id).map(|it| &it.records[..]).unwrap_or_default();
        let values = |offsets: &mut dyn Iterator<Item = u64>| {
            let keyed = offsets.filter_map(|at| Some((records.get(at as usize)?.key()?, at)));
            let mut last: BTreeMap<_, _> = keyed.map(|((key, is_tombstone), at)| (key, (is_tombstone, at))).collect();
            last.retain(|_, (is_tombstone, _)| !*is_tombstone);
            last
        };
        let got = values(&mut returned.iter().copied().filter(|at| offsets.contains(at)));
        match values(&mut offsets.clone()) {
            wanted if wanted == got => Ok(()),
            wanted => violated("P2", format!("a replay of {offsets:?} in stream {id} ends in {got:?}, not {wanted:?}")),
        }
    }
}
