//! Builds and runs the commands of mutants in a persistent copy of the sources.
//!
//! A failure counts only if the mutant causes it. So a test must first pass without the mutant, and
//! the seed that finds a violation must have none in the unchanged simulator.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{self, ExitStatus};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::fs::{FlockOperation, flock};

use crate::Result;
use crate::command::{self, Target};
use crate::mutant::Mutant;
use crate::tree::{Files, Sources};

pub(crate) struct Runner<'a> {
    sources: &'a Sources,
    /// Contains the copy of the sources, its target directory, and the logs.
    directory: PathBuf,
    timeout: Duration,
    /// Keeps other runs out of the directory.
    _lock: File,
}

/// The reference without a mutant, for the mutants of one target.
pub(crate) enum Baseline {
    /// A copy of the unchanged simulator.
    Simulator(Program),
    /// Whether the tests pass, by their arguments.
    Tests(BTreeMap<Vec<String>, Result<()>>),
}

impl<'a> Runner<'a> {
    pub(crate) fn new(sources: &'a Sources, directory: &Path, timeout: Duration) -> Result<Runner<'a>> {
        let prepare = || -> io::Result<File> {
            fs::create_dir_all(directory.join("tree"))?;
            fs::create_dir_all(directory.join("logs"))?;
            let lock = File::create(directory.join("lock"))?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                eprintln!("waiting for another run in {}", directory.display());
                flock(&lock, FlockOperation::LockExclusive)?;
            }
            Ok(lock)
        };
        let lock = prepare().map_err(|error| format!("cannot prepare {}: {error}", directory.display()))?;
        Ok(Runner { sources, directory: directory.to_owned(), timeout, _lock: lock })
    }

    /// Builds the common target of `group` from the unchanged sources, and runs its tests.
    pub(crate) fn baseline(&self, group: &[Mutant]) -> Result<Baseline> {
        let log_of = |mutant: &Mutant| self.log(&format!("{}.baseline", mutant.name));
        let program = self.build(&group[0].command.target, &Files::new(), &log_of(&group[0]));
        let program = program.map_err(|error| format!("without the mutant, {error}"))?;
        if group[0].command.is_simulator() {
            let path = self.directory.join("sim");
            fs::copy(&program.path, &path).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            return Ok(Baseline::Simulator(Program { path, ..program }));
        }
        let mut results = BTreeMap::new();
        for mutant in group {
            let arguments = &mutant.command.arguments;
            results.entry(arguments.clone()).or_insert_with(|| {
                let log = log_of(mutant);
                let (status, output) = self.run(&program, arguments, &log)?;
                if status.success() && command::tests_passed(&output) {
                    return Ok(());
                }
                Err(format!("the test does not exist, or fails without the mutant; see {}", log.display()))
            });
        }
        Ok(Baseline::Tests(results))
    }

    /// Runs a mutant. Returns how it was found, or why it was not.
    pub(crate) fn find(&self, mutant: &Mutant, baseline: &Baseline) -> Result<String> {
        if let Baseline::Tests(results) = baseline {
            results[&mutant.command.arguments].clone()?;
        }
        let began = Instant::now();
        let log = self.log(&mutant.name);
        let program = self.build(&mutant.command.target, &mutant.diff.apply(self.sources)?, &log)?;
        let built = Instant::now();
        let (status, output) = self.run(&program, &mutant.command.arguments, &log)?;
        let finder = match (baseline, command::violation(&output)) {
            (Baseline::Simulator(unchanged), Some((seed, property))) => {
                self.confirm_violation(mutant, unchanged, seed, property)?;
                format!("seed {seed}, {property}")
            }
            (Baseline::Tests(_), _) if !mutant.found_by.is_empty() => match command::search_violation(&output) {
                Some(property) if mutant.found_by == [property] => format!("the search, {property}"),
                _ => {
                    return Err(format!(
                        "the search found no violation of {}; see {}",
                        mutant.found_by[0],
                        log.display()
                    ));
                }
            },
            (Baseline::Tests(_), _) if status.code() == Some(TEST_FAILED) => "its test".to_owned(),
            _ => return Err(format!("the command found nothing ({status}); see {}", log.display())),
        };
        Ok(format!("found by {finder} (build {:.1?}, run {:.1?})", built - began, built.elapsed()))
    }

    /// Checks that the violated property is an expected one, and that the mutant is the cause.
    fn confirm_violation(&self, mutant: &Mutant, unchanged: &Program, seed: u64, property: &str) -> Result<()> {
        if !mutant.found_by.iter().any(|expected| expected == property) {
            return Err(format!("seed {seed} violates {property}, not one of {}", mutant.found_by.join(", ")));
        }
        let log = self.log(&format!("{}.baseline", mutant.name));
        let (_, output) = self.run(unchanged, &mutant.command.arguments_for_seed(seed), &log)?;
        if !command::is_clean(&output) {
            return Err(format!("seed {seed} fails without the mutant, too; see {}", log.display()));
        }
        Ok(())
    }

    fn build(&self, target: &Target, changed: &Files, log: &Path) -> Result<Program> {
        let tree = self.directory.join("tree");
        self.sources.sync(changed, &tree).map_err(|error| format!("cannot update {}: {error}", tree.display()))?;
        let mut cargo = process::Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.arg("--quiet");
        match target {
            Target::Simulator(selection) => cargo.arg("build").args(selection),
            Target::Test(selection) => cargo.args(["test", "--no-run"]).args(selection),
        };
        cargo.args(["--profile", "mutant", "--message-format", "json-render-diagnostics"]);
        cargo.current_dir(&tree).env("CARGO_TARGET_DIR", self.directory.join("target")).env("CARGO_INCREMENTAL", "1");
        let built = File::create(log).and_then(|log| cargo.stderr(log).output());
        let built = built.map_err(|error| format!("cargo cannot be run: {error}"))?;
        if !built.status.success() {
            return Err(format!("the build fails; see {}", log.display()));
        }
        let messages = String::from_utf8_lossy(&built.stdout);
        let mut programs = messages.lines().filter_map(|message| Program::of_message(message, target));
        match (programs.next(), programs.next()) {
            (Some(program), None) => Ok(program),
            _ => Err("the command does not select exactly one program".to_owned()),
        }
    }

    /// Runs a program within the time limit. Returns its status and its output, which is also in
    /// `log`.
    fn run(&self, program: &Program, arguments: &[String], log: &Path) -> Result<(ExitStatus, String)> {
        let run = || -> io::Result<Option<(ExitStatus, String)>> {
            let file = File::create(log)?;
            let mut command = process::Command::new(&program.path);
            command.args(arguments).current_dir(&program.package).env_remove("GRAVEN_LONG");
            let mut child = command.stdout(file.try_clone()?).stderr(file).spawn()?;
            let began = Instant::now();
            while began.elapsed() < self.timeout {
                if let Some(status) = child.try_wait()? {
                    return Ok(Some((status, String::from_utf8_lossy(&fs::read(log)?).into_owned())));
                }
                thread::sleep(POLL_INTERVAL);
            }
            child.kill()?;
            child.wait()?;
            Ok(None)
        };
        let ended = run().map_err(|error| format!("cannot run {}: {error}", program.path.display()))?;
        ended.ok_or_else(|| format!("the command did not end within {:?}; see {}", self.timeout, log.display()))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.join("logs").join(format!("{name}.log"))
    }
}

/// An executable that cargo has built.
pub(crate) struct Program {
    path: PathBuf,
    /// The directory of its package, in which cargo would run it.
    package: PathBuf,
}

impl Program {
    /// The program in one of cargo's JSON messages, unless it is only a dependency of a test.
    fn of_message(message: &str, target: &Target) -> Option<Program> {
        let message: serde_json::Value = serde_json::from_str(message).ok()?;
        if message["profile"]["test"] != matches!(target, Target::Test(_)) {
            return None;
        }
        let package = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
        Some(Program { path: message["executable"].as_str()?.into(), package })
    }
}

/// The exit code of a test program in which a test failed.
const TEST_FAILED: i32 = 101;
/// Short compared with the fastest command.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
