//! The records that the writer has sent, and the faults that have removed some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use graven::{ErrorCode, NewRecord, Record};

/// The number of records in one append.
pub(super) const BATCH: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Log,
    Stream,
    Topic,
    /// A compacted stream, whose tombstones are removed as early as possible.
    Table,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// A record's number is its index.
    sent: Vec<Sent>,
    history: History,
    /// The sources of all trims so far.
    trimmed: Vec<Source>,
    /// How often consumers have ended with each error.
    errors: BTreeMap<String, usize>,
}

struct Sent {
    source: Source,
    partition: u32,
    is_acknowledged: bool,
    fate: Fate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Kept,
    /// A tombstone, or trimmed from its stream. Since that time, a consumer of the stream may miss
    /// it with an error, and a consumer of the log without one.
    Removed(Instant),
    /// Since that time, each consumer may miss it with an error.
    TrimmedFromLog(Instant),
    /// Replaced, dropped, or lost in a restore. A consumer may miss it without an error.
    Optional,
}

/// The latest drop or restore.
#[derive(Default)]
enum History {
    #[default]
    Unchanged,
    Changing,
    ChangedAt(Instant),
}

impl Source {
    pub(super) const STREAMS: [Source; 3] = [Source::Stream, Source::Topic, Source::Table];

    pub(super) fn name(self) -> &'static str {
        match self {
            Source::Log => "log",
            Source::Stream => "stream",
            Source::Topic => "topic",
            Source::Table => "table",
        }
    }
}

impl Ledger {
    /// The number of the next record.
    pub(super) fn end(&self) -> usize {
        self.sent.len()
    }

    pub(super) fn next_batch(&mut self, source: Source, partition: u32) -> Vec<NewRecord> {
        let first = self.end();
        let batch: [_; BATCH] = if source == Source::Table {
            [
                (NewRecord::new("value").key("replaced"), Fate::Optional),
                (NewRecord::new("value").key(format!("kept {first}")), Fate::Kept),
                (NewRecord::new("value").key(format!("deleted {first}")), Fate::Optional),
                (NewRecord::null().key(format!("deleted {first}")), Fate::Removed(Instant::now())),
            ]
        } else {
            std::array::from_fn(|_| (NewRecord::new("value"), Fate::Kept))
        };

        let mut records = Vec::new();
        for (record, fate) in batch {
            records.push(record.header("number", self.end().to_string()));
            self.sent.push(Sent { source, partition, is_acknowledged: false, fate });
        }
        records
    }

    pub(super) fn acknowledge_last_batch(&mut self) {
        for sent in self.sent.iter_mut().rev().take(BATCH) {
            sent.is_acknowledged = true;
        }
    }

    /// The number of acknowledged records from the number `first` on.
    pub(super) fn acknowledged_since(&self, first: usize) -> usize {
        self.sent[first..].iter().filter(|sent| sent.is_acknowledged).count()
    }

    /// Counts the topic's partitions that have an acknowledged record numbered `first` or higher.
    pub(super) fn partitions_written_since(&self, first: usize) -> usize {
        let written = self.sent[first..].iter().filter(|sent| sent.is_acknowledged && sent.source == Source::Topic);
        written.map(|sent| sent.partition).collect::<BTreeSet<_>>().len()
    }

    pub(super) fn on_trim(&mut self, source: Source, partition: u32) {
        self.trimmed.push(source);
        let now = Instant::now();
        for sent in self.sent.iter_mut().filter(|sent| sent.fate == Fate::Kept) {
            if source == Source::Log {
                sent.fate = Fate::TrimmedFromLog(now);
            } else if sent.source == source && sent.partition == partition {
                sent.fate = Fate::Removed(now);
            }
        }
    }

    pub(super) fn on_drop(&mut self, source: Source) {
        self.history = History::Changing;
        for sent in self.sent.iter_mut().filter(|sent| sent.source == source) {
            sent.fate = Fate::Optional;
        }
    }

    /// Notes a restore that loses the records from the number `first` on.
    pub(super) fn on_restore(&mut self, first: usize) {
        self.history = History::Changing;
        for sent in &mut self.sent[first..] {
            sent.fate = Fate::Optional;
        }
    }

    /// Notes the end of a drop or a restore.
    pub(super) fn on_new_history(&mut self) {
        self.history = History::ChangedAt(Instant::now());
    }

    pub(super) fn on_error(&mut self, code: ErrorCode) {
        *self.errors.entry(format!("{code:?}")).or_default() += 1;
    }

    /// Whether a consumer of `source` can have lost a record or a tombstone.
    pub(super) fn has_losses(&self, source: Source) -> bool {
        source == Source::Table || self.trimmed.contains(&source) || self.trimmed.contains(&Source::Log)
    }

    pub(super) fn has_history_changed_since(&self, time: Instant) -> bool {
        match self.history {
            History::Unchanged => false,
            History::Changing => true,
            History::ChangedAt(changed) => changed >= time,
        }
    }

    /// Whether a consumer of `source` may pass the record with this number. It has accepted the
    /// losses up to the time `accepted_until`.
    pub(super) fn may_skip(&self, source: Source, number: usize, accepted_until: Option<Instant>) -> bool {
        let sent = &self.sent[number];
        if !sent.is_acknowledged || (source != Source::Log && source != sent.source) {
            return true;
        }

        match sent.fate {
            Fate::Kept => false,
            Fate::Removed(_) if source == Source::Log => true,
            Fate::Removed(since) | Fate::TrimmedFromLog(since) => Some(since) <= accepted_until,
            Fate::Optional => true,
        }
    }

    pub(super) fn summary(&self) -> String {
        format!("{} records, errors {:?}", self.acknowledged_since(0), self.errors)
    }
}

/// The number of one of the writer's records; `None` for the output of a copier.
pub(super) fn number_of(record: &Record) -> Option<usize> {
    let (_, number) = record.headers().next()?;
    std::str::from_utf8(&number?).ok()?.parse().ok()
}
