//! The log thread: owns the log, writes and syncs it, and preallocates segments while idle.
//!
//! The thread writes all queued jobs, syncs once and reports once, so a slower disk means larger
//! batches. The first error ends the thread: the log stays closed for the life of the process, and
//! nothing more is reported as durable. Files are deleted by another thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_protocol::Stage;
use graven_raft::Index;
use graven_replica::disk::jobs;
use graven_replica::disk::jobs::{DiskError, DiskReport};
use graven_replica::space::Measurement;
use graven_replica::{DiskJob, Stages};
use graven_wal::housekeeping::Housekeeping;
use graven_wal::{Disk as _, FreeSpace, RealDisk, Wal};
use tokio::sync::mpsc::Sender;
use tracing::warn;

use super::spawn;
use crate::context::write_times::WriteTimes;
use crate::context::{NodeContext, Storage, Telemetry};
use crate::disk::background_io::LogActivity;
use crate::errors::StartError;
use crate::metrics::{Counter, Histogram, Metric};

/// A message to the log thread.
#[derive(Debug)]
pub enum LogInput {
    /// A write for the log, and the time at which it was queued.
    Job(DiskJob, Instant),
    /// A closure that needs exclusive access to the log; the log thread runs it between two writes.
    WalCall(WalCall),
}

/// A short closure that the log thread runs with exclusive access to the log. The closure itself
/// sends any result back.
pub struct WalCall(Box<Work>);

type Work = dyn FnOnce(&mut Wal<RealDisk>) + Send;

impl WalCall {
    pub(crate) fn new(work: impl FnOnce(&mut Wal<RealDisk>) + Send + 'static) -> WalCall {
        WalCall(Box::new(work))
    }

    fn run(self, wal: &mut Wal<RealDisk>) {
        (self.0)(wal);
    }
}

impl std::fmt::Debug for WalCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WalCall")
    }
}

/// A message from the log thread.
#[derive(Debug)]
pub enum LogReport {
    /// All disk jobs up to the report's sequence number are durable.
    Done(DiskReport, Synced),
    /// The file system refuses a write, and the log waits for space. Repeated until it has some.
    Refused,
    /// The state of the disk after the jobs that were reported as done.
    Measured(Measurement),
    /// The log failed and is closed.
    Failed(DiskError),
}

/// A finished sync, for measuring how long its report takes to reach the protocol thread.
#[derive(Debug, Clone, Copy)]
pub struct Synced {
    pub(crate) at: Instant,
    /// Number of records that this sync made durable.
    pub(crate) records: u64,
}

/// Maximum bytes written per sync. Bounds the memory held by a batch, and how long the batch's
/// first job waits to be reported durable.
const BATCH_BYTES: usize = 8 << 20;
/// A log segment of this size is large enough for any single entry.
const LARGE_SEGMENT_BYTES: u64 = 17 << 20;
/// How often the log thread checks whether a full disk has room again.
const FULL_RETRY: Duration = Duration::from_millis(200);
/// How often the free space is measured while the log grows or little is free.
const MEASURE_EVERY: Duration = Duration::from_millis(100);
/// A log write that takes this long causes a warning. By default, a leader whose disk stalls this
/// long may also give up its leadership.
const SLOW: Duration = Duration::from_secs(1);
/// After a write has taken this long, its report waits for no more spare segments. Each costs two
/// syncs, and small segments need dozens.
const MARGIN_WAIT_MAX: Duration = Duration::from_millis(500);
/// Minimum interval between warnings about a slow disk.
const SLOW_WARN_EVERY: Duration = Duration::from_secs(10);
/// Longest wait for a job before the log thread looks for maintenance work.
const IDLE: Duration = Duration::from_secs(1);

pub(crate) const SYNCS: Metric = Metric { name: "log_syncs_total", help: "Syncs of the log." };
pub(crate) const ENTRIES: Metric = Metric { name: "log_entries_total", help: "Entries written to the log." };
pub(crate) const WRITTEN_BYTES: Metric = Metric { name: "log_written_bytes_total", help: "Bytes written to the log." };

pub(crate) const SYNC_DURATION: Metric =
    Metric { name: "disk_wal_fsync_duration", help: "How long syncs of the log took, without the writes before them." };

/// The metrics that the log thread updates.
#[derive(Debug, Default)]
pub struct LogMeasures {
    syncs: Counter,
    sync_duration: Histogram,
    entries: Counter,
    written_bytes: Counter,
    write_times: Arc<WriteTimes>,
    stages: Arc<Stages>,
    activity: Arc<LogActivity>,
}

impl LogMeasures {
    pub(crate) fn new(storage: &Storage, telemetry: &Telemetry) -> LogMeasures {
        LogMeasures {
            syncs: telemetry.metrics.counter(SYNCS),
            sync_duration: telemetry.metrics.histogram(SYNC_DURATION),
            entries: telemetry.metrics.counter(ENTRIES),
            written_bytes: telemetry.metrics.counter(WRITTEN_BYTES),
            write_times: Arc::clone(&storage.write_times),
            stages: Arc::clone(&telemetry.stages),
            activity: Arc::clone(&storage.log_activity),
        }
    }
}

/// Starts the log thread.
pub(crate) fn start(
    context: &NodeContext,
    wal: Wal<RealDisk>,
    jobs: Receiver<LogInput>,
    reports: Sender<LogReport>,
) -> Result<JoinHandle<()>, StartError> {
    let measures = LogMeasures::new(&context.storage, &context.telemetry);
    spawn("graven-log", move || run(wal, &jobs, &reports, &measures))
}

/// The log thread's main loop. Ends when the log fails, or when `jobs` is closed; the latter closes
/// the log cleanly.
pub fn run(mut wal: Wal<RealDisk>, jobs: &Receiver<LogInput>, reports: &Sender<LogReport>, measures: &LogMeasures) {
    Arc::clone(&measures.activity).watch_syncs();
    let was_refused = block_writes_when_full(&mut wal, reports.clone());
    let mut thread = LogThread {
        wal,
        was_refused,
        queue: VecDeque::new(),
        handed: Vec::new(),
        done: 0,
        full: false,
        limits_entries: false,
        released: None,
        housekeeping: Housekeeping::new(Instant::now()),
        slow_warned_at: None,
        next_measurement: Instant::now(),
        unmeasured_bytes: 0,
        is_low: false,
    };

    let worked = thread.work(jobs, reports, measures).and_then(|()| thread.housekeeping.wait_for_deletion());
    let closed = match worked {
        Ok(()) => thread.wal.close().map_err(DiskError::from),
        Err(error) => Err(error),
    };

    if let Err(error) = closed {
        // Sending fails only if the protocol thread has ended, and then nobody can acknowledge the
        // failed writes anyway.
        let _ = reports.blocking_send(LogReport::Failed(error));
    }
}

/// Makes a write that the file system refuses wait until there is space or the node stops. The node
/// counts as full meanwhile. Returns a flag that each refusal sets.
fn block_writes_when_full(wal: &mut Wal<RealDisk>, reports: Sender<LogReport>) -> Arc<AtomicBool> {
    let was_refused = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&was_refused);
    let dir = wal.disk().path().display().to_string();

    wal.wait_for_space_with(move || {
        if !flag.swap(true, Ordering::Relaxed) {
            warn!(
                "the disk of {dir} refuses even writes into preallocated space, so votes and trims wait too; delete \
                other programs' files or copies of this directory there, or raise the quota"
            );
        }

        let is_running = reports.blocking_send(LogReport::Refused).is_ok();
        std::thread::sleep(FULL_RETRY);
        is_running
    });
    was_refused
}

struct LogThread {
    /// Precedes `wal`, so that a deletion ends before the directory is unlocked.
    housekeeping: Housekeeping<DiskError>,
    wal: Wal<RealDisk>,
    /// Whether a write has waited for space in this turn of the loop.
    was_refused: Arc<AtomicBool>,
    queue: VecDeque<DiskJob>,
    /// The jobs of the current batch, for latency metrics.
    handed: Vec<Handed>,
    /// Sequence number of the last durable job.
    done: u64,
    full: bool,
    /// Whether this thread has told the protocol thread to limit the size of new entries, because
    /// the disk is nearly full. That limit follows the free space. So while this is set, this
    /// thread keeps sending reports even if it has nothing to write.
    limits_entries: bool,
    /// If set, the entries up to this index are no longer needed, and some of their files have
    /// yet to be deleted.
    released: Option<Index>,
    /// When the last warning about a slow disk was printed.
    slow_warned_at: Option<Instant>,
    next_measurement: Instant,
    /// Bytes appended since the free space was last measured.
    unmeasured_bytes: u64,
    /// See [`Measurement::is_low`].
    is_low: bool,
}

struct Handed {
    /// When the job was queued.
    at: Instant,
    records: u64,
}

impl LogThread {
    fn work(
        &mut self,
        jobs: &Receiver<LogInput>,
        reports: &Sender<LogReport>,
        measures: &LogMeasures,
    ) -> Result<(), DiskError> {
        loop {
            self.maybe_measure(reports)?;
            // The replica takes the disk for full until the next report, which this flag causes.
            self.full |= self.was_refused.swap(false, Ordering::Relaxed);

            match jobs.recv_timeout(self.pause()) {
                Ok(LogInput::Job(job, handed)) => self.gather(job, handed, jobs),
                Ok(LogInput::WalCall(call)) => call.run(&mut self.wal),
                Err(RecvTimeoutError::Timeout) => self.idle()?,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }

            // Check here whether a full disk has free space again. The thread also checks this when
            // idle, but under steady load it may never be idle.
            if self.full && self.housekeeping.prepared_at().elapsed() >= FULL_RETRY {
                self.prepare()?;
            }

            // If the disk is full, run this block even when no job is queued, so that the protocol
            // thread gets a report about the full disk.
            if !self.queue.is_empty() || self.full || self.wal.disk_full() || self.limits_entries {
                let appended: usize = self.queue.iter().map(bytes_of).sum();
                let report = self.write_batch(measures)?;
                if reports.blocking_send(report).is_err() {
                    return Ok(());
                }
                self.housekeeping.note_write(&self.wal, appended as u64, Instant::now());
                self.unmeasured_bytes += appended as u64;
            }

            self.maybe_start_deletion()?;
            while self.housekeeping.is_behind() {
                self.prepare()?;
            }
        }
    }

    /// Writes the queued jobs and syncs once. Returns the report for the protocol thread.
    fn write_batch(&mut self, measures: &LogMeasures) -> Result<LogReport, DiskError> {
        let began = Instant::now();
        let records = self.note_queue_times(began, measures);
        measures.activity.begin();
        let ran = jobs::run_with(&mut self.wal, &mut self.queue, |wal| {
            let began = Instant::now();
            let synced = wal.sync_data();
            measures.sync_duration.record(began.elapsed());
            synced
        })?;
        measures.activity.end();

        let synced = Synced { at: Instant::now(), records };
        self.note_slow(synced.at - began);
        if ran.done.is_some() {
            let took = synced.at - began;
            measures.write_times.note(took);
            measures.stages.note(Stage::Log, micros(took), records);
        }
        self.done = ran.done.unwrap_or(self.done);
        self.released = ran.released.or(self.released);

        // Preallocate segment space before reporting to the protocol thread. The report
        // lets the leader send more entries, so the space for them must already exist.
        // That matters only on a disk that may fill up, and can take minutes on a slow one.
        while self.wal.lacks_margin() && (self.is_low || began.elapsed() < MARGIN_WAIT_MAX) {
            self.prepare()?;
        }
        let report = DiskReport { sequence: self.done, room: self.room(), waits: ran.disk_full, saved: ran.saved };
        self.note_room(report.waits || report.room.is_full());
        self.update_counters(measures);
        Ok(LogReport::Done(report, synced))
    }

    fn maybe_measure(&mut self, reports: &Sender<LogReport>) -> Result<(), DiskError> {
        // The replica's estimate of the free space accounts for new entries, but not for the unused
        // ends of segments. So measure early while little space is free.
        let may_have_drifted = self.is_low && self.unmeasured_bytes > self.wal.segment_bytes() / 2;
        let now = Instant::now();
        if now < self.next_measurement && !may_have_drifted {
            return Ok(());
        }

        self.next_measurement = now + MEASURE_EVERY;
        self.wal.check_in_place()?;
        self.unmeasured_bytes = 0;
        if let Some(disk) = Measurement::of(&mut self.wal)? {
            self.is_low = disk.is_low();
            // Best effort: the next measurement replaces this one.
            let _ = reports.try_send(LogReport::Measured(disk));
        }
        Ok(())
    }

    /// The space available for further entries. An entry larger than a segment also needs free
    /// space in the file system.
    fn room(&mut self) -> FreeSpace {
        let segment_bytes = self.wal.segment_bytes();
        let free = (segment_bytes < LARGE_SEGMENT_BYTES).then(|| self.wal.disk().free_bytes().ok()).flatten();
        let largest = free.map(|free| free.saturating_add(segment_bytes)).filter(|bytes| *bytes < LARGE_SEGMENT_BYTES);
        self.limits_entries = largest.is_some();
        largest.map_or(self.wal.free_space(), |largest| self.wal.free_space().with_largest_segment(largest))
    }

    /// Starts the next deletion, unless one is running.
    fn maybe_start_deletion(&mut self) -> Result<(), DiskError> {
        let now = Instant::now();
        self.housekeeping.poll_deletion(now)?;
        self.housekeeping.set_short_of_space(self.full || self.is_low);

        if !self.housekeeping.is_deleting()
            && let Some(deletion) = jobs::next_deletion(&mut self.wal, &mut self.released)?
        {
            self.housekeeping.start_deletion(move |freeing| deletion.run(|file| freeing.free(file)), now)?;
        }
        Ok(())
    }

    fn pause(&self) -> Duration {
        let is_deleting = self.housekeeping.is_deleting();
        if !is_deleting && (self.released.is_some() || self.wal.is_deletion_due()) {
            Duration::ZERO
        } else if !is_deleting && self.full {
            FULL_RETRY
        } else {
            let longest = if self.is_low { MEASURE_EVERY } else { IDLE };
            self.housekeeping.pause(&self.wal, Instant::now()).unwrap_or(longest)
        }
    }

    /// Records how long the jobs of this batch were queued. Returns the total number of records in
    /// these jobs.
    fn note_queue_times(&mut self, now: Instant, measures: &LogMeasures) -> u64 {
        let mut records = 0;
        for job in self.handed.drain(..) {
            measures.stages.note(Stage::LogWait, micros(now - job.at), job.records);
            records += job.records;
        }
        records
    }

    fn gather(&mut self, first: DiskJob, handed: Instant, jobs: &Receiver<LogInput>) {
        let mut bytes = bytes_of(&first);
        self.handed.push(Handed { at: handed, records: records_of(&first) });
        self.queue.push_back(first);

        while bytes < BATCH_BYTES
            && let Ok(input) = jobs.try_recv()
        {
            match input {
                LogInput::Job(job, handed) => {
                    bytes += bytes_of(&job);
                    self.handed.push(Handed { at: handed, records: records_of(&job) });
                    self.queue.push_back(job);
                }
                LogInput::WalCall(call) => call.run(&mut self.wal),
            }
        }
    }

    fn idle(&mut self) -> Result<(), DiskError> {
        let began = Instant::now();
        self.housekeeping.on_idle(&mut self.wal, began)?;
        self.note_slow(began.elapsed());
        Ok(())
    }

    fn prepare(&mut self) -> Result<(), DiskError> {
        let began = Instant::now();
        self.housekeeping.prepare(&mut self.wal, began)?;
        self.note_slow(began.elapsed());
        Ok(())
    }

    /// Warns if a disk operation took at least [`SLOW`], unless a warning was printed recently.
    fn note_slow(&mut self, took: Duration) {
        let warned_lately = self.slow_warned_at.is_some_and(|at| at.elapsed() < SLOW_WARN_EVERY);
        if took >= SLOW && !warned_lately && !self.was_refused.load(Ordering::Relaxed) {
            self.slow_warned_at = Some(Instant::now());
            let dir = self.wal.disk().path().display();
            let took = took.as_secs_f64();
            warn!("the disk of {dir} took {took:.1} s for a write to the log; check the disk if this happens again");
        }
    }

    fn note_room(&mut self, full: bool) {
        if full != self.full {
            let dir = self.wal.disk().path().display();
            if full {
                warn!("the disk of {dir} is full: appends wait for room; free space there, or see `graven space`");
            } else {
                warn!("the disk of {dir} has room again");
            }
        }
        self.full = full;
    }

    fn update_counters(&self, measures: &LogMeasures) {
        let stats = self.wal.stats();
        measures.syncs.set(stats.syncs);
        measures.entries.set(stats.frames);
        measures.written_bytes.set(stats.bytes_written);
    }
}

fn records_of(job: &DiskJob) -> u64 {
    job.frames.iter().map(|frame| u64::from(frame.header().count)).sum()
}

fn micros(took: Duration) -> u64 {
    u64::try_from(took.as_micros()).unwrap_or(u64::MAX)
}

fn bytes_of(job: &DiskJob) -> usize {
    job.frames.iter().map(graven_frame::Frame::encoded_len).sum()
}
