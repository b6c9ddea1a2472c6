//! `graven bench fsync`: measures each way to make writes durable on this disk, and compares the
//! results with graven's log.
//!
//! All files are in a new directory under `--dir`, which is removed afterwards unless the process
//! is killed. The log and a raw file take turns in short time slices, so that other load on the
//! machine affects both alike. The reported rates are medians over the slices.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::task;
use graven_wal::{Disk, RealDisk};

use self::log::LogTarget;
use self::measure::{Figures, Stop, interrupted};
use self::place::Place;
pub(super) use self::place::busy;
use self::raw::{Method, Prepared, RawFile};
use self::show::{Pair, Report, Row};
use self::verdict::TOO_GOOD;
use crate::context::Signals;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::human_size;
use crate::progress::Progress;
use crate::scratch::Scratch;
use crate::{Global, context, out};

mod log;
mod measure;
mod place;
mod raw;
mod show;
mod verdict;

/// Measure the syncs of this disk, raw and through graven's log
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench fsync --dir /var/lib/graven\n\nWithout --full: the methods of wal.sync, on a zero-filled file and in graven's log, in less than 20 s.\nThe output ends with a verdict: synced appends a second, the wal.sync to choose, and whether the syncs seem real.\nThe files are new and are removed afterwards."
)]
pub(super) struct Fsync {
    /// A directory on the disk to measure
    #[arg(long, value_name = "D", default_value = ".")]
    dir: PathBuf,
    /// Measure the most important methods, in less than 20 s (the default)
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Measure all methods on files prepared in all ways
    #[arg(long)]
    full: bool,
    /// Measure N writers at the same time, each with its own file and thread; pwrite+fdatasync on
    /// zero-filled files, raw only
    #[arg(long, value_name = "N", conflicts_with = "full", value_parser = clap::value_parser!(u32).range(1..=64))]
    writers: Option<u32>,
    /// The size of the written file
    #[arg(long, value_name = "BYTES", default_value = "256M", value_parser = graven_node::config::parse_size)]
    size: u64,
    /// Seconds for each method and batch size; without --full limited to 20 s in total
    #[arg(long, value_name = "T", default_value_t = 2.0, value_parser = super::parse_seconds)]
    seconds: f64,
}

/// The measured write sizes in bytes, from a single record to a batch of a bulk load.
const BATCHES: [usize; 4] = [512, 4 << 10, 64 << 10, LARGEST_BATCH];
const LARGEST_BATCH: usize = 1 << 20;
/// Minimum size of the measured file. In a smaller file, all batches would go to the same blocks.
const MIN_SIZE_BYTES: u64 = 4 << 20;
/// Segment size of the measured log, which equals a node's default. A small `--size` reduces the
/// segment size.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Number of segments for which the measured log needs disk space: the active segment, the segments
/// written in one time slice, and the preallocated spare segments.
const LOG_SEGMENTS: u64 = 6;
/// Duration of a run without `--full`, including the preparation and removal of files.
const QUICK: Duration = Duration::from_secs(16);
/// Length of a time slice. The raw file and the log are measured in alternating slices, which are
/// short so that both see the same load on the machine.
const SLICE: Duration = Duration::from_millis(100);
/// Minimum number of time slices per measurement. The median of fewer slices would be unreliable.
const MIN_SLICES: usize = 3;

impl Fsync {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, async {
            if !self.dir.is_dir() {
                return Err(Failure::usage(format!("--dir {}: there is no such directory", self.dir.display())));
            }
            let mut signals = Signals::install()?;
            let scratch = Scratch::create(&self.dir)?;
            let stop = Stop::default();
            let session = Session::new(self, scratch.path.clone(), stop.clone(), global)?;
            let mut work = pin!(task::spawn_blocking(move || session.measure()));
            let report = tokio::select! {
                done = &mut work => done.map_err(Failure::internal)?,
                () = signals.recv() => {
                    stop.set();
                    // A second signal ends the command without waiting for the disk.
                    tokio::select! {
                        _ = &mut work => {}
                        () = signals.recv() => {}
                    }
                    Err(interrupted())
                }
            };
            drop(scratch);
            let report = report?;
            out::print_result(global, &report.json(), || report.text())
        })
    }
}

/// Describes the file system of `dir`, and warns about unreliable syncs.
pub(super) fn medium(dir: &Path) -> (String, Vec<String>) {
    let place = Place::of(dir);
    (place.to_string(), place.warnings())
}

/// The state of one run of the benchmark, which runs on a blocking thread.
struct Session {
    dir: PathBuf,
    place: Place,
    full: bool,
    writers: Option<u32>,
    size: u64,
    segment_bytes: u64,
    each: Duration,
    deadline: Instant,
    warnings: Vec<String>,
    stop: Stop,
    plan: Vec<(Method, Prepared)>,
    progress: Progress,
    /// The total amount of work, in the units of [`weight()`]. Scales the progress bar.
    weight: u32,
    weight_left: u32,
}

impl Session {
    fn new(bench: &Fsync, dir: PathBuf, stop: Stop, global: &Global) -> CliResult<Session> {
        let place = Place::of(&bench.dir);
        let mut warnings = place.warnings();
        warnings.extend(busy());
        let mut size = bench.size.next_multiple_of(MIN_SIZE_BYTES);
        if bench.size < MIN_SIZE_BYTES {
            warnings.push(format!("--size is less than {0}: {0} are used", human_size(MIN_SIZE_BYTES)));
        }
        let free = RealDisk::open(&dir).free_bytes().map_err(|error| Failure::io("read the free space", &error))?;
        let need = |size| size + LOG_SEGMENTS * segment_bytes(size);
        let wished = size;
        while need(size) > free && size > MIN_SIZE_BYTES {
            size = (size / 2).next_multiple_of(MIN_SIZE_BYTES);
        }
        if need(size) > free {
            let message = format!(
                "{} has {} free, and at least {} are needed",
                bench.dir.display(),
                human_size(free),
                human_size(need(size))
            );
            return Err(Failure::new(ErrorCode::DiskFull, message));
        }
        if size < wished {
            warnings.push(format!(
                "not enough space for {}: the disk has {} free, a file of {} is used",
                human_size(wished),
                human_size(free),
                human_size(size)
            ));
        }
        let plan = if bench.full {
            Method::ALL.iter().flat_map(|method| Prepared::ALL.map(|prepared| (*method, prepared))).collect()
        } else {
            [Method::Fdatasync, Method::Dsync, Method::DirectDsync].map(|method| (method, Prepared::ZeroFill)).to_vec()
        };
        let weight = plan.iter().map(|cell| weight(*cell)).sum::<u32>() * BATCHES.len() as u32;
        Ok(Session {
            dir,
            place,
            full: bench.full,
            writers: bench.writers,
            size,
            segment_bytes: segment_bytes(size),
            each: Duration::from_secs_f64(bench.seconds),
            deadline: Instant::now() + QUICK,
            warnings,
            stop,
            plan,
            progress: Progress::new(global, u64::from(weight), "{bar:30} {pos}/{len} {msg}"),
            weight,
            weight_left: weight,
        })
    }

    fn measure(mut self) -> CliResult<Report> {
        if let Some(writers) = self.writers {
            let raw = self.together(writers)?;
            return Ok(Report { place: self.place, warnings: self.warnings, raw, wal: Vec::new() });
        }
        let (mut raw, mut wal) = (Vec::new(), Vec::new());
        for (method, prepared) in std::mem::take(&mut self.plan) {
            self.measure_method(method, prepared, &mut raw, &mut wal)?;
        }
        self.warn_too_fast(&raw);
        Ok(Report { place: self.place, warnings: self.warnings, raw, wal })
    }

    fn measure_method(
        &mut self,
        method: Method,
        prepared: Prepared,
        raw_rows: &mut Vec<Row>,
        pairs: &mut Vec<Pair>,
    ) -> CliResult {
        let share = weight((method, prepared));
        self.show(method, prepared, "preparing");
        let Some(mut raw) = RawFile::make(self.dir.clone(), method, prepared, self.size, &self.stop)? else {
            let filesystem = &self.place.filesystem;
            self.warn(format!("{} is not supported by this file system ({filesystem})", method.name()));
            self.weight_left -= share * BATCHES.len() as u32;
            return Ok(());
        };
        let mut log = self.log(method, prepared)?;
        for batch_bytes in BATCHES {
            self.show(method, prepared, &human_size(batch_bytes as u64));
            let time = self.time_for(if log.is_some() { 2 } else { 1 });
            raw.begin(batch_bytes)?;
            let written_bytes = raw.written_bytes();
            if written_bytes != batch_bytes {
                let rounded = format!("a batch of {batch_bytes} bytes is rounded up to {written_bytes}");
                self.warn(format!("{} writes whole blocks here: {rounded}", method.name()));
            }
            let row = |figures| Row { method, prepared, batch_bytes, figures };
            let (of_raw, of_log) = self.in_turns(&mut raw, log.as_mut(), batch_bytes, time)?;
            pairs.extend(of_log.map(|of_log| Pair { log: row(of_log), raw_row: raw_rows.len() }));
            raw_rows.push(row(of_raw));
            self.weight_left -= share;
        }
        drop((raw, log));
        self.clear()
    }

    fn show(&self, method: Method, prepared: Prepared, step: &str) {
        let text = format_args!("{} on {}: {step}", method.name(), prepared.name());
        self.progress.show(u64::from(self.weight - self.weight_left), text);
    }

    fn warn(&mut self, line: String) {
        if !self.warnings.contains(&line) {
            self.warnings.push(line);
        }
    }

    /// Creates the log that is compared with a raw file. Returns `None` unless the raw file is
    /// zero-filled and the log supports the sync method.
    fn log(&self, method: Method, prepared: Prepared) -> CliResult<Option<LogTarget>> {
        let (Some(sync), Prepared::ZeroFill) = (log::sync_method(method), prepared) else { return Ok(None) };
        let dir = self.dir.join("log");
        std::fs::create_dir(&dir).map_err(|error| Failure::io(format_args!("create {}", dir.display()), &error))?;
        LogTarget::make(&dir, sync, self.segment_bytes, &self.stop)
    }

    /// How long to measure the next batch size: `share` times `--seconds`. Without `--full`, the
    /// result is capped at a proportional part of the time left until the benchmark's deadline.
    fn time_for(&self, share: u32) -> Duration {
        let wanted = self.each * share;
        if self.full {
            return wanted;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        wanted.min(left * share / self.weight_left.max(1))
    }

    /// Measures `writers` threads that write and sync at the same time, each to its own file.
    fn together(&self, writers: u32) -> CliResult<Vec<Row>> {
        let (method, prepared) = (Method::Fdatasync, Prepared::ZeroFill);
        let make = |writer| {
            let dir = self.dir.join(format!("writer-{writer}"));
            std::fs::create_dir(&dir).map_err(|error| Failure::io(format_args!("create {}", dir.display()), &error))?;
            RawFile::make(dir, method, prepared, self.size / u64::from(writers), &self.stop)
        };
        let mut files = (0..writers).filter_map(|writer| make(writer).transpose()).collect::<CliResult<Vec<_>>>()?;
        let mut rows = Vec::new();
        for batch_bytes in BATCHES {
            let work = |file: &mut RawFile| {
                let mut figures = Figures::new()?;
                file.begin(batch_bytes)?;
                let begin = Instant::now();
                while begin.elapsed() < self.each {
                    figures.slice(file, SLICE.min(self.each), u64::MAX, &self.stop)?;
                }
                Ok(figures)
            };
            let all: Vec<CliResult<Figures>> = std::thread::scope(|scope| {
                let threads: Vec<_> = files.iter_mut().map(|file| scope.spawn(|| work(file))).collect();
                let ended = |_| Err(Failure::internal("the thread of a writer panicked"));
                threads.into_iter().map(|thread| thread.join().unwrap_or_else(ended)).collect()
            });
            let mut figures = Figures::new()?;
            for of_one in all {
                figures.add(&of_one?);
            }
            rows.push(Row { method, prepared, batch_bytes, figures });
        }
        Ok(rows)
    }

    /// Measures a raw file and the log in alternating time slices. Returns the figures of each.
    fn in_turns(
        &self,
        raw: &mut RawFile,
        mut log: Option<&mut LogTarget>,
        batch_bytes: usize,
        time: Duration,
    ) -> CliResult<(Figures, Option<Figures>)> {
        let (mut of_raw, mut of_log) = (Figures::new()?, Figures::new()?);
        // Limits a time slice to half a segment, so that the log writes only to prepared segments.
        let most = (self.segment_bytes / 2 / batch_bytes as u64).max(1);
        let slice = SLICE.min(time / (2 * MIN_SLICES as u32));
        if let Some(log) = &mut log {
            log.begin(batch_bytes)?;
        }
        let begin = Instant::now();
        for done in 0.. {
            if done >= MIN_SLICES && begin.elapsed() >= time {
                break;
            }
            // The raw file goes first in even rounds, and the log in odd rounds.
            if done % 2 == 0 {
                of_raw.slice(raw, slice, most, &self.stop)?;
            }
            if let Some(log) = &mut log {
                of_log.slice(*log, slice, most, &self.stop)?;
            }
            if done % 2 == 1 {
                of_raw.slice(raw, slice, most, &self.stop)?;
            }
        }
        Ok((of_raw, log.map(|_| of_log)))
    }

    /// Warns if the sync rate at 4 KiB is higher than a real disk can reach.
    fn warn_too_fast(&mut self, rows: &[Row]) {
        let fastest = rows
            .iter()
            .filter(|row| row.batch_bytes == 4 << 10)
            .map(|row| (row.figures.syncs_per_second(), row.method))
            .max_by(|(one, _), (other, _)| one.total_cmp(other));
        if let Some((rate, method)) = fastest
            && rate > TOO_GOOD
        {
            self.warnings.push(format!(
                "{rate:.0} syncs a second ({} at 4 KiB) are too good to be real syncs: a layer above the disk answers before the bytes are durable",
                method.name()
            ));
        }
    }

    fn clear(&self) -> CliResult {
        let cleared = std::fs::remove_dir_all(&self.dir).and_then(|()| std::fs::create_dir(&self.dir));
        cleared.map_err(|error| Failure::io(format_args!("clear {}", self.dir.display()), &error))
    }
}

fn segment_bytes(size: u64) -> u64 {
    (size / 4).clamp(MIN_SIZE_BYTES, SEGMENT_BYTES)
}

/// The relative measuring time of a sync method: 2 if both the log and the raw file are measured,
/// otherwise 1.
fn weight((method, prepared): (Method, Prepared)) -> u32 {
    if prepared == Prepared::ZeroFill && log::sync_method(method).is_some() { 2 } else { 1 }
}
