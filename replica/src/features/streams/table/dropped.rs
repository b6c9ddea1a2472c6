//! The records that drops have hidden from the readers of the whole log.
//!
//! A dropped stream leaves no row. Ids are never reused, so a stream is dropped if its id was
//! assigned and is not live. Its records are hidden, except for those that a live fork returns.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use graven_protocol::topics::split_partition;
use graven_protocol::work::dead_letter_source;

use super::{DROPPED_MAX, Rows, Stream, Streams};
use crate::features::streams::recent_drops::{DroppedStream, RecentDrops};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shared_map::{SharedMap, SharedSet};

/// The committed streams that are not dropped. An append does not change this index, so a copy for
/// readers stays cheap.
#[derive(Debug, Clone, Default)]
pub(super) struct LiveStreams {
    ids: SharedSet<u64>,
    last_id: u64,
    /// Each live fork, as of its last trim.
    forks: SharedMap<u64, Arc<Stream>>,
    /// Grows with each change that may hide records.
    version: u64,
}

impl LiveStreams {
    pub(super) fn of(rows: &Rows) -> LiveStreams {
        let mut live = LiveStreams::default();
        for (id, row) in rows.by_id.iter() {
            live.note(*id, Some(row));
        }
        LiveStreams { last_id: rows.last_id, ..live }
    }

    /// Notes a committed change of the stream `id`. `row` is `None` if the stream was removed.
    pub(super) fn note(&mut self, id: u64, row: Option<&Arc<Stream>>) {
        let is_new = id > self.last_id;
        self.last_id = self.last_id.max(id);

        let Some(row) = row.filter(|row| !row.info.is_dropped) else {
            self.ids.remove(&id);
            self.forks.remove(&id);
            self.version += 1;
            return;
        };

        if is_new {
            self.ids.insert(id);
        }
        if row.info.source.is_some() && self.forks.get(&id).is_none_or(|old| old.first_offset() != row.first_offset()) {
            self.forks.insert(id, Arc::clone(row));
            self.version += u64::from(!is_new);
        }
    }

    fn is_dropped(&self, id: u64) -> bool {
        id <= self.last_id && !self.ids.contains(&id)
    }
}

/// The hidden records as of one committed entry.
#[derive(Debug, Default)]
pub struct DroppedRecords {
    live: LiveStreams,
    end: LogOffset,
    /// The ranges that forks return, by dropped stream: sorted, and apart from each other. The
    /// first reader that needs them computes them, because that scans all forks.
    inherited: OnceLock<HashMap<u64, Vec<Range<StreamOffset>>>>,
}

impl DroppedRecords {
    /// The log offset from which on no record is hidden.
    #[must_use]
    pub fn end(&self) -> LogOffset {
        self.end
    }

    /// Whether the stream `id` is dropped.
    #[must_use]
    pub fn is_dropped(&self, id: u64) -> bool {
        self.live.is_dropped(id)
    }

    /// The parts of `offsets` in the dropped stream `id` that stay visible, in ascending order.
    #[must_use]
    pub fn inherited(&self, id: u64, offsets: Range<StreamOffset>) -> Vec<Range<StreamOffset>> {
        let ranges = self.inherited.get_or_init(|| self.list_inherited()).get(&id).map_or(&[][..], Vec::as_slice);
        let later = &ranges[ranges.partition_point(|range| range.end <= offsets.start)..];
        let overlapping = later.iter().take_while(|range| range.start < offsets.end);
        overlapping.map(|range| range.start.max(offsets.start)..range.end.min(offsets.end)).collect()
    }

    fn list_inherited(&self) -> HashMap<u64, Vec<Range<StreamOffset>>> {
        let mut all: HashMap<u64, Vec<Range<StreamOffset>>> = HashMap::new();
        for fork in self.live.forks.values() {
            for source in fork.sources() {
                if self.is_dropped(source.id) && fork.first_offset() < source.next_offset() {
                    all.entry(source.id).or_default().push(fork.first_offset()..source.next_offset());
                }
            }
        }

        for ranges in all.values_mut() {
            ranges.sort_unstable_by_key(|range| range.start);
            ranges.dedup_by(|next, merged| {
                let is_joined = next.start <= merged.end;
                if is_joined {
                    merged.end = merged.end.max(next.end);
                }
                is_joined
            });
        }
        all
    }
}

impl Streams {
    /// The streams that committed drops have removed last.
    #[must_use]
    pub fn recent_drops(&self) -> &RecentDrops {
        &self.recent_drops
    }

    /// Notes a drop, if the committed change of the stream `id` to `row` is one. `topic` is the
    /// last topic dropped so far, whose other partitions follow it.
    pub(super) fn note_dropped(&mut self, id: u64, row: Option<&Stream>, topic: &mut Option<Arc<Stream>>) {
        if row.is_some_and(|row| !row.info.is_dropped) {
            return;
        }
        let Some(before) = self.get(id).filter(|before| !before.info.is_dropped).cloned() else { return };
        if self.dropped.streams.len() < DROPPED_MAX {
            self.dropped.streams.push((before.name(), before.end_ms()));
        } else {
            self.dropped.more += 1;
        }

        if let Some(newest) = before.newest().offset().filter(|_| before.appends() > 0) {
            let is_derived = self.was_derived(&before, topic.as_deref());
            let stream = DroppedStream { name: before.name(), id, next_offset: before.next_offset(), is_derived };
            self.recent_drops.add(before.log_end().unwrap_or(newest.next()), stream);
        }
        if before.partitions() > 1 {
            *topic = Some(before);
        }
    }

    /// Whether `stream` is a partition or holds dead letters. `topic` may just have been dropped.
    fn was_derived(&self, stream: &Stream, topic: Option<&Stream>) -> bool {
        let is_partition = |name: &str| {
            let (base, number) = split_partition(name);
            let is_of_topic = topic.is_some_and(|topic| topic.info.name == base && number < topic.partitions());
            is_of_topic || self.is_partition(name)
        };
        match dead_letter_source(&stream.info.name) {
            Some(source) => stream.is_for_dead_letters() && (split_partition(source).1 == 0 || is_partition(source)),
            None => is_partition(&stream.info.name),
        }
    }

    /// Whether the stream `id` was created and dropped, in the committed state.
    #[must_use]
    pub fn is_dropped(&self, id: u64) -> bool {
        id <= self.visible.last_id && self.committed(id).is_none_or(|row| row.info.is_dropped)
    }

    /// The records that committed drops hide. `log_end` is the end of the readable log.
    #[must_use]
    pub fn dropped_records(&self, log_end: LogOffset) -> DroppedRecords {
        let has_drops = self.live.last_id > self.live.ids.len() as u64;
        let end = if has_drops { log_end } else { LogOffset::ZERO };
        DroppedRecords { live: self.live.clone(), end, inherited: OnceLock::new() }
    }

    /// Whether more records may be hidden than in `known`, an earlier result of
    /// [`Streams::dropped_records`]. Does not notice that a checkpoint has replaced the table.
    #[must_use]
    pub fn has_dropped_since(&self, known: &DroppedRecords) -> bool {
        self.live.version != known.live.version
    }
}
