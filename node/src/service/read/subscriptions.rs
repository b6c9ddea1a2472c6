//! Subscriptions to the whole log.
//!
//! Each thread of a port serves many clients, so a blocking read on it would delay their appends.
//! Records are therefore read inline only if they are known to be in memory: in the active segment
//! or in the page cache. All other reads run on the blocking pool, as does a subscription's first
//! read from an older segment.

use std::sync::Arc;
use std::time::Duration;

use graven_frame::Frame;
use graven_net::server::{ErrorCode, Failure, Feed, FeedItem, Opened, Start, SubscribeRequest};
use graven_protocol::streams::StreamStart;
use graven_raft::Index;
use graven_replica::workers::archive::reader::{RecordReadError, RecordReader};
use graven_replica::workers::archive::remote::ObjectFault;
use graven_replica::workers::log_reader::{ReadCursor, Step};
use graven_replica::{LogOffset, View};
use graven_wal::{Age, ReadError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::client_feed::Shareable;
use super::feeds::{Reading, Source, check_not_diverged, check_within_log};
use super::last_records;
use super::wait::Wait;
use crate::context::readers::Counted;
use crate::context::space_state::SpaceState;
use crate::context::tails::{Batch, Bookmark, SourceKey};
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::disk::calls::{DiskReads, Waiter, stopping, with_permit};
use crate::disk::damage::{DamageReports, intact};
use crate::requests::ask::read_index;
use crate::requests::refused::unreadable;

/// How long a reader waits for the trim that explains a missing record, before its read fails.
const TRIM_WAIT: Duration = Duration::from_secs(1);

/// Reads committed frames, including those of dropped streams. Clients read through a
/// [`ClientFeed`](super::client_feed::ClientFeed), which hides those.
#[derive(Debug)]
pub struct NodeFeed {
    log: Log,
    view: watch::Receiver<View>,
    cursor: ReadCursor,
    until: Option<LogOffset>,
    /// Whether to return records below the log's first offset too, as long as their segment files
    /// still exist.
    includes_trimmed: bool,
    /// Set when a damaged entry was found.
    broken: Option<Broken>,
    /// A read of an older log segment that is running on the blocking pool.
    old: Option<OldRead>,
    /// The end of the current [`TRIM_WAIT`].
    trim_due: Option<Instant>,
}

#[derive(Debug, Clone)]
struct Log {
    space: Arc<SpaceState>,
    reader: RecordReader,
    damage_reports: DamageReports,
    disk_reads: DiskReads,
    waiting: Option<Counted>,
}

#[derive(Debug)]
struct ReadBatch {
    frames: Vec<Frame>,
    /// Index of the damaged entry after `frames`, if any.
    broken: Option<Index>,
    /// The subscription's read position, advanced past `frames`.
    cursor: ReadCursor,
}

#[derive(Debug)]
struct Broken {
    /// The index of the entry before the damaged one.
    last_intact: Index,
    /// The error that ends the subscription.
    failure: Failure,
}

#[derive(Debug)]
struct OldRead {
    /// The log offset at which this read starts.
    from: LogOffset,
    reading: Reading<Result<ReadBatch, RecordReadError>>,
}

/// Reads the next frames at `cursor` and verifies them, which also brings all their bytes into
/// memory for sending.
fn read(
    reader: &RecordReader,
    mut cursor: ReadCursor,
    view: &View,
    max_bytes: usize,
) -> Result<ReadBatch, RecordReadError> {
    let (frames, broken) = intact(cursor.read(reader, view, max_bytes)?);
    Ok(ReadBatch { frames, broken, cursor })
}

pub(crate) async fn open(
    context: &NodeContext,
    start: StreamStart,
    request: &SubscribeRequest,
) -> Result<Opened<NodeFeed>, Failure> {
    let from = start_offset(context, start, Expired::AreTrimmed).await?;
    check_not_beyond(context, from, request).await?;

    let feed = NodeFeed::new(&context.log, &context.storage, from, request.until.map(LogOffset));
    Ok(Opened { from: from.0, feed })
}

/// Fails if a new subscription begins at a log offset beyond the end of the log.
pub(crate) async fn check_not_beyond(
    context: &NodeContext,
    from: LogOffset,
    request: &SubscribeRequest,
) -> Result<(), Failure> {
    // An offset beyond this node's log end is not yet an error, because this node may be lagging.
    let next_offset = LogOffset(context.log.view.borrow().next_offset);
    if from <= next_offset || request.resume {
        return Ok(());
    }

    // Asks the leader for the true end of the log. On a partitioned node this fails, and the
    // client tries another node.
    check_within_log(from, read_index(&context.log).await?.max(next_offset))
}

/// How a reader sees the part of the log that retention has expired, but that is not trimmed
/// because some of its records are still kept.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Expired {
    /// A record counts as trimmed once retention has expired it, even if it is still in the log.
    /// This applies to readers of the whole log.
    AreTrimmed,
    /// A record in the expired part of the log stays readable while its stream keeps it. This
    /// applies to readers of streams.
    MayBeKept,
}

/// Converts the start position of a subscription to the whole log. Fails for the kinds of `Start`
/// that apply only to other subscriptions.
pub(crate) fn start_in_log(start: &Start) -> Result<StreamStart, Failure> {
    match *start {
        Start::Beginning => Ok(StreamStart::Beginning),
        Start::End => Ok(StreamStart::End),
        Start::Offset(offset) => Ok(StreamStart::Offset(offset)),
        Start::Last(count) => Ok(StreamStart::Last(count)),
        Start::Time(ms) => Ok(StreamStart::Time(ms)),
        _ => Err(Failure::refused(ErrorCode::Usage, "this node does not know that kind of start")),
    }
}

/// Resolves `start` to a log offset. An explicit offset is returned as it is, even if it was
/// trimmed.
pub(crate) async fn start_offset(
    context: &NodeContext,
    start: StreamStart,
    expired: Expired,
) -> Result<LogOffset, Failure> {
    let NodeContext { log, storage, .. } = context;
    let end = match start {
        StreamStart::End | StreamStart::Last(_) => read_index(log).await?,
        _ => LogOffset::ZERO,
    };

    let view = match expired {
        Expired::AreTrimmed => storage.space.unexpired(*log.view.borrow()),
        Expired::MayBeKept => *log.view.borrow(),
    };
    let first_offset = LogOffset(view.first_offset);
    Ok(match start {
        StreamStart::Beginning => first_offset,
        StreamStart::End => end,
        StreamStart::Last(count) => last_records::find(context, first_offset..end, count).await?,
        StreamStart::Offset(offset) => LogOffset(offset),
        StreamStart::Time(ms) => {
            let found = offset_of_time(storage, &view, ms).await?;
            found.map_or(LogOffset(view.next_offset), |offset| offset.max(first_offset))
        }
    })
}

/// The offset of the first record from the time `ms` on that this node's files have. That may be a
/// trimmed record.
pub(super) async fn offset_of_time(storage: &Storage, view: &View, ms: u64) -> Result<Option<LogOffset>, Failure> {
    let reader = storage.records.clone();
    let last_index = Index(view.readable_index);
    let find = move || Waiter::Opening.run(|| reader.offset_of_time(ms, last_index));
    with_permit(&storage.disk_reads.old, find).await?.map_err(|cause| read_failure(&storage.damage_reports, &cause))
}

/// The name of a detail in a `Failure`. Its value is the offset of a record that this node lacks.
/// Other nodes may still have that record.
pub(crate) const MISSING_OFFSET: &str = "missing_offset";

/// Converts a failed read of records to the error for the client. Also reports any log damage to
/// the scrubber.
pub(crate) fn read_failure(damage_reports: &DamageReports, error: &RecordReadError) -> Failure {
    let index = match error {
        RecordReadError::Log(ReadError::Damaged(damage)) => Index(damage.first_index),
        RecordReadError::Log(cause) => return unreadable(cause),
        RecordReadError::Damaged { index } => *index,
        RecordReadError::Bucket(ObjectFault::Damaged(why)) => return Failure::refused(ErrorCode::Damaged, why),
        RecordReadError::Bucket(fault) => return Failure::refused(ErrorCode::Unavailable, fault.to_string()),
        RecordReadError::Missing { offset } => {
            let message = format!("this node lacks the archived records at offset {offset}; see `graven doctor`");
            return Failure::refused(ErrorCode::Unavailable, message).with(MISSING_OFFSET, offset.0);
        }
    };
    damage_reports.report(index);
    let message = format!("entry {index} of this node's log is damaged; read from another node");
    Failure::refused(ErrorCode::Damaged, message).with("index", index.0)
}

impl NodeFeed {
    pub(crate) fn new(log: &ReplicatedLog, storage: &Storage, from: LogOffset, until: Option<LogOffset>) -> NodeFeed {
        let Storage { records, damage_reports, disk_reads, .. } = storage;
        let source = Log {
            reader: records.clone(),
            space: Arc::clone(&storage.space),
            damage_reports: damage_reports.clone(),
            disk_reads: disk_reads.clone(),
            waiting: Some(log.readers.waiting.enter()),
        };
        NodeFeed::of_log(source, log.view.clone(), from, until)
    }

    fn of_log(log: Log, view: watch::Receiver<View>, from: LogOffset, until: Option<LogOffset>) -> NodeFeed {
        NodeFeed {
            log,
            view,
            cursor: ReadCursor::new(from),
            until,
            includes_trimmed: false,
            broken: None,
            old: None,
            trim_due: None,
        }
    }

    /// Creates a feed of log records for an embedded state machine, starting at offset `from`. The
    /// feed includes trimmed records whose files still exist, because the machine's state depends
    /// on them.
    pub(crate) fn of_machine(log: &ReplicatedLog, storage: &Storage, from: LogOffset) -> NodeFeed {
        let mut feed = NodeFeed { includes_trimmed: true, ..NodeFeed::new(log, storage, from, None) };
        feed.log.reader = RecordReader::without_archive(storage.reader.clone());
        feed.log.waiting = None;
        feed
    }

    /// The index of the last log entry all of whose records this feed has returned.
    pub(crate) fn passed(&self) -> Index {
        self.broken.as_ref().map_or(self.cursor.passed(), |broken| broken.last_intact)
    }

    /// Reads the next frames, stopping before the first damaged frame.
    ///
    /// # Cancel safety
    /// Cancel-safe: the next call continues with the same read.
    async fn read_frames(&mut self, view: &View, max_bytes: usize) -> Result<Vec<Frame>, Failure> {
        let found = match self.age() {
            Age::Current => read(&self.log.reader, self.cursor.clone(), view, max_bytes),
            age => match self.read_in_memory(view, max_bytes) {
                Some(found) => Ok(found),
                None => self.read_in_background(age, view, max_bytes).await?,
            },
        };

        let damage_reports = &self.log.damage_reports;
        let ReadBatch { frames, broken, cursor } = found.map_err(|cause| match cause {
            RecordReadError::Log(cause @ ReadError::Trimmed { .. }) => {
                Failure::refused(ErrorCode::Trimmed, cause.to_string())
            }
            cause => read_failure(damage_reports, &cause),
        })?;
        self.cursor = cursor;

        let Some(index) = broken else {
            return Ok(frames);
        };
        let failure = read_failure(damage_reports, &RecordReadError::Damaged { index });
        self.broken = Some(Broken { last_intact: index.previous(), failure: failure.clone() });
        if frames.is_empty() { Err(failure) } else { Ok(frames) }
    }

    /// Whether the next read starts in the current, a recent or an old log segment. Reading an old
    /// segment may wait for the disk.
    fn age(&self) -> Age {
        let reader = self.log.reader.log();
        self.cursor.entry().map_or_else(|| reader.age_at(self.cursor.next_offset().0), |index| reader.age(index.0))
    }

    /// Reads the next frames without blocking. `None` unless they are intact and in the page cache.
    fn read_in_memory(&self, view: &View, max_bytes: usize) -> Option<ReadBatch> {
        if self.old.is_some() {
            return None;
        }
        let mut cursor = self.cursor.clone();
        let (frames, broken) = intact(cursor.read_in_memory(&self.log.reader, view, max_bytes));
        (broken.is_none() && !frames.is_empty()).then_some(ReadBatch { frames, broken, cursor })
    }

    /// Reads the next frames on the blocking pool, or resumes such a read. The outer error means
    /// that the node is stopping.
    async fn read_in_background(
        &mut self,
        age: Age,
        view: &View,
        max_bytes: usize,
    ) -> Result<Result<ReadBatch, RecordReadError>, Failure> {
        let from = self.cursor.next_offset();
        let begun = self.old.take().filter(|old| old.from == from);
        let old = self.old.insert(begun.unwrap_or_else(|| self.begin(age, view, max_bytes)));

        // The read stays in `self.old` while it is awaited. If this future is dropped, the next
        // call resumes the same read.
        let found = old.reading.result().await;
        self.old = None;
        found
    }

    fn begin(&self, age: Age, view: &View, max_bytes: usize) -> OldRead {
        let permits = if age == Age::Old { &self.log.disk_reads.old } else { &self.log.disk_reads.recent };
        let reader = self.log.reader.clone();
        let cursor = self.cursor.clone();
        let view = *view;
        let from = cursor.next_offset();
        OldRead { from, reading: Reading::start(permits, move || read(&reader, cursor, &view, max_bytes)) }
    }

    /// Whether `failure` comes from a trim during the read, or from one that this node is about to
    /// learn of. Cancel safe.
    async fn is_explained_by_trim(&mut self, failure: &Failure) -> bool {
        let is_missing = failure.code == ErrorCode::Trimmed || failure.number(MISSING_OFFSET).is_some();
        if self.includes_trimmed || !is_missing {
            return false;
        }

        let next = self.cursor.next_offset();
        let due = *self.trim_due.get_or_insert_with(|| Instant::now() + TRIM_WAIT);
        let trimmed = self.view.wait_for(|view| next < LogOffset(view.first_offset));
        timeout_at(due, trimmed).await.is_ok_and(|seen| seen.is_ok())
    }
}

impl Source for NodeFeed {
    async fn read(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure> {
        let item = loop {
            if self.until.is_some_and(|until| self.cursor.next_offset() >= until) {
                return Ok(Some(FeedItem::Done));
            }
            if let Some(Broken { failure, .. }) = &self.broken {
                return Err(failure.clone());
            }

            let mut view = self.log.space.unexpired(*self.view.borrow_and_update());
            check_not_diverged(&view)?;
            if self.includes_trimmed {
                view.first_offset = 0;
            }

            match self.cursor.step(&view) {
                Step::Read => match self.read_frames(&view, max_bytes).await {
                    Ok(frames) if !frames.is_empty() => break FeedItem::Frames(frames),
                    Ok(_) if self.cursor.is_at_gap() => {}
                    Ok(_) => return Ok(None),
                    Err(failure) if self.is_explained_by_trim(&failure).await => {}
                    Err(failure) => break FeedItem::End(failure),
                },
                Step::Trimmed { from, to } => {
                    // Drop an unfinished read, because its frames would keep deleted log segments
                    // from freeing their disk space.
                    self.old = None;
                    break FeedItem::Trimmed { from: from.0, to: to.0 };
                }
                Step::CaughtUp { next_offset } => break FeedItem::CaughtUp { next_offset: next_offset.0 },
                Step::Wait => return Ok(None),
            }
        };

        self.trim_due = None;
        Ok(Some(item))
    }

    async fn changed(&mut self) -> Result<(), Failure> {
        self.view.changed().await.map_err(|_| stopping())
    }

    fn next_offset(&self) -> u64 {
        self.cursor.next_offset().0
    }
}

impl Shareable for NodeFeed {
    fn key(&self) -> SourceKey {
        SourceKey::Log
    }

    fn is_following(&self) -> bool {
        let view = self.log.space.unexpired(*self.view.borrow());
        let is_readable = !view.diverged && self.next_offset() >= view.first_offset;
        is_readable && self.until.is_none() && self.broken.is_none() && self.old.is_none()
    }

    fn bookmark(&self) -> Option<Bookmark> {
        self.cursor.entry().map(|_| Bookmark::Log(self.cursor.clone()))
    }

    fn pass(&mut self, batch: &Batch) {
        let Bookmark::Log(cursor) = &batch.after else { unreachable!("the log's tail has the log's cursors") };
        self.cursor.clone_from(cursor);
    }
}

impl Feed for NodeFeed {
    async fn next(&mut self, max_bytes: usize) -> FeedItem {
        Wait::plain().next(self, max_bytes).await
    }

    fn is_gap(&self, from: u64) -> bool {
        LogOffset(from) >= self.log.space.lost_before()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use graven_frame::{Body, Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_raft::{Role, Term};
    use graven_wal::sim::SimDisk;
    use graven_wal::{Identity, Options, Wal};

    use super::*;
    use crate::disk::calls::READS_MAX;

    const RECORDS: u64 = 400;

    /// A log of several segments that is completely readable. Entries with one record alternate
    /// with entries without records.
    fn log() -> (SimDisk, Wal<SimDisk>, Log, watch::Sender<View>) {
        let (disk, options) = (SimDisk::new(1), Options { segment_bytes: 64 << 10, ..Options::default() });
        let noop = HeaderSpec { kind: Kind::Noop, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
        let mut newest = Frame::seal(noop, Chain::START, Body::default(), 0);
        let identity = Identity { cluster: 7, node: 1, incarnation: 1 };
        Wal::create(disk.clone(), identity, options.clone(), std::slice::from_ref(&newest)).expect("new");
        let (mut wal, _) = Wal::open(disk.clone(), options).expect("opens");
        for offset in 0..RECORDS {
            let mut group = GroupBuilder::new();
            group.push(b"", &[1; 1000]).expect("fits");
            let group = group.finish(GroupHeaderSpec::default());
            let index = newest.header().index + 1;
            let spec = HeaderSpec { kind: Kind::Records, index, base_offset: offset, count: 1, ..noop };
            let records = Frame::seal(spec, newest.header().chain, group.body().clone(), group.crc());
            let none = HeaderSpec { index: index + 1, base_offset: offset + 1, ..noop };
            newest = Frame::seal(none, records.header().chain, Body::default(), 0);
            wal.append(&[records, newest.clone()]).expect("room");
            wal.sync().expect("healthy disk");
            while wal.prepare(1 << 20).expect("healthy disk") != graven_wal::PrepareState::Ready {}
        }
        let last_index = wal.last_index();
        let view = View {
            term: Term(1),
            role: Role::Follower,
            leader: None,
            commit_index: last_index,
            last_index,
            durable_index: last_index,
            readable_index: last_index,
            applied_index: last_index,
            first_offset: 0,
            next_offset: RECORDS,
            diverged: false,
            disk_full: false,
            recovering: false,
            unsynced_since: None,
        };
        let log = Log {
            space: Arc::default(),
            reader: RecordReader::without_archive(wal.reader()),
            damage_reports: DamageReports::new().0,
            disk_reads: DiskReads::default(),
            waiting: None,
        };
        (disk, wal, log, watch::channel(view).0)
    }

    fn offsets(item: FeedItem) -> Vec<u64> {
        match item {
            FeedItem::Frames(frames) => frames.iter().map(|frame| frame.header().base_offset).collect(),
            other => panic!("{other:?}"),
        }
    }

    /// The test runs on a single thread, like the node's client handling, so one blocking read
    /// would stall the other subscriber.
    #[tokio::test]
    async fn who_reads_old_records_from_a_slow_disk_holds_up_nobody() {
        let (disk, _wal, log, view) = log();
        disk.evict();
        let feed = |from| NodeFeed::of_log(log.clone(), view.subscribe(), LogOffset(from), Some(LogOffset(RECORDS)));
        // Simulates a busy disk by taking all disk read permits.
        let permits = Arc::clone(&log.disk_reads.old).acquire_many_owned(READS_MAX as u32).await.expect("open");
        let (mut old, mut new) = (feed(0), feed(RECORDS - 1));
        assert!(old.next(4096).now_or_never().is_none(), "it waits, and does not read on this thread");
        let item = new.next(4096).now_or_never().expect("nothing to wait for at the end of the log");
        assert_eq!(offsets(item), [RECORDS - 1]);
        let item = old.next(4096).await;
        assert!(
            matches!(item, FeedItem::Progress { next_offset: 0 }),
            "its client hears that the node lives: {item:?}"
        );
        drop(permits);
        // Polls each `next` call only once and then drops it. Every record must still arrive
        // exactly once.
        let mut next = 0;
        while next < RECORDS {
            let _impatient = old.next(4096).now_or_never().map(|item| {
                let got = offsets(item);
                assert_eq!(got, (next..next + got.len() as u64).collect::<Vec<_>>());
                next += got.len() as u64;
            });
            tokio::task::yield_now().await;
        }
        assert!(matches!(old.next(4096).await, FeedItem::Done));
    }

    #[tokio::test]
    async fn old_records_that_are_in_memory_wait_for_nobody() {
        let (_disk, _wal, log, view) = log();
        let mut feed = NodeFeed::of_log(log.clone(), view.subscribe(), LogOffset::ZERO, Some(LogOffset(RECORDS)));
        assert_eq!(offsets(feed.next(1).await), [0]);
        let _old = Arc::clone(&log.disk_reads.old).acquire_many_owned(READS_MAX as u32).await.expect("open");
        let _recent = Arc::clone(&log.disk_reads.recent).acquire_many_owned(READS_MAX as u32).await.expect("open");
        let mut next = 1;
        while next < RECORDS {
            // Read the log entry once, so that its segment gets memory-mapped. The feed never maps
            // a segment on the client thread, because mapping may block.
            log.reader.log().header(2 + 2 * next).expect("readable");
            let got = offsets(feed.next(1).now_or_never().expect("all of it is in memory"));
            assert_eq!(got, (next..next + got.len() as u64).collect::<Vec<_>>());
            next += got.len() as u64;
        }
    }

    #[tokio::test]
    async fn a_record_that_is_trimmed_during_its_read_is_not_given() {
        let (disk, _wal, log, view) = log();
        disk.evict();
        let mut feed = NodeFeed::of_log(log.clone(), view.subscribe(), LogOffset(1), None);
        let permits = log.disk_reads.old.acquire_many(READS_MAX as u32).await.expect("open");
        assert!(feed.next(1).now_or_never().is_none());
        assert!(feed.old.is_some(), "record 1 is being read");
        drop(permits);

        view.send_modify(|view| view.first_offset = 100);
        assert!(matches!(feed.next(1).await, FeedItem::Trimmed { from: 1, to: 100 }));
        assert_eq!(offsets(feed.next(1).await), [100]);
    }
}
