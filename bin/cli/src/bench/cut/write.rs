//! `graven bench cut write`: appends items to a log as a node does, and prints a line for each
//! after its sync.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use graven_node::internals::Mount;
use graven_wal::housekeeping::Housekeeping;
use graven_wal::{AppendError, CreateError, Identity, LogBase, OpenError, Options, RealDisk, SyncMethod, Wal};
use serde::{Deserialize, Serialize};

use super::KEPT_ITEMS;
use super::directory::{Control, RunDirectory, host};
use super::items::Item;
use super::lines::{Ack, Header, RunId, VERSION};
use crate::Global;
use crate::bench::log::{log_failure, records_after};
use crate::bench::place;
use crate::error::{CliResult, ErrorCode, Failure, stdout_failed};
use crate::out::{self, Out};

/// Write and sync until the power is cut, and print a line for each synced item
#[derive(Debug, Args)]
#[command(after_help = "\
Example, on a second machine: ssh HOST graven bench cut write --dir /var/lib/graven >acks

The files are in D/graven-cut, and take less than 256 MB. The command also ends when stdout is closed.")]
pub(super) struct Write {
    /// A directory on the disk to test
    #[arg(long, value_name = "D", default_value = ".")]
    dir: PathBuf,
    /// The sync method, as the setting wal.sync
    #[arg(long, value_name = "METHOD", default_value = "fdatasync")]
    sync: SyncSetting,
    /// End after this many seconds, if no power cut comes
    #[arg(long, value_name = "T", default_value_t = 600.0, value_parser = parse_seconds)]
    seconds: f64,
}

/// The values of `wal.sync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SyncSetting {
    Fdatasync,
    Dsync,
    Direct,
    None,
}

/// Small segments, so that many cuts meet a rotation or a release. One holds about 250 items.
const SEGMENT_BYTES: u64 = 256 << 10;
/// The least time between two syncs. It keeps a fast disk from writing [`KEPT_ITEMS`] items while
/// their lines are still on the way to the witness.
const PACE: Duration = Duration::from_millis(1);
/// Batches have 1 to this many items in turn.
const BATCH_ITEMS_MAX: u64 = 3;
/// After this many batches the writer pauses for [`IDLE`], as a node's load does now and then.
const IDLE_EVERY: u64 = 200;
/// Long enough for the log to write a sync point.
const IDLE: Duration = Duration::from_millis(10);
/// One day.
const SECONDS_MAX: f64 = 86_400.0;

impl Write {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        if !self.dir.is_dir() {
            return Err(Failure::usage(format!("--dir {}: there is no such directory", self.dir.display())));
        }
        let directory = RunDirectory::under(&self.dir)?;
        check_stdout(&directory)?;
        for warning in place::warnings(&directory.volume) {
            out::warn(warning);
        }

        directory.create()?;
        let mut writer = Writer::begin(&directory, self.sync).inspect_err(|_| {
            // No line was printed, so nobody could verify these files. Best effort.
            let _ = directory.remove();
        })?;
        out::note(
            global,
            format_args!("writing in {} for {} s: cut the power now", directory.path.display(), self.seconds),
        );

        writer.write_for(Duration::from_secs_f64(self.seconds))?;
        out::note(global, "no power cut came in time; `graven bench cut verify` removes the files");
        Ok(())
    }
}

/// Refuses a stdout whose lines would share the fate of the log.
fn check_stdout(directory: &RunDirectory) -> CliResult {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|stdout| File::from(stdout).metadata());
    let stdout = stdout.map_err(|error| stdout_failed(&error))?;

    // Each subvolume of btrfs has a device number of its own, so the mounts are compared too.
    let has_same_device = fs::metadata(&directory.parent).is_ok_and(|dir| dir.dev() == stdout.dev());
    let mounts = Mount::of(Path::new("/proc/self/fd/1")).zip(directory.volume.mount.as_ref());
    let has_same_mount = mounts.is_some_and(|(of_stdout, tested)| of_stdout.number == tested.number);
    if stdout.is_file() && (has_same_device || has_same_mount) {
        return Err(Failure::usage(format!(
            "stdout is a file on the tested file system, which would lose the lines together with the data; keep \
             them on a second machine: ssh HOST graven bench cut write --dir {} >acks",
            directory.parent.display()
        )));
    }

    // A stdout that was closed at the start is /dev/null too.
    if stdout.file_type().is_char_device() && fs::metadata("/dev/null").is_ok_and(|null| null.rdev() == stdout.rdev()) {
        out::warn("stdout is closed or /dev/null, and this run cannot be verified without its lines");
    }
    Ok(())
}

struct Writer<'a> {
    /// Dropped before `wal`, so that a running deletion ends before the directory is unlocked.
    housekeeping: Housekeeping<AppendError>,
    wal: Wal<RealDisk>,
    control: Control,
    directory: &'a RunDirectory,
    run: RunId,
    began: Instant,
    out: Out,
}

impl Writer<'_> {
    /// Durably creates the run's files in an empty directory, and prints the first line.
    fn begin(directory: &RunDirectory, sync: SyncSetting) -> CliResult<Writer<'_>> {
        let run = RunId(rand::random());
        let wal = create_log(directory, run, sync)?;
        let control = directory.create_control(run)?;

        let mut out = Out::stdout()?;
        out.json(&Header {
            version: VERSION,
            run,
            host: host(),
            path: directory.path.display().to_string(),
            mount_point: directory.mount_point.display().to_string(),
            file_system_id: directory.file_system_id(),
            sync,
            hazard: directory.volume.hazard.as_ref().map(ToString::to_string),
        })?;

        let began = Instant::now();
        Ok(Writer { housekeeping: Housekeeping::new(began), wal, control, directory, run, began, out })
    }

    fn write_for(&mut self, time: Duration) -> CliResult {
        for batch in 1_u64.. {
            let next_due = Instant::now() + PACE;
            self.write_batch(1 + batch % BATCH_ITEMS_MAX)?;
            self.keep_house().map_err(|error| self.failure(error))?;
            if self.began.elapsed() >= time {
                break;
            }

            if batch.is_multiple_of(IDLE_EVERY) {
                std::thread::sleep(IDLE);
                self.housekeeping.on_idle(&mut self.wal, Instant::now()).map_err(|error| self.failure(error))?;
            }
            std::thread::sleep(next_due.saturating_duration_since(Instant::now()));
        }
        self.housekeeping.wait_for_deletion().map_err(|error| self.failure(error))
    }

    /// Appends `count` items with one sync, and then prints their lines.
    fn write_batch(&mut self, count: u64) -> CliResult {
        let mut tail = self.wal.tail();
        let numbers = tail.index + 1..=tail.index + count;
        let mut frames = Vec::new();
        for number in numbers.clone() {
            let item = Item::of(self.run, number)?;
            let frame = records_after(&tail, 1, item.body, item.body_crc);
            tail = LogBase::after(frame.header());
            frames.push(frame);
        }

        self.wal.append(&frames).and_then(|()| self.wal.sync()).map_err(|error| self.failure(error))?;
        let synced_at = Instant::now();
        let bytes: usize = frames.iter().map(graven_frame::Frame::encoded_len).sum();
        self.housekeeping.note_write(&self.wal, bytes as u64, synced_at);

        // The control page comes first. If only this process dies, the page must not lag behind
        // the lines, which would look like a power cut.
        self.control.set(tail.index).map_err(|error| self.directory.failure("write the control page in", &error))?;
        let ms = (synced_at - self.began).as_millis() as u64;
        for item in numbers {
            self.out.json(&Ack { run: self.run, item, ms })?;
        }
        Ok(())
    }

    /// Releases old segments and prepares new ones, as a node does between two batches.
    fn keep_house(&mut self) -> Result<(), AppendError> {
        self.wal.release_from_now((self.wal.last_index() + 1).saturating_sub(KEPT_ITEMS));

        let now = Instant::now();
        self.housekeeping.poll_deletion(now)?;
        if !self.housekeeping.is_deleting()
            && self.wal.is_deletion_due()
            && let Some(deletion) = self.wal.begin_deletion()?
        {
            self.housekeeping.start_deletion(move |freeing| deletion.run(|file| freeing.free(file)), now)?;
        }

        while self.housekeeping.is_behind() {
            self.housekeeping.prepare(&mut self.wal, Instant::now())?;
        }
        Ok(())
    }

    fn failure(&self, error: AppendError) -> Failure {
        let AppendError::DiskFull { .. } = error else { return log_failure(&error) };
        let message = format!(
            "the disk of {} is full; remove this run with `graven bench cut verify`, and make room for 16 MB",
            self.directory.path.display()
        );
        Failure::new(ErrorCode::DiskFull, message)
    }
}

fn create_log(directory: &RunDirectory, run: RunId, sync: SyncSetting) -> CliResult<Wal<RealDisk>> {
    let sync = match sync {
        SyncSetting::Fdatasync => SyncMethod::Fdatasync,
        SyncSetting::Dsync => SyncMethod::Dsync,
        SyncSetting::Direct => SyncMethod::Direct,
        SyncSetting::None => SyncMethod::UnsafeNone,
    };
    // Recycle no more segments than are prepared, so that a run both reuses and deletes files.
    let options = Options {
        segment_bytes: SEGMENT_BYTES,
        sync,
        prepared_segments: 2,
        recycled_segments: 2,
        ..Options::default()
    };
    let identity = Identity { cluster: run.0.into(), node: 1, incarnation: 1 };

    Wal::create(directory.disk(), identity, options.clone(), &[]).map_err(|error| match error {
        CreateError::Config { why, .. } => {
            Failure::usage(format!("--sync does not suit {}: {why}", directory.parent.display()))
        }
        CreateError::Io { cause, .. } => directory.failure("create a log in", &cause),
        error => log_failure(&error),
    })?;
    match Wal::open(directory.disk(), options) {
        Ok((wal, _)) => Ok(wal),
        Err(OpenError::Io { cause, .. }) => Err(directory.failure("open the log in", &cause)),
        Err(error) => Err(log_failure(&error)),
    }
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    crate::bench::parse_seconds_up_to(text, SECONDS_MAX)
}
