//! The unfinished records of a work queue, with the indexes that its commands search.
//!
//! Commands run on the protocol thread, and the leader tries each on a clone of its queue. So
//! clones share their records, and a command finds the records that concern it without a scan.
//!
//! The indexes are derived from the records by `Deliveries::index_keys`. They are not stored in
//! checkpoints, and equality ignores them.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::ops::RangeInclusive;
use std::sync::Arc;

use graven_protocol::work::Terms;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::queue::{Delivery, RUNS_ALONE, State, TimeSpan, WAITS_TO_RUN_ALONE};
use crate::offsets::StreamOffset;
use crate::shared_map::{SharedMap, SharedSet};

/// The unfinished records of a work queue, by offset. It is stored like a `BTreeMap`.
#[derive(Clone, Default)]
pub struct Deliveries {
    records: Records,
    indexes: SharedSet<(Index, u64, StreamOffset)>,
    /// The latest time given to [`Deliveries::due_by_offset`].
    sorted_until_ms: u64,
}

pub(super) type Records = SharedMap<StreamOffset, Arc<Delivery>>;

/// An index of some of the records. It is sorted by a number, and then by offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Index {
    /// The leased records, by hold.
    Held,
    /// The other records, by their last hold.
    NotHeld,
    /// The records that a numbered request has leased, by [`request_hash`].
    Request,
    /// The leased records, by the time at which they are due for redelivery.
    Expiry,
    /// The records that [need an excuse](Delivery::needs_excuse), by the start of their lease.
    NeedsExcuse,
    /// The waiting records, by the end of their delay. An end up to `sorted_until_ms` counts as 0,
    /// which sorts the records that are due by offset.
    Waiting,
    /// The dead letters, by serial number.
    Failed,
    /// The leased records whose attempt runs in isolation. The number is 0.
    RunsAlone,
    /// The records whose next attempt runs in isolation. The number is 0.
    WaitsToRunAlone,
}

const ALL: RangeInclusive<u64> = 0..=u64::MAX;

/// A record's offset and state.
type Found<'a> = (StreamOffset, &'a Delivery);

impl Deliveries {
    /// The number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The record at `offset`.
    #[must_use]
    pub fn get(&self, offset: &StreamOffset) -> Option<&Delivery> {
        self.records.get(offset).map(Arc::as_ref)
    }

    /// All records, in ascending order of offset.
    pub fn iter(&self) -> impl Iterator<Item = (&StreamOffset, &Delivery)> {
        self.records.iter().map(|(offset, delivery)| (offset, &**delivery))
    }

    /// Like [`Deliveries::iter`], without the offsets.
    pub fn values(&self) -> impl Iterator<Item = &Delivery> {
        self.records.values().map(Arc::as_ref)
    }

    pub(super) fn records(&self) -> &Records {
        &self.records
    }

    /// Changes the record at `offset`. A missing record begins as the default.
    pub(super) fn update<T>(&mut self, offset: StreamOffset, change: impl FnOnce(&mut Delivery) -> T) -> T {
        let old = self.get(&offset);
        let mut new = old.cloned().unwrap_or_default();
        let result = change(&mut new);
        if old != Some(&new) {
            self.reindex(offset, old.map(|old| self.index_keys(old)).unwrap_or_default(), self.index_keys(&new));
            self.records.insert(offset, Arc::new(new));
        }
        result
    }

    pub(super) fn remove(&mut self, offset: StreamOffset) {
        if let Some(old) = self.records.remove(&offset) {
            self.reindex(offset, self.index_keys(&old), IndexKeys::default());
        }
    }

    /// The indexes that list a record, each with the number by which it sorts the record.
    fn index_keys(&self, delivery: &Delivery) -> IndexKeys {
        let is_held = delivery.state == State::Held;
        let by_state = match delivery.state {
            State::Held => (Index::Expiry, delivery.expiry_ms()),
            State::Waiting if delivery.until_ms <= self.sorted_until_ms => (Index::Waiting, 0),
            State::Waiting => (Index::Waiting, delivery.until_ms),
            State::Failed { number, .. } => (Index::Failed, number),
        };
        let by_isolation = match delivery.error.as_str() {
            RUNS_ALONE if is_held => Some((Index::RunsAlone, 0)),
            WAITS_TO_RUN_ALONE => Some((Index::WaitsToRunAlone, 0)),
            _ => None,
        };

        [
            Some((if is_held { Index::Held } else { Index::NotHeld }, delivery.hold)),
            Some(by_state),
            (is_held && delivery.take > 0).then(|| (Index::Request, request_hash(&delivery.holder, delivery.take))),
            delivery.needs_excuse().then_some((Index::NeedsExcuse, delivery.since_ms)),
            by_isolation,
        ]
    }

    fn reindex(&mut self, offset: StreamOffset, old: IndexKeys, new: IndexKeys) {
        for (old, new) in old.into_iter().zip(new).filter(|(old, new)| old != new) {
            if let Some((index, number)) = old {
                self.indexes.remove(&(index, number, offset));
            }
            if let Some((index, number)) = new {
                self.indexes.insert((index, number, offset));
            }
        }
    }

    fn entries(&self, index: Index, numbers: RangeInclusive<u64>) -> impl Iterator<Item = (u64, StreamOffset)> {
        let later = self.indexes.range_from(&(index, *numbers.start(), StreamOffset::ZERO));
        let wanted = later.take_while(move |(of, number, _)| *of == index && number <= numbers.end());
        wanted.map(|&(_, number, offset)| (number, offset))
    }

    fn search(&self, index: Index, numbers: RangeInclusive<u64>) -> impl Iterator<Item = Found<'_>> {
        self.entries(index, numbers).map(|(_, offset)| (offset, self.get(&offset).expect("indexed records exist")))
    }

    /// The offsets that are leased under `hold`, in ascending order.
    pub(super) fn held_by(&self, hold: u64) -> impl Iterator<Item = StreamOffset> {
        self.entries(Index::Held, hold..=hold).map(|(_, offset)| offset)
    }

    /// The records whose most recent lease is `hold`, even if that lease has ended.
    pub fn of_hold(&self, hold: u64) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::Held, hold..=hold).chain(self.search(Index::NotHeld, hold..=hold))
    }

    /// The hold that an earlier attempt of the request `terms` has got, if it still has records.
    pub(super) fn hold_of_request(&self, terms: &Terms) -> Option<u64> {
        let hash = request_hash(&terms.worker, terms.take);
        let (_, found) = self.search(Index::Request, hash..=hash).find(|(_, delivery)| delivery.is_taken_by(terms))?;
        Some(found.hold)
    }

    /// The records that [have expired](Delivery::expiry_ms).
    pub(super) fn expired(&self, now_ms: u64) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::Expiry, 0..=now_ms)
    }

    /// The leased records that have not expired. The lease of some may have ended.
    pub(super) fn unexpired(&self, now_ms: u64) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::Expiry, now_ms.saturating_add(1)..=u64::MAX)
    }

    /// The leased records whose lease ends after `at_ms`.
    pub(super) fn leased_beyond(&self, at_ms: u64) -> impl Iterator<Item = Found<'_>> {
        self.unexpired(at_ms).filter(move |(_, delivery)| delivery.until_ms > at_ms)
    }

    /// The leased records whose lease overlaps `span`.
    pub(super) fn overlapping(&self, span: TimeSpan) -> impl Iterator<Item = Found<'_>> {
        self.leased_beyond(span.since_ms).filter(move |(_, delivery)| delivery.overlaps(span))
    }

    /// The records that [need an excuse](Delivery::needs_excuse), and whose lease overlaps `span`.
    pub(super) fn to_excuse(&self, span: TimeSpan) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::NeedsExcuse, 0..=span.until_ms).filter(move |(_, delivery)| delivery.overlaps(span))
    }

    /// The records in the state [`State::Waiting`].
    pub(super) fn waiting(&self) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::Waiting, ALL)
    }

    /// The records that are due for redelivery, in no particular order.
    pub(super) fn due(&self, now_ms: u64) -> impl Iterator<Item = Found<'_>> {
        self.expired(now_ms).chain(self.due_waiting(now_ms))
    }

    /// The waiting records that are due for redelivery, in ascending order of offset.
    pub(super) fn due_by_offset(&mut self, now_ms: u64) -> impl Iterator<Item = Found<'_>> {
        for (until_ms, offset) in Vec::from_iter(self.entries(Index::Waiting, 1..=now_ms)) {
            self.indexes.remove(&(Index::Waiting, until_ms, offset));
            self.indexes.insert((Index::Waiting, 0, offset));
        }
        self.sorted_until_ms = self.sorted_until_ms.max(now_ms);
        self.due_waiting(now_ms)
    }

    fn due_waiting(&self, now_ms: u64) -> impl Iterator<Item = Found<'_>> {
        // The filter matters only if `now_ms` is before `sorted_until_ms`.
        self.search(Index::Waiting, 0..=now_ms).filter(move |(_, delivery)| delivery.is_due(now_ms))
    }

    /// The dead letters whose serial numbers are in `numbers`, in ascending order of number.
    pub fn failed(&self, numbers: RangeInclusive<u64>) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::Failed, numbers)
    }

    /// The leased records whose attempt runs in isolation.
    pub(super) fn running_alone(&self) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::RunsAlone, ALL)
    }

    /// The records whose next attempt runs in isolation, in ascending order of offset.
    pub(super) fn waiting_to_run_alone(&self) -> impl Iterator<Item = Found<'_>> {
        self.search(Index::WaitsToRunAlone, ALL)
    }
}

type IndexKeys = [Option<(Index, u64)>; 5];

/// A hash of the worker's name and of the number that the worker has given to its request.
fn request_hash(worker: &str, take: u64) -> u64 {
    xxh3_64_with_seed(worker.as_bytes(), take)
}

/// Collects the offsets of a search, so that the records can then be changed.
pub(super) fn offsets_of<'a>(found: impl Iterator<Item = Found<'a>>) -> Vec<StreamOffset> {
    found.map(|(offset, _)| offset).collect()
}

impl PartialEq for Deliveries {
    fn eq(&self, other: &Deliveries) -> bool {
        self.records == other.records
    }
}

impl Eq for Deliveries {}

impl Debug for Deliveries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.records.fmt(f)
    }
}

impl Serialize for Deliveries {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
        for (offset, delivery) in self.iter() {
            map.serialize_entry(offset, delivery)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Deliveries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Deliveries, D::Error> {
        let mut deliveries = Deliveries::default();
        for (offset, stored) in BTreeMap::deserialize(deserializer)? {
            deliveries.update(offset, |delivery| *delivery = stored);
        }
        Ok(deliveries)
    }
}
