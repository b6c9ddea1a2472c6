//! `graven bench fsync`: measures each way to make writes durable on this disk, and compares the
//! results with graven's log.
//!
//! All files are in a new directory under `--dir`, which is removed afterwards unless the process
//! is killed. The logs and raw files of all values of `wal.sync` take turns in short time slices,
//! so that other load on the machine affects all alike. The reported rates are medians over the
//! slices.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::task;
use graven_wal::{Disk, RealDisk, SyncMethod};

use self::group_commit::GroupCommit;
use self::log::LogTarget;
use self::measure::{Figures, Stop, interrupted};
use self::place::Place;
pub(super) use self::place::busy;
use self::raw::{Method, Prepared, RawFile};
use self::show::{Pair, Report, Row};
use self::turns::{Player, take_turns};
use self::verdict::TOO_GOOD;
use crate::context::Signals;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::human_size;
use crate::progress::Progress;
use crate::scratch::Scratch;
use crate::{Global, context, out};

#[cfg(test)]
mod emulated_disks;
mod group_commit;
mod log;
mod measure;
mod place;
mod raw;
mod show;
mod turns;
mod verdict;

/// Measure the syncs of this disk, raw and through graven's log
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench fsync --dir /var/lib/graven\n\nWithout --full: the methods of wal.sync, on a zero-filled file and in graven's log, and group commit with 1 to 64 writers, in less than 20 s.\nThe output ends with a verdict: synced appends a second, the wal.sync to choose, and whether the syncs seem real.\nThe methods take turns, and a change is advised only if its gain exceeds both 15 % and the spread between rounds.\nThe files are new, take up to 1.4 GiB by default, and are removed afterwards."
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
    /// The total size of the raw files that are measured together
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
/// Number of segments for which each measured log needs disk space: the active segment, the
/// segments written in one time slice, and the preallocated spare segments.
const LOG_SEGMENTS: u64 = 6;
/// Duration of a run without `--full`, including the preparation and removal of files.
const QUICK: Duration = Duration::from_secs(16);
/// The part of [`QUICK`] that measures group commit.
const QUICK_GROUP_COMMIT: Duration = Duration::from_millis(2100);
/// Length of a time slice with `--writers`.
const SLICE: Duration = Duration::from_millis(100);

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
    /// The cases (sync method and initial file state) to measure, in groups. Groups run in
    /// sequence; the cases of a group are interleaved.
    plan: Vec<Vec<Case>>,
    progress: Progress,
    /// The total amount of work, in the units of [`Case::weight`]. Scales the progress bar.
    weight: u32,
    weight_left: u32,
}

impl Session {
    fn new(bench: &Fsync, dir: PathBuf, stop: Stop, global: &Global) -> CliResult<Session> {
        let place = Place::of(&bench.dir);
        let mut warnings = place.warnings();
        warnings.extend(busy());

        // No disk is as large as the upper bound, which keeps the sums below from overflowing.
        let mut size = bench.size.clamp(MIN_SIZE_BYTES, 1 << 62).next_multiple_of(MIN_SIZE_BYTES);
        if bench.size < MIN_SIZE_BYTES {
            warnings.push(format!("--size is less than {0}: {0} are used", human_size(MIN_SIZE_BYTES)));
        }
        let free = RealDisk::open(&dir).free_bytes().map_err(|error| Failure::io("read the free space", &error))?;
        // A file system in memory has no direct I/O, and so one log fewer.
        let logs = Method::OF_LOG.len() as u64 - u64::from(place.is_memory());
        let need = |size| size + logs * LOG_SEGMENTS * segment_bytes(size);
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

        let mut plan = vec![Vec::from_iter(Case::all().filter(|case| case.log_sync().is_some()))];
        if bench.full {
            plan.extend(Case::all().filter(|case| case.log_sync().is_none()).map(|case| vec![case]));
        }
        let weight = plan.iter().flatten().map(|case| case.weight()).sum::<u32>() * BATCHES.len() as u32;

        Ok(Session {
            dir,
            place,
            full: bench.full,
            writers: bench.writers,
            size,
            segment_bytes: segment_bytes(size),
            each: Duration::from_secs_f64(bench.seconds),
            deadline: Instant::now() + (QUICK - QUICK_GROUP_COMMIT),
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
            return Ok(Report {
                place: self.place,
                warnings: self.warnings,
                raw,
                wal: Vec::new(),
                group_commit: Vec::new(),
            });
        }

        let mut results = Vec::new();
        for cases in std::mem::take(&mut self.plan) {
            results.extend(self.compare(&cases)?);
            self.clear()?;
        }
        results.sort_by_key(|result| (result.raw.method, result.raw.prepared));

        let mut raw = Vec::new();
        let mut wal = Vec::new();
        for result in results {
            wal.extend(result.log.map(|log| Pair { log, raw_row: raw.len() }));
            raw.push(result.raw);
        }
        self.warn_too_fast(&raw);

        let group_commit = self.group_commit()?;
        Ok(Report { place: self.place, warnings: self.warnings, raw, wal, group_commit })
    }

    fn group_commit(&self) -> CliResult<Vec<GroupCommit>> {
        self.progress.show(u64::from(self.weight), format_args!("group commit"));
        let quick = QUICK_GROUP_COMMIT / group_commit::WRITERS.len() as u32;
        let time = if self.full { self.each } else { self.each.min(quick) };
        group_commit::measure(&self.subdirectory("journal")?, self.segment_bytes, time, &self.stop)
    }

    /// Measures `cases` at each batch size, interleaved in short time slices.
    fn compare(&mut self, cases: &[Case]) -> CliResult<Vec<Measured>> {
        let file_bytes = (self.size / cases.len() as u64).next_multiple_of(LARGEST_BATCH as u64);
        let mut subjects = Vec::new();
        for case in cases {
            self.show(&[*case], "preparing");
            subjects.extend(self.prepare(*case, file_bytes)?);
        }

        let share = cases.iter().map(|case| case.weight()).sum();
        let mut results = Vec::new();
        for batch_bytes in BATCHES {
            self.show(cases, &human_size(batch_bytes as u64));
            let mut measured =
                subjects.iter_mut().map(|subject| self.begin(subject, batch_bytes)).collect::<CliResult<Vec<_>>>()?;

            let mut players = Vec::new();
            for (subject, rows) in subjects.iter_mut().zip(&mut measured) {
                players.push(Player { target: &mut subject.raw, figures: &mut rows.raw.figures });
                if let Some(log) = &mut subject.log
                    && let Some(row) = &mut rows.log
                {
                    players.push(Player { target: log, figures: &mut row.figures });
                }
            }

            // Limit each time slice to half a segment of writes, so that a log writes only to
            // segments that were zero-filled beforehand.
            let max_batches = self.segment_bytes / 2 / batch_bytes as u64;
            take_turns(players, self.time_for(share), max_batches, &self.stop, &mut rand::rng())?;
            self.weight_left -= share;
            results.extend(measured);
        }
        Ok(results)
    }

    /// Creates what is measured for `case`: a plain file, and also a log if graven's log supports
    /// the case's way of writing. Warns and returns `None` if the file system does not support the
    /// case's sync method.
    fn prepare(&mut self, case: Case, file_bytes: u64) -> CliResult<Option<Subject>> {
        let name = case.method.name();
        let dir = self.subdirectory(&format!("raw-{name}"))?;
        let Some(raw) = RawFile::make(dir, case.method, case.prepared, file_bytes, &self.stop)? else {
            self.warn(format!("{name} is not supported by this file system ({})", self.place.filesystem));
            return Ok(None);
        };

        let Some(sync) = case.log_sync() else { return Ok(Some(Subject { case, raw, log: None })) };
        let dir = self.subdirectory(&format!("log-{name}"))?;
        let log = LogTarget::make(&dir, sync, self.segment_bytes, &self.stop)?;
        Ok(Some(Subject { case, raw, log }))
    }

    /// Sets the batch size of the raw file and the log in `subject`. Returns an empty result row
    /// for each.
    fn begin(&mut self, subject: &mut Subject, batch_bytes: usize) -> CliResult<Measured> {
        let Case { method, prepared } = subject.case;
        subject.raw.begin(batch_bytes)?;
        if let Some(log) = &mut subject.log {
            log.begin(batch_bytes)?;
        }

        let written_bytes = subject.raw.written_bytes();
        if written_bytes != batch_bytes {
            let rounded = format!("a batch of {batch_bytes} bytes is rounded up to {written_bytes}");
            self.warn(format!("{} writes whole blocks here: {rounded}", method.name()));
        }

        let row = || Figures::new().map(|figures| Row { method, prepared, batch_bytes, figures });
        Ok(Measured { raw: row()?, log: subject.log.is_some().then(row).transpose()? })
    }

    fn show(&self, cases: &[Case], step: &str) {
        let what = match cases {
            [case] => format!("{} on {}", case.method.name(), case.prepared.name()),
            _ => "the methods of wal.sync".to_owned(),
        };
        self.progress.show(u64::from(self.weight - self.weight_left), format_args!("{what}: {step}"));
    }

    fn warn(&mut self, line: String) {
        if !self.warnings.contains(&line) {
            self.warnings.push(line);
        }
    }

    fn subdirectory(&self, name: &str) -> CliResult<PathBuf> {
        let dir = self.dir.join(name);
        std::fs::create_dir(&dir).map_err(|error| Failure::io(format_args!("create {}", dir.display()), &error))?;
        Ok(dir)
    }

    /// How long to measure the next batch size: `--seconds` for each file or log that is measured.
    /// `share` is the number of these files and logs. Without `--full`, the result is capped at a
    /// proportional part of the time left until the benchmark's deadline.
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
        let method = Method::Fdatasync;
        let prepared = Prepared::ZeroFill;
        let make = |writer| {
            let dir = self.subdirectory(&format!("writer-{writer}"))?;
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

/// One configuration to measure: a sync method, and the initial state of the file.
#[derive(Clone, Copy)]
struct Case {
    method: Method,
    prepared: Prepared,
}

impl Case {
    fn all() -> impl Iterator<Item = Case> {
        Method::ALL.into_iter().flat_map(|method| Prepared::ALL.map(|prepared| Case { method, prepared }))
    }

    /// The `wal.sync` setting under which graven's log uses this sync method and initial file
    /// state. `None` if the log never uses this combination.
    fn log_sync(self) -> Option<SyncMethod> {
        log::sync_method(self.method).filter(|_| self.prepared == Prepared::ZeroFill)
    }

    /// This case's relative share of the measuring time: 2 if both a raw file and a log are
    /// measured, 1 for a raw file alone.
    fn weight(self) -> u32 {
        if self.log_sync().is_some() { 2 } else { 1 }
    }
}

/// The raw file and, if applicable, the log on which one `Case` is measured.
struct Subject {
    case: Case,
    raw: RawFile,
    log: Option<LogTarget>,
}

/// The results for the raw file and the log of one `Case`, at one batch size.
struct Measured {
    raw: Row,
    log: Option<Row>,
}
