//! The instances of one consumer, and the check of the records that they handle together.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Mutex;
use std::time::Instant;

use graven::{Client, ConsumeError, ConsumerBuilder, Position};

use super::TIMEOUT;
use super::ledger::{BATCH, Ledger, Source};
use crate::findings::{Findings, locked};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Cursor,
    /// Two instances share a cursor and a lock.
    Exclusive,
    OwnPosition,
    /// Keeps its own position, and is never killed. So no restart helps it to leave a node.
    Steady,
    /// Three instances share a cursor, and store an output for each record with `commit_with`.
    Copier,
    ExclusiveCopier,
}

const GROUPS: [(Source, &[Mode]); 4] = [
    (Source::Log, &[Mode::Cursor, Mode::Exclusive, Mode::Steady]),
    (Source::Stream, &[Mode::Cursor, Mode::OwnPosition, Mode::Steady, Mode::Copier, Mode::ExclusiveCopier]),
    (Source::Topic, &[Mode::Cursor, Mode::Exclusive, Mode::OwnPosition, Mode::Steady, Mode::Copier]),
    (Source::Table, &[Mode::Cursor, Mode::OwnPosition, Mode::Steady]),
];

pub(super) struct Group {
    pub(super) source: Source,
    pub(super) mode: Mode,
    /// The name of the group's cursor, lock and stream of outputs.
    pub(super) name: String,
    pub(super) progress: Mutex<Progress>,
    findings: Findings,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The numbers of the handled records. A copier has handled a record once its output is stored.
    handled: BTreeSet<usize>,
    /// Each record below this number was handled, or was allowed to be skipped.
    pub(super) checked: usize,
    /// The number of running instances that accept losses.
    pub(super) accepting: usize,
    /// The last time at which an instance accepted losses.
    pub(super) accepted_until: Option<Instant>,
    /// The offset of the first output that is not checked yet.
    pub(super) next_output: u64,
    pub(super) last_error: Option<ConsumeError>,
}

impl Mode {
    pub(super) fn instances(self) -> usize {
        match self {
            Mode::Cursor | Mode::OwnPosition | Mode::Steady => 1,
            Mode::Exclusive => 2,
            Mode::Copier | Mode::ExclusiveCopier => 3,
        }
    }

    pub(super) fn is_copier(self) -> bool {
        matches!(self, Mode::Copier | Mode::ExclusiveCopier)
    }

    pub(super) fn has_cursor(self) -> bool {
        !matches!(self, Mode::OwnPosition | Mode::Steady)
    }
}

impl Group {
    pub(super) fn all(findings: &Findings) -> Vec<Group> {
        let mut groups = Vec::new();
        for (source, modes) in GROUPS {
            for &mode in modes {
                let name = format!("{mode:?}-of-{}", source.name());
                groups.push(Group { source, mode, name, progress: Mutex::default(), findings: findings.clone() });
            }
        }
        groups
    }

    pub(super) fn builder(&self, client: &Client, position: Option<Position>) -> ConsumerBuilder {
        let builder = match self.source {
            Source::Log => client.consumer(),
            Source::Stream | Source::Table => client.stream(self.source.name()).consumer(),
            Source::Topic => client.topic_consumer(self.source.name()),
        };

        match (self.mode, position) {
            (Mode::OwnPosition | Mode::Steady, None) => builder,
            (Mode::OwnPosition | Mode::Steady, Some(position)) => builder.after(position),
            (Mode::Cursor, _) => builder.cursor(&self.name),
            (Mode::Exclusive, _) => builder.cursor(&self.name).exclusive(&self.name, TIMEOUT),
            (Mode::Copier, _) => builder.cursor(&self.name).manual(),
            (Mode::ExclusiveCopier, _) => builder.cursor(&self.name).manual().exclusive(&self.name, TIMEOUT),
        }
    }

    /// Notes a handled record, and checks that no earlier batch has a record that was skipped.
    pub(super) fn on_handled(&self, number: usize, ledger: &Mutex<Ledger>) {
        let mut progress = locked(&self.progress);
        let is_repeated = !progress.handled.insert(number);
        if is_repeated && !matches!(self.mode, Mode::Cursor | Mode::Exclusive) {
            self.report("has handled a record twice", number);
        }

        // The writer may not have the answer for the record's own batch yet.
        let batch_start = number - number % BATCH;
        let accepted_until = if progress.accepting > 0 { Some(Instant::now()) } else { progress.accepted_until };
        for earlier in progress.checked..batch_start {
            if !progress.handled.contains(&earlier) && !locked(ledger).may_skip(self.source, earlier, accepted_until) {
                self.report("has skipped a record without an error", format!("{earlier}, before {number}"));
            }
        }
        progress.checked = progress.checked.max(batch_start);
    }

    /// Notes a start without a position. Earlier losses do not count, and all records come again.
    pub(super) fn on_fresh_start(&self) {
        let mut progress = locked(&self.progress);
        progress.handled.clear();
        progress.accepted_until = Some(Instant::now());
    }

    pub(super) fn report(&self, what: &str, example: impl Display) {
        println!("{} {what}: {example}", self.name);
        self.findings.add(format!("{} {what}", self.name), example);
    }
}
