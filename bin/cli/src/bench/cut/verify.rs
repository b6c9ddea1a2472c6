//! `graven bench cut verify`: compares the lines of a run with what the disk has kept. It only
//! reads the log, and repairs nothing.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use graven_wal::{OpenError, inspect};

use super::directory::{RunDirectory, host};
use super::items::Item;
use super::judgement::{Judgement, Remains};
use super::lines::{Header, Witnessed};
use crate::error::{CliResult, Failure};
use crate::{Global, out};

/// After the power cut, check the log against the lines of `write`, which are read from stdin
#[derive(Debug, Args)]
#[command(after_help = "\
Example, on the second machine: ssh HOST graven bench cut verify --dir /var/lib/graven <acks

Results:
  held          exit 0  every acknowledged item is intact, and unsynced data was lost
  lost          exit 6  acknowledged items are missing or damaged
  inconclusive  exit 4  nothing was lost, not even unsynced data

The run's files are removed, unless the result is lost.")]
pub(super) struct Verify {
    /// The directory that `write` was given
    #[arg(long, value_name = "D", default_value = ".")]
    dir: PathBuf,
}

impl Verify {
    pub(super) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        if io::stdin().is_terminal() {
            return Err(Failure::usage("stdin is a terminal; pass the lines of `graven bench cut write`, as in <acks"));
        }
        let witnessed = Witnessed::read(io::stdin().lock())?;
        let header = &witnessed.header;

        let directory = RunDirectory::under(&self.dir)?;
        check_place(&directory, header)?;
        directory.check_unused()?;
        let has_files = check_run(&directory, header)?;
        if witnessed.foreign_lines > 0 {
            out::note(global, format_args!("ignored lines that are not from `write`: {}", witnessed.foreign_lines));
        }

        let judgement = Judgement::of(&witnessed, &read_remains(&directory, &witnessed)?);
        if judgement.is_loss() && directory.was_verified(header.run) {
            return Err(Failure::usage(format!(
                "run {} was verified before, which removed its files; begin a new one with `graven bench cut write`",
                header.run
            )));
        }

        if let Some(hazard) = &header.hazard {
            out::warn(format_args!(
                "during the run, {hazard}: a power failure can lose synced data, although a reset may not"
            ));
        }
        out::print_result(global, &judgement.json(), || judgement.text(header))?;

        if has_files && !judgement.is_loss() {
            directory.note_verified(header.run);
            if let Err(error) = directory.remove() {
                out::warn(format_args!("cannot remove {}: {error}", directory.path.display()));
            }
        }
        Ok(judgement.exit_code())
    }
}

/// Refuses a directory that is not where the run wrote.
fn check_place(directory: &RunDirectory, header: &Header) -> CliResult {
    let Header { path, mount_point, .. } = header;
    if directory.path.display().to_string() != *path {
        return Err(Failure::usage(format!(
            "the lines are from a run in {path} on the mount point {mount_point}, not in {}; give --dir as for `write`",
            directory.path.display()
        )));
    }
    if directory.mount_point.display().to_string() != *mount_point {
        return Err(Failure::usage(format!(
            "{path} was on the mount point {mount_point}, and is now on {}; mount the tested file system as before",
            directory.mount_point.display()
        )));
    }
    Ok(())
}

/// Refuses the lines of another run. Returns whether the directory has files of their run.
fn check_run(directory: &RunDirectory, header: &Header) -> CliResult<bool> {
    let Header { run, path, .. } = header;
    let refusal = match directory.run()? {
        Some(found) if found == *run => return Ok(true),
        Some(found) => {
            format!("the lines are from run {run}, but {path} holds another run, {found}; pass that run's lines")
        }
        // The host name is compared only here, because it may change when the machine restarts.
        None if header.host != host() => {
            format!(
                "the lines are from the host {}, and {path} on {} has no run; verify them there",
                header.host,
                host()
            )
        }
        None if header.file_system_id.is_some_and(|id| directory.file_system_id() != Some(id)) => {
            format!("{} holds another file system than during the run; mount the tested one there", header.mount_point)
        }
        None => return Ok(false),
    };
    Err(Failure::usage(refusal))
}

/// Finds the intact items in the log, and reads the control page.
fn read_remains(directory: &RunDirectory, witnessed: &Witnessed) -> CliResult<Remains> {
    let run = witnessed.header.run;
    let disk = directory.disk();
    let mut intact = BTreeSet::new();

    for entry in unless_damaged(directory, inspect::entries(&disk))?.into_iter().flatten() {
        let Some(entry) = unless_damaged(directory, entry)? else { continue };
        let Some(frame) = directory.unless_lost(inspect::frame(&disk, &entry))? else { continue };

        let number = entry.header.index;
        if frame.body().concat() == Item::of(run, number)?.body.concat() {
            intact.insert(number);
        }
    }
    Ok(Remains { intact, control: directory.read_control(run)? })
}

/// The result of an inspection; `None` if that part of the log is missing or damaged.
fn unless_damaged<T>(directory: &RunDirectory, inspected: Result<T, OpenError>) -> CliResult<Option<T>> {
    match inspected {
        Err(OpenError::Io { cause, .. }) => directory.unless_lost(Err(cause)),
        inspected => Ok(inspected.ok()),
    }
}
