//! Reads of archive files from the bucket, with read-ahead.
//!
//! An object is requested in ranges, which all readers share. A range counts against
//! [`MEMORY_BYTES_MAX`] from before its request until it is evicted. A reader waits on a thread of
//! the blocking pool, but holds no lock and no permit for the disk meanwhile.

use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_net::lock::lock;
use graven_replica::workers::archive::reader::RecordReader;
use graven_replica::workers::archive::remote::{ObjectFault, Objects};
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tracing::warn;

use super::{Bucket, BucketError};
use crate::StartError;
use crate::config::NodeConfig;
use crate::disk::calls::{Waiter, release_permit};

const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// The default size of the first range request for an object.
const REQUEST_BYTES_MIN: u64 = 256 << 10;
/// The maximum size of a range request.
const REQUEST_BYTES_MAX: u64 = 8 << 20;
/// The read-ahead for one stream: this many bytes after the read position are kept requested.
const AHEAD_BYTES: u64 = 4 << 20;
/// Nothing is prefetched while this much has been requested but not read. Many readers would
/// otherwise evict each other's ranges before reading them.
const UNREAD_BYTES_MAX: u64 = MEMORY_BYTES_MAX / 4;
/// Maximum number of cached byte ranges. This bounds the cost of searching them linearly, and the
/// number of requests in flight.
const RANGES_MAX: usize = 1024;
/// A range is evicted when nobody has used it for this long.
const UNUSED_MAX: Duration = Duration::from_secs(30);
/// Maximum number of readers that may wait for the bucket at once, each blocking a thread. Further
/// readers get an error.
const WAITERS_MAX: usize = 128;
/// How long a reader waits for a byte range of an object. The download continues after this
/// timeout, so a retry may find it complete. Shorter than a client's default timeout, so that the
/// client learns the cause.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// How long a read waits for the bucket while it opens a subscription. This is below the five
/// seconds that clients wait for a subscription to open.
const OPENING_WAIT_MAX: Duration = Duration::from_secs(4);
/// The short timeout for reads from the bucket ([`Waiter::Hurried`]). It applies to readers that
/// have other work to do, or that can use a fallback result.
const HURRIED_WAIT_MAX: Duration = Duration::from_secs(1);
/// A failed request is cached for this long, so that non-blocking readers see its error.
const FAILURE_KEPT: Duration = Duration::from_secs(1);
/// After a failed read, the archive thread does not read from the bucket for this multiple of the
/// time that the read took. The thread can thus go on archiving while the bucket hangs.
const BACKOFF_FACTOR: u32 = 5;
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Reads objects from the bucket, and caches the byte ranges that were requested.
#[derive(Debug)]
pub(crate) struct ObjectReader {
    pub(crate) bucket: Bucket,
    state: Mutex<State>,
    waiters: Semaphore,
    /// Whether the bucket seems to hang: a reader has timed out since the last successful request.
    /// The channel's receivers are also notified whenever a request completes.
    pub(crate) hangs: watch::Sender<bool>,
    stopped: watch::Receiver<bool>,
}

#[derive(Debug, Default)]
struct State {
    /// The cached and in-flight byte ranges, least recently used first.
    ranges: Vec<Requested>,
    backoff: Option<RecentFault>,
    warned: Option<Instant>,
}

/// The error of the archive thread's last failed read. Until the backoff ends, that thread's reads
/// return this error without contacting the bucket.
#[derive(Debug)]
struct RecentFault {
    fault: ObjectFault,
    until: Instant,
}

#[derive(Debug)]
struct Requested {
    key: String,
    range: Range<u64>,
    used: Instant,
    is_read: bool,
    answer: Arc<ResponseSlot>,
    request: Request,
}

/// A handle to a request in flight. Dropping the handle cancels the request.
#[derive(Debug)]
struct Request(AbortHandle);

#[derive(Debug, Default)]
struct ResponseSlot {
    result: Mutex<Option<Result<Bytes, BucketError>>>,
    arrived: Condvar,
    ended: OnceLock<Instant>,
}

impl ObjectReader {
    /// Creates a reader of the configured bucket, if there is one, and registers it with `records`.
    /// Sends no request.
    pub(crate) fn open(
        config: &NodeConfig,
        is_embedded: bool,
        records: &RecordReader,
        stopped: &watch::Receiver<bool>,
    ) -> Result<Option<Arc<ObjectReader>>, StartError> {
        let Some(section) = &config.bucket else { return Ok(None) };
        let invalid = |reason| StartError::Bucket { file: config.file.clone(), reason };
        if is_embedded {
            return Err(invalid("a node with a state machine cannot use a bucket".to_owned()));
        }

        let bucket = Bucket::open(section).map_err(|cause| invalid(cause.to_string()))?;
        let objects = Arc::new(ObjectReader::new(bucket, stopped.clone()));
        records.use_bucket(Arc::clone(&objects) as _);
        Ok(Some(objects))
    }

    pub(super) fn new(bucket: Bucket, stopped: watch::Receiver<bool>) -> ObjectReader {
        let waiters = Semaphore::new(WAITERS_MAX);
        let hangs = watch::Sender::new(false);
        ObjectReader { bucket, state: Mutex::default(), waiters, hangs, stopped }
    }

    /// Frees the cached byte ranges of objects that nobody has read for a while.
    pub(crate) fn evict_unused(&self) {
        lock(&self.state).ranges.retain(|cached| cached.used.elapsed() < UNUSED_MAX || cached.is_awaited());
    }

    /// Finds the cached byte range that contains `wanted.start`, or requests one. Returns the
    /// range's start offset and the slot for its response.
    fn range_at(
        &self,
        key: &str,
        wanted: Range<u64>,
        limit: u64,
        timeout: Duration,
    ) -> Result<(u64, Arc<ResponseSlot>), ObjectFault> {
        let mut state = lock(&self.state);
        let kept = if timeout.is_zero() { FAILURE_KEPT } else { Duration::ZERO };
        state.ranges.retain(|cached| cached.key != key || !cached.has_failed_for(kept));

        let may_request = !timeout.is_zero() || !state.is_busy();
        let mut found = match state.position(key, wanted.start) {
            Some(at) => state.ranges.remove(at),
            None if !may_request => return Err(ObjectFault::Pending),
            None => self.request(&mut state, key, wanted.clone(), limit).ok_or_else(too_many)?,
        };
        found.used = Instant::now();
        found.is_read = true;
        let Range { start, end } = found.range.clone();
        let answer = Arc::clone(&found.answer);
        state.ranges.push(found);

        // Prefetch the next range once the reader is a quarter into this one, because it is then
        // likely to keep reading.
        let goes_on = wanted.start - start >= (end - start) / 4 && end < limit;
        if goes_on && may_request && state.position(key, end).is_none() {
            let ahead = self.request(&mut state, key, end..end + 1, limit);
            state.ranges.extend(ahead);
        }
        Ok((start, answer))
    }

    /// Requests a byte range that begins at `wanted.start`, evicting cached ranges to make room.
    /// Returns `None` if there is no room because readers are waiting for all remaining ranges.
    fn request(&self, state: &mut State, key: &str, wanted: Range<u64>, limit: u64) -> Option<Requested> {
        let known = state.ranges.iter().filter(|cached| cached.key == key).map(|cached| cached.range.clone());
        let range = next_range(&known.collect::<Vec<_>>(), wanted, limit);

        let mut bytes = state.ranges.iter().map(|cached| length(&cached.range)).sum::<u64>() + length(&range);
        while bytes > MEMORY_BYTES_MAX || state.ranges.len() >= RANGES_MAX {
            let oldest = state.ranges.iter().position(|cached| !cached.is_awaited())?;
            bytes -= length(&state.ranges.remove(oldest).range);
        }

        let answer = Arc::new(ResponseSlot::default());
        let request = self.bucket.get_range(key, range.clone());
        let weak_answer = Arc::downgrade(&answer);
        let hangs = self.hangs.clone();
        let task = self.bucket.spawn(Box::pin(async move {
            let result = request.await;
            let has_failed = result.is_err();
            if let Some(answer) = weak_answer.upgrade() {
                answer.ended.get_or_init(Instant::now);
                *lock(&answer.result) = Some(result);
                answer.arrived.notify_all();
            }
            hangs.send_modify(|hangs| *hangs &= has_failed);
        }));
        Some(Requested {
            key: key.to_owned(),
            range,
            used: Instant::now(),
            is_read: false,
            answer,
            request: Request(task),
        })
    }

    /// How long a reader waits for one range.
    fn timeout(&self, waiter: Waiter) -> Duration {
        match waiter {
            Waiter::Hurried if !*self.hangs.borrow() => HURRIED_WAIT_MAX,
            Waiter::Hurried | Waiter::Port => Duration::ZERO,
            Waiter::Opening => OPENING_WAIT_MAX,
            Waiter::Reader | Waiter::Archive => WAIT_MAX,
        }
    }

    fn wait(&self, answer: &ResponseSlot, timeout: Duration) -> Result<Bytes, ObjectFault> {
        let mut result = lock(&answer.result);
        let began = Instant::now();
        if result.is_none() && timeout.is_zero() {
            return Err(ObjectFault::Pending);
        }

        let _waiting = result.is_none().then(|| self.waiters.try_acquire()).transpose().map_err(|_| too_many())?;
        loop {
            match &*result {
                Some(Ok(bytes)) => return Ok(bytes.clone()),
                Some(Err(cause @ (BucketError::NotFound(_) | BucketError::TooShort(_)))) => {
                    return Err(ObjectFault::Damaged(cause.to_string()));
                }
                Some(Err(cause)) => return Err(ObjectFault::Unavailable(cause.to_string())),
                None if began.elapsed() > timeout || *self.stopped.borrow() => {
                    self.hangs.send_replace(true);
                    return Err(ObjectFault::Unavailable(format!("{} does not answer", self.bucket.url())));
                }
                // Wait with a timeout, so that the loop notices when the node stops.
                None => {
                    let woken = answer.arrived.wait_timeout(result, Duration::from_millis(100));
                    result = woken.unwrap_or_else(PoisonError::into_inner).0;
                }
            }
        }
    }

    fn copy(&self, key: &str, range: Range<u64>, limit: u64, timeout: Duration) -> Result<Vec<u8>, ObjectFault> {
        let mut out = Vec::with_capacity(length(&range) as usize);
        let mut at = range.start;
        while at < range.end {
            let (start, answer) = self.range_at(key, at..range.end, limit.max(range.end), timeout)?;
            let bytes = self.wait(&answer, timeout)?;
            let end = range.end.min(start + bytes.len() as u64);
            out.extend_from_slice(&bytes[(at - start) as usize..(end - start) as usize]);
            at = end;
        }
        Ok(out)
    }
}

impl Objects for ObjectReader {
    fn read(&self, key: &str, range: Range<u64>, limit: u64) -> Result<Vec<u8>, ObjectFault> {
        let waiter = release_permit();
        let began = Instant::now();
        if let Some(backoff) = &lock(&self.state).backoff
            && waiter == Waiter::Archive
            && began < backoff.until
        {
            return Err(backoff.fault.clone());
        }

        let read = self.copy(key, range, limit, self.timeout(waiter));
        if let Some(fault) = read.as_ref().err().filter(|fault| **fault != ObjectFault::Pending) {
            let mut state = lock(&self.state);
            if waiter == Waiter::Archive && matches!(fault, ObjectFault::Unavailable(_)) {
                let until = Instant::now() + began.elapsed() * BACKOFF_FACTOR;
                state.backoff = Some(RecentFault { fault: fault.clone(), until });
            }
            if waiter != Waiter::Archive && state.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                state.warned = Some(Instant::now());
                warn!("a read of archived records has failed: {fault}");
            }
        }
        read
    }

    /// Prefetches up to [`AHEAD_BYTES`] from the start of `range`. The first request is small, to
    /// keep its latency low.
    fn announce(&self, key: &str, range: Range<u64>) {
        let mut state = lock(&self.state);
        let mut at = range.start;
        while range.end > range.start + REQUEST_BYTES_MIN && at < range.end.min(range.start + AHEAD_BYTES) {
            if let Some(known) = state.position(key, at) {
                at = state.ranges[known].range.end;
                continue;
            }

            let end = if at == range.start { at + REQUEST_BYTES_MIN } else { range.end };
            let Some(new) = self.request(&mut state, key, at..end, end) else { return };
            at = new.range.end;
            state.ranges.push(new);
        }
    }

    fn prefetch(&self, key: &str, range: Range<u64>) {
        let mut state = lock(&self.state);
        let mut at = range.start;
        while at < range.end {
            if let Some(known) = state.position(key, at) {
                at = state.ranges[known].range.end;
                continue;
            }
            if state.unread_bytes() >= UNREAD_BYTES_MAX || *self.hangs.borrow() {
                return;
            }

            let Some(new) = self.request(&mut state, key, at..range.end, range.end) else { return };
            at = new.range.end;
            state.ranges.push(new);
        }
    }

    fn discard(&self, key: &str) {
        lock(&self.state).ranges.retain(|cached| cached.key != key || cached.is_awaited());
    }
}

impl State {
    fn position(&self, key: &str, at: u64) -> Option<usize> {
        self.ranges.iter().position(|cached| cached.range.contains(&at) && cached.key == key)
    }

    fn unread_bytes(&self) -> u64 {
        self.ranges.iter().filter(|cached| !cached.is_read).map(|cached| length(&cached.range)).sum()
    }

    /// Whether many downloads are in flight. Non-blocking readers then start no new download,
    /// because it could evict downloaded data from the cache before they have read it.
    fn is_busy(&self) -> bool {
        let in_flight = || self.ranges.iter().filter(|cached| cached.answer.ended.get().is_none());
        in_flight().count() >= RANGES_MAX / 8
            || in_flight().map(|cached| length(&cached.range)).sum::<u64>() >= MEMORY_BYTES_MAX / 2
    }
}

impl Requested {
    fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.answer) > 1
    }

    fn has_failed_for(&self, time: Duration) -> bool {
        let has_failed = self.request.0.is_finished() && !matches!(*lock(&self.answer.result), Some(Ok(_)));
        has_failed && self.answer.ended.get().is_none_or(|at| at.elapsed() >= time)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Chooses the byte range to request for `wanted`. `known` lists the object's ranges that were
/// already requested.
///
/// Requests grow in two ways. A sequential read gets four times the length of the preceding range.
/// Also, `REQUEST_BYTES_MIN` is doubled for each known range. The doubling saves requests for a
/// reader of the whole log, which reads the object at many positions at once, one for each stream.
fn next_range(known: &[Range<u64>], wanted: Range<u64>, limit: u64) -> Range<u64> {
    let continued = known.iter().find(|range| range.end == wanted.start).map_or(0, length);
    let bytes = (REQUEST_BYTES_MIN << known.len().min(5)).max(4 * continued).max(length(&wanted));
    let later = known.iter().map(|range| range.start).filter(|start| *start > wanted.start);
    wanted.start..later.fold(limit.min(wanted.start + bytes.min(REQUEST_BYTES_MAX)), u64::min)
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

fn too_many() -> ObjectFault {
    ObjectFault::Unavailable("too many readers are waiting for the bucket; try again".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_grow_to_their_limit_and_never_overlap() {
        let mut known = Vec::<Range<u64>>::new();
        while let Some(at) = Some(known.last().map_or(0, |last| last.end)).filter(|at| *at < 24 << 20) {
            known.push(next_range(&known, at..at + 1, 24 << 20));
        }
        assert_eq!(Vec::from_iter(known.iter().map(|range| length(range) >> 10)), [256, 1024, 4096, 8192, 8192, 2816]);
        assert_eq!(next_range(&known[1..], 1000..300_000, 24 << 20), 1000..256 << 10);
    }
}
