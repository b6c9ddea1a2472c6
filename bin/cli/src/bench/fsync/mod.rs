//! `graven bench fsync`: measures each way to make writes durable on this disk, and compares the
//! results with graven's log.
//!
//! All files are in a new directory under `--dir`, which is removed afterwards unless the process
//! is killed. The logs and raw files of all values of `wal.sync` take turns in short time slices,
//! so that other load on the machine affects all alike. Then the default log writes alone. Every
//! reported rate is work divided by time; medians only compare the methods.
//!
//! `docs/operate/disk.md` explains the verdict to users.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::task;
use graven_node::internals::Volume;
use graven_wal::{Disk, RealDisk, SyncMethod};

use self::assessment::{Assessment, Fall, is_steady};
use self::durability::{Durability, Evidence, FlushCount, TOO_GOOD};
use self::group_commit::GroupCommit;
use self::log::LogTarget;
use self::measure::{Figures, Stop, Target, interrupted};
use self::probe::{PROBE, Probe};
use self::raw::{Method, Prepared, RawFile};
use self::series::{Group, Series, TimeLimit};
use self::show::{Pair, Report, Row};
use self::suitability::Suitability;
use self::verdict::{Sample, Verdict};
use super::{median, place};
use crate::context::Signals;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::human_size;
use crate::progress::Progress;
use crate::scratch::Scratch;
use crate::{Global, context, out};

mod all_syncs;
mod assessment;
mod durability;
#[cfg(test)]
mod emulated_disks;
mod group_commit;
mod log;
mod measure;
mod probe;
mod raw;
mod series;
mod show;
mod suitability;
mod turns;
mod verdict;

/// Measure the syncs of this disk, raw and through graven's log
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench fsync --dir /var/lib/graven\n\nWithout --full: the methods of wal.sync, on a zero-filled file and in graven's log, and group commit with 1 to 64 writers, in less than 20 s unless syncs take over 50 ms.\nThe output begins with a verdict: whether the disk suits a node, its synced appends a second, its slowest syncs, whether its rate fell, the wal.sync to choose, and what the kernel shows of their durability. `graven bench cut` tests that.\nEach rate is work divided by time. If one may be off by more than a fifth, the output says that the run was too short.\nThe methods take turns, and a change is advised only if its gain exceeds both 15 % and the spread between rounds.\nThe files are new, take up to 1.4 GiB by default, and are removed afterwards."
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
    /// zero-filled files, raw only. The rates are those of one writer
    #[arg(long, value_name = "N", conflicts_with = "full", value_parser = clap::value_parser!(u32).range(1..=64))]
    writers: Option<u32>,
    /// The total size of the raw files that are measured together
    #[arg(long, value_name = "BYTES", default_value = "256M", value_parser = graven_node::config::parse_size)]
    size: u64,
    /// Seconds for each method and batch size; without --full or --writers, limited to 20 s in
    /// total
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
/// The ratio of `--size` to the segment size.
const SIZE_PER_SEGMENT: u64 = 4;
/// Number of segments for which each measured log needs disk space: the active segment, the
/// segments written in one time slice, and the preallocated spare segments.
const LOG_SEGMENTS: u64 = 6;
/// Duration of a run without `--full`, including the preparation of files. The rest of the
/// promised 20 s is for a sync that is late, and for removing the files.
const QUICK: Duration = Duration::from_secs(17);
/// The part of [`QUICK`] that measures group commit.
const QUICK_GROUP_COMMIT: Duration = Duration::from_millis(2100);
/// Bytes for each sync while files are prepared. These syncs count towards the longest one, so they
/// are smaller than a node's largest batch.
const PREPARATION_SYNC_BYTES: u64 = 4 << 20;
/// The default log's segments stay this many times larger. The verdict rests on that log, and each
/// new segment costs it a sync.
const DEFAULT_SEGMENT_FACTOR: u64 = 4;
/// The longest time for which `--writers` measures the smallest batch once more at its end.
const REPEAT_MAX: Duration = Duration::from_secs(5);
const LONGER_RUN: &str = "--writers 1 with more --seconds measures for longer";

impl Fsync {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, async {
            if !self.dir.is_dir() {
                return Err(Failure::usage(format!("--dir {}: there is no such directory", self.dir.display())));
            }
            let mut signals = Signals::install_with_hangup()?;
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
    let volume = Volume::of(dir);
    (place::describe(&volume), place::warnings(&volume))
}

/// The state of one run of the benchmark, which runs on a blocking thread.
struct Session {
    /// `--dir` as an absolute path.
    measured_dir: PathBuf,
    /// The temporary directory for all files.
    dir: PathBuf,
    volume: Volume,
    full: bool,
    writers: Option<u32>,
    size: u64,
    /// The segment size of the log with the default method. The other logs' follows from `size`.
    default_segment_bytes: u64,
    each: Duration,
    began: Instant,
    warnings: Vec<String>,
    stop: Stop,
    /// The cases (sync method and initial file state) to measure, in groups. Groups run in
    /// sequence; the cases of a group are interleaved.
    plan: Vec<Vec<Case>>,
    progress: Progress,
    steps_done: u64,
}

impl Session {
    fn new(bench: &Fsync, dir: PathBuf, stop: Stop, global: &Global) -> CliResult<Session> {
        let volume = Volume::of(&bench.dir);
        let mut warnings = place::warnings(&volume);
        warnings.extend(place::busy());

        // No disk is as large as the upper bound, which keeps the sums below from overflowing.
        let mut size = bench.size.clamp(MIN_SIZE_BYTES, 1 << 62).next_multiple_of(MIN_SIZE_BYTES);
        if bench.size < MIN_SIZE_BYTES {
            warnings.push(format!("--size is less than {0}: {0} are used", human_size(MIN_SIZE_BYTES)));
        }
        let free = RealDisk::open(&dir).free_bytes().map_err(|error| Failure::io("read the free space", &error))?;
        // A file system in memory has no direct I/O, and so one log fewer.
        let logs = Method::OF_LOG.len() as u64 - u64::from(matches!(volume.filesystem(), "tmpfs" | "ramfs"));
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

        // The logs come last, so that the verdict sees the disk after the longest load.
        let (of_logs, others): (Vec<Case>, Vec<Case>) = Case::all().partition(|case| case.log_sync().is_some());
        let mut plan = Vec::new();
        if bench.full {
            plan.extend(others.into_iter().map(|case| vec![case]));
        }
        plan.push(of_logs);
        // Each group has a step for each batch size, and so has the default log alone.
        let steps = (plan.len() + 1) * BATCHES.len();

        Ok(Session {
            measured_dir: bench.dir.canonicalize().unwrap_or_else(|_| bench.dir.clone()),
            dir,
            volume,
            full: bench.full,
            writers: bench.writers,
            size,
            default_segment_bytes: segment_bytes(size),
            each: Duration::from_secs_f64(bench.seconds),
            began: Instant::now(),
            warnings,
            stop,
            plan,
            progress: Progress::new(global, steps as u64, "{bar:30} {pos}/{len} {msg}"),
            steps_done: 0,
        })
    }

    fn measure(mut self) -> CliResult<Report> {
        all_syncs::begin();
        let start = self.start()?;
        if let Some(writers) = self.writers {
            return self.together(start, writers);
        }

        self.progress.show(0, "group commit");
        let limit = self.time_limit(QUICK_GROUP_COMMIT);
        let group_commit =
            group_commit::measure(&self.subdirectory("journal")?, segment_bytes(self.size), limit, &self.stop)?;
        if !self.full {
            self.fit_size_to_speed()?;
        }

        let mut groups = Vec::new();
        for cases in std::mem::take(&mut self.plan) {
            self.clear()?;
            groups.push(self.compare(&cases)?);
        }
        Ok(self.report(start, &groups, group_commit))
    }

    fn start(&self) -> CliResult<Start> {
        let mut probe = Probe::create(self.subdirectory("start")?, segment_bytes(self.size), &self.stop)?;
        let bulk_rate = probe.bulk_rate()?;
        Ok(Start { bulk_rate, flushes: probe.count_flushes(&self.volume.drives)? })
    }

    /// `--seconds` for each measurement. Without `--full`, all must end `quick` after the start.
    fn time_limit(&self, quick: Duration) -> TimeLimit {
        TimeLimit { each: self.each, deadline: (!self.full).then(|| self.began + quick) }
    }

    /// Shrinks the segments to what the disk writes and syncs in [`PROBE`], so that the files are
    /// prepared in time. Preparing them takes up to 25 times `PROBE`.
    fn fit_size_to_speed(&mut self) -> CliResult {
        let wished = segment_bytes(self.size);
        if wished == MIN_SIZE_BYTES {
            return Ok(());
        }
        let bulk_rate = Probe::create(self.subdirectory("probe")?, wished, &self.stop)?.bulk_rate()?;
        let affordable = (bulk_rate * PROBE.as_secs_f64()) as u64 * LARGEST_BATCH as u64;

        if affordable < wished {
            self.size = (affordable * SIZE_PER_SEGMENT).max(MIN_SIZE_BYTES);
            self.default_segment_bytes = wished.min(DEFAULT_SEGMENT_FACTOR * segment_bytes(self.size));
            self.warnings.push(format!(
                "to end in time, the raw files have only {} and the segments {} to {}, which slows the logs' large batches; --full keeps --size",
                human_size(self.size),
                human_size(segment_bytes(self.size)),
                human_size(self.default_segment_bytes),
            ));
        }
        Ok(())
    }

    /// Measures `cases` at each batch size, interleaved in short time slices.
    fn compare(&mut self, cases: &[Case]) -> CliResult<Compared> {
        let what = match cases {
            [case] => format!("{} on {}", case.method.name(), case.prepared.name()),
            _ => "the methods of wal.sync".to_owned(),
        };
        self.progress.show(self.steps_done, format_args!("{what}: preparing"));
        let file_bytes = (self.size / cases.len() as u64).next_multiple_of(LARGEST_BATCH as u64);
        let mut subjects = Vec::new();
        for case in cases {
            subjects.extend(self.prepare(*case, file_bytes)?);
        }

        // Limit each turn to half a segment of writes, so that a log writes only to segments that
        // were zero-filled beforehand.
        let mut group = Group { targets: Vec::new(), default_log: None, max_turn_bytes: segment_bytes(self.size) / 2 };
        let mut members = Vec::new();
        for Subject { case, raw, log } in &mut subjects {
            let mut member = Member { case: *case, raw: group.targets.len(), log: None };
            group.targets.push(raw);
            if let Some(log) = log {
                member.log = Some(group.targets.len());
                group.targets.push(log);
            }
            if case.method == Method::OF_LOG[0] {
                group.default_log = member.log;
            }
            members.push(member);
        }

        let series = group.measure(self.time_limit(QUICK), &self.stop, &mut rand::rng(), |batch_bytes| {
            self.progress.show(self.steps_done, format_args!("{what}: {}", human_size(batch_bytes as u64)));
            self.steps_done += 1;
        })?;
        Ok(Compared { members, series })
    }

    /// Creates what is measured for `case`: a plain file, and also a log if graven's log supports
    /// the case's way of writing. Warns and returns `None` if the file system does not support the
    /// case.
    fn prepare(&mut self, case: Case, file_bytes: u64) -> CliResult<Option<Subject>> {
        let name = case.method.name();
        if case.method == Method::DirectDsync
            && case.prepared == Prepared::Fallocate
            && self.volume.filesystem() == "btrfs"
        {
            self.warn(format!("{name} is not measured after fallocate: a power cut could then make btrfs unmountable"));
            return Ok(None);
        }

        let dir = self.subdirectory(&format!("raw-{name}"))?;
        let Some(raw) = RawFile::make(dir, case.method, case.prepared, file_bytes, &self.stop)? else {
            self.warn(format!("{name} is not supported by this file system ({})", self.volume.filesystem()));
            return Ok(None);
        };
        for batch_bytes in BATCHES {
            let written_bytes = raw.written_bytes(batch_bytes);
            if written_bytes != batch_bytes {
                let rounded = format!("a batch of {batch_bytes} bytes is rounded up to {written_bytes}");
                self.warn(format!("{name} writes whole blocks here: {rounded}"));
            }
        }

        let Some(sync) = case.log_sync() else { return Ok(Some(Subject { case, raw, log: None })) };
        let dir = self.subdirectory(&format!("log-{name}"))?;
        let is_default = case.method == Method::OF_LOG[0];
        let segment_bytes = if is_default { self.default_segment_bytes } else { segment_bytes(self.size) };
        let log = LogTarget::make(&dir, sync, segment_bytes, &self.stop)?;
        Ok(Some(Subject { case, raw, log }))
    }

    /// Judges the results, and arranges them in rows by method, initial file state and batch size.
    fn report(mut self, start: Start, groups: &[Compared], group_commit: Vec<GroupCommit>) -> Report {
        let group_syncs: Vec<_> = group_commit.iter().map(GroupCommit::syncs).collect();
        let all_series: Vec<_> = groups.iter().flat_map(|group| &group.series).collect();
        let assessment = Assessment::of(start.bulk_rate, &group_syncs, &all_series).with_all(all_syncs::so_far());
        if assessment.is_too_short_for_tables {
            self.warn_too_short();
        }

        let mut members = Vec::new();
        for group in groups {
            members.extend(group.members.iter().map(|member| (member, &group.series)));
        }
        members.sort_by_key(|(member, _)| (member.case.method, member.case.prepared));

        let mut raw = Vec::new();
        let mut wal = Vec::new();
        let mut log_samples = Vec::new();
        for (member, all_sizes) in members {
            let Case { method, prepared } = member.case;
            for series in all_sizes {
                let batch_bytes = series.batch_bytes;
                let row = |at| Row { method, prepared, batch_bytes, figures: assessment.reported(series, at).clone() };
                let sample = |at: usize| Sample { method, rates: series.turns[at].slice_rates() };

                if let Some(log) = member.log {
                    wal.push(Pair { log: row(log), raw_row: raw.len() });
                    log_samples.push(sample(log));
                }
                raw.push(row(member.raw));
            }
        }
        self.warn_too_fast(&raw);

        let suitability = groups.last().and_then(|logs| Suitability::of(&logs.series, assessment));
        let verdict = suitability.map(|suitability| self.verdict(start.flushes, &raw, &log_samples, suitability));
        Report { volume: self.volume, warnings: self.warnings, raw, wal, group_commit, verdict }
    }

    fn verdict(&self, flushes: Option<FlushCount>, raw: &[Row], log: &[Sample], suitability: Suitability) -> Verdict {
        // The median ignores stalls, so syncs that only reach a cache show on a throttled disk too.
        let fastest = raw.iter().map(|row| median(row.figures.slice_rates())).fold(0.0, f64::max);
        let durability = Durability::of(Evidence::of(&self.volume, flushes), fastest);
        Verdict::of(self.measured_dir.clone(), log, suitability, durability)
    }

    fn warn_too_short(&mut self) {
        self.warn(format!(
            "the run was too short for a disk this uneven: rates in the tables may be off by more than a fifth; \
             {LONGER_RUN}"
        ));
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

    /// Measures `writers` threads that write and sync at the same time, each to its own file.
    fn together(mut self, start: Start, writers: u32) -> CliResult<Report> {
        let method = Method::Fdatasync;
        let prepared = Prepared::ZeroFill;
        let make = |writer| {
            let dir = self.subdirectory(&format!("writer-{writer}"))?;
            RawFile::make(dir, method, prepared, self.size / u64::from(writers), &self.stop)
        };
        let mut files = (0..writers).filter_map(|writer| make(writer).transpose()).collect::<CliResult<Vec<_>>>()?;

        let mut raw = Vec::new();
        let mut are_steady = true;
        for batch_bytes in BATCHES {
            let of_each = self.write_together(&mut files, batch_bytes, self.each)?;
            are_steady &= of_each.iter().all(is_steady);
            raw.push(Row { method, prepared, batch_bytes, figures: Figures::sum(&of_each)? });
        }
        // Without this repetition, a disk that begins to throttle would look slow for large
        // batches.
        let repeated = Figures::sum(&self.write_together(&mut files, BATCHES[0], self.each.min(REPEAT_MAX))?)?;

        let rows = Vec::from_iter(raw.iter().map(|row| &row.figures));
        let assessment = Assessment::of_writers(start.bulk_rate / f64::from(writers), &rows, &repeated, are_steady);
        if !are_steady {
            self.warn_too_short();
        }
        if let Some(Fall { from, to, unit }) = assessment.fall {
            self.warn(format!(
                "the rate fell during the run, from {from:.0} to {to:.0} {unit}: the disk began to throttle, or \
                 other load began"
            ));
        }
        if writers > 1 {
            self.warn(format!("the rates are those of one writer; the disk does {writers} times as much"));
        }

        // If the rate fell, only the final measurement shows the lasting speed of single appends.
        let single = if assessment.fall.is_some() { &repeated } else { rows[0] };
        let suitability =
            Suitability::of_writers(single, rows[BATCHES.len() - 1], assessment.with_all(all_syncs::so_far()));
        let verdict = Some(self.verdict(start.flushes, &raw, &[], suitability));
        Ok(Report {
            volume: self.volume,
            warnings: self.warnings,
            raw,
            wal: Vec::new(),
            group_commit: Vec::new(),
            verdict,
        })
    }

    /// Writes to each file on a thread of its own, and returns the results of each.
    fn write_together(&self, files: &mut [RawFile], batch_bytes: usize, time: Duration) -> CliResult<Vec<Figures>> {
        let work = |file: &mut RawFile| {
            let mut figures = Figures::new()?;
            file.begin(batch_bytes)?;
            figures.run(file, time, &self.stop)?;
            Ok(figures)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = files.iter_mut().map(|file| scope.spawn(|| work(file))).collect();
            let ended = |_| Err(Failure::internal("the thread of a writer panicked"));
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(ended)).collect()
        })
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
    (size / SIZE_PER_SEGMENT).clamp(MIN_SIZE_BYTES, SEGMENT_BYTES)
}

/// What a run has found in its first moments, before it could use up a burst credit.
#[derive(Clone, Copy)]
struct Start {
    /// The syncs per second of the largest batch.
    bulk_rate: f64,
    flushes: Option<FlushCount>,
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
}

/// The raw file and, if applicable, the log on which one `Case` is measured.
struct Subject {
    case: Case,
    raw: RawFile,
    log: Option<LogTarget>,
}

/// The results of cases that were measured together.
struct Compared {
    members: Vec<Member>,
    series: Vec<Series>,
}

/// A case, with the indexes of its raw file and its log in [`Series::turns`].
struct Member {
    case: Case,
    raw: usize,
    log: Option<usize>,
}
