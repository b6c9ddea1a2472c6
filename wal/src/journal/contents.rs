//! The durable state of a journal, as the writer publishes it to readers.
//!
//! The writer publishes an append after its sync, and a removal before it changes the log. So the
//! log has every item of the published range.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::state::State;
use super::{JournalError, lock};
use crate::error::ReadError;
use crate::reader::LogReader;

pub(super) struct Contents {
    pub(super) path: PathBuf,
    /// `None` after the close. A read holds this lock, so that its items are not removed meanwhile.
    log: RwLock<Option<LogReader>>,
    published: Mutex<Published>,
    changed: Condvar,
}

#[derive(Default)]
struct Published {
    range: Range<u64>,
    metadata: Bytes,
    /// Why nothing changes any more: a failure, or the close.
    stopped: Option<JournalError>,
    /// The number of threads in [`Contents::wait_for`].
    waiter_count: usize,
    iterators: Vec<Weak<Remaining>>,
}

/// The part of the journal's range that was not removed since an iterator was created.
#[derive(Debug)]
pub(super) struct Remaining {
    start: AtomicU64,
    end: AtomicU64,
}

impl Contents {
    pub(super) fn new(path: &Path, log: LogReader) -> Contents {
        Contents {
            path: path.to_owned(),
            log: RwLock::new(Some(log)),
            published: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(super) fn extend_to(&self, end: u64) {
        let mut published = lock(&self.published);
        published.range.end = end;
        if published.waiter_count > 0 {
            self.changed.notify_all();
        }
    }

    /// Publishes any change other than an append.
    pub(super) fn replace(&self, state: &State, end: u64) {
        let _no_reads = self.log.write().unwrap_or_else(PoisonError::into_inner);
        let mut published = lock(&self.published);
        published.range = state.front..end;
        published.metadata = state.metadata.clone();
        published.narrow_iterators(state.front..end);
        self.changed.notify_all();
    }

    pub(super) fn stop(&self, error: JournalError) {
        lock(&self.published).stopped = Some(error);
        self.changed.notify_all();
    }

    pub(super) fn close(&self) {
        *self.log.write().unwrap_or_else(PoisonError::into_inner) = None;
        self.stop(JournalError::closed(&self.path));
        lock(&self.published).narrow_iterators(0..0);
    }

    pub(super) fn range(&self) -> Range<u64> {
        lock(&self.published).range.clone()
    }

    pub(super) fn metadata(&self) -> Bytes {
        lock(&self.published).metadata.clone()
    }

    pub(super) fn check_running(&self) -> Result<(), JournalError> {
        lock(&self.published).stopped.clone().map_or(Ok(()), Err)
    }

    /// Checks that `number` is in the range, or is its end.
    pub(super) fn check_boundary(&self, number: u64) -> Result<(), JournalError> {
        let range = self.range();
        if (range.start..=range.end).contains(&number) { Ok(()) } else { Err(self.outside(number, range)) }
    }

    /// The error for a number that is not in `range`.
    pub(super) fn outside(&self, number: u64, range: Range<u64>) -> JournalError {
        let path = self.path.clone();
        if number < range.start {
            JournalError::Trimmed { path, number, first: range.start }
        } else {
            JournalError::BeyondEnd { path, number, end: range.end }
        }
    }

    pub(super) fn wait_for(&self, number: u64, timeout: Duration) -> Result<bool, JournalError> {
        let must_wait = |published: &mut Published| published.range.end <= number && published.stopped.is_none();
        let mut published = lock(&self.published);
        published.waiter_count += 1;
        (published, _) =
            self.changed.wait_timeout_while(published, timeout, must_wait).unwrap_or_else(PoisonError::into_inner);
        published.waiter_count -= 1;

        let has_arrived = number < published.range.end;
        match &published.stopped {
            Some(JournalError::Failed { .. }) if has_arrived => Ok(true),
            Some(error) => Err(error.clone()),
            None => Ok(has_arrived),
        }
    }

    pub(super) fn get(&self, number: u64) -> Result<Bytes, JournalError> {
        self.with_log(|log| {
            let range = self.range();
            if !range.contains(&number) {
                return Err(self.outside(number, range));
            }
            copy_of(log, number).map_err(|error| JournalError::of_read(&self.path, error))
        })
    }

    /// Calls `read` while no item can be removed.
    pub(super) fn with_log<T>(
        &self,
        read: impl FnOnce(&LogReader) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        let log = self.log.read().unwrap_or_else(PoisonError::into_inner);
        read(log.as_ref().ok_or_else(|| JournalError::closed(&self.path))?)
    }

    /// Returns the current range, and a copy of it that later removals narrow.
    pub(super) fn register_iterator(&self) -> (Range<u64>, Arc<Remaining>) {
        let mut published = lock(&self.published);
        let range = published.range.clone();
        let remaining = Arc::new(Remaining { start: range.start.into(), end: range.end.into() });

        if published.iterators.len() == published.iterators.capacity() {
            published.iterators.retain(|iterator| iterator.strong_count() > 0);
        }
        published.iterators.push(Arc::downgrade(&remaining));
        (range, remaining)
    }
}

fn copy_of(log: &LogReader, number: u64) -> Result<Bytes, ReadError> {
    let frame = match log.probe(number) {
        Some(frame) => frame,
        None => log.verified_frame(log.index_of_record(number)?)?,
    };
    let found = frame.records().flatten().find(|(offset, _)| *offset == number);
    let (_, record) = found.ok_or(ReadError::NotOneRecord { index: frame.header().index })?;
    Ok(Bytes::copy_from_slice(&record.borrowed_payload()))
}

impl Published {
    fn narrow_iterators(&self, range: Range<u64>) {
        for remaining in self.iterators.iter().filter_map(Weak::upgrade) {
            remaining.start.fetch_max(range.start, Ordering::Relaxed);
            remaining.end.fetch_min(range.end, Ordering::Relaxed);
        }
    }
}

impl Remaining {
    pub(super) fn contains(&self, number: u64) -> bool {
        (self.start.load(Ordering::Relaxed)..self.end.load(Ordering::Relaxed)).contains(&number)
    }
}
