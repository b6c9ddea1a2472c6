//! Proves that the tests can fail: `cargo run --release -p graven-tests --bin mutants -- --all`.
//!
//! A mutant is a deliberate bug, `tests/mutants/NAME.diff`. This program applies it to a copy of
//! the source tree, and runs the command that its head names. See `tests/README.md`.

mod command;
mod diff;
mod mutant;
mod runner;
mod tree;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Parser};
use graven_tests::rng::Rng;

use crate::mutant::Mutant;
use crate::runner::Runner;
use crate::tree::Sources;

#[derive(Debug, Parser)]
#[command(about = "Applies deliberate bugs to a copy of the sources; exits with 0 if the tests find all of them")]
#[command(group(ArgGroup::new("selection").required(true).args(["names", "all", "draw", "check"])))]
struct Arguments {
    /// The mutants to run. `list` prints all names.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Run all mutants.
    #[arg(long)]
    all: bool,
    /// Run N mutants, drawn at random.
    #[arg(long, value_name = "N", requires = "seed")]
    draw: Option<usize>,
    /// The seed for --draw.
    #[arg(long, value_name = "S", requires = "draw")]
    seed: Option<u64>,
    /// Only verify that all mutants apply.
    #[arg(long)]
    check: bool,
    /// Select only mutants that the simulator must find. They share one build.
    #[arg(long)]
    simulator: bool,
    /// Select only the runs of the core's bounded search. They share one build.
    #[arg(long, conflicts_with = "simulator")]
    search: bool,
    /// Time limit of each command, without its build.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
}

/// An error or a reason, as a sentence for the user.
type Result<T> = std::result::Result<T, String>;

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    let sources = Sources::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    let mut mutants = Mutant::all(&sources)?;
    if arguments.simulator {
        mutants.retain(|mutant| mutant.command.is_simulator());
    }
    if arguments.search {
        mutants.retain(|mutant| mutant.command.is_search());
    }
    if arguments.names == ["list"] {
        mutants.iter().for_each(|mutant| println!("{}", mutant.name));
        return Ok(());
    }
    if arguments.check {
        return check(&mutants, &sources);
    }
    if let (Some(count), Some(seed)) = (arguments.draw, arguments.seed) {
        mutants = draw(mutants, count, seed);
    } else if !arguments.all {
        mutants = named(mutants, &arguments.names)?;
    }
    let runner = Runner::new(&sources, &work_directory()?, Duration::from_secs(arguments.timeout))?;
    run_all(mutants, &runner)
}

fn check(mutants: &[Mutant], sources: &Sources) -> Result<()> {
    let error_of = |mutant: &Mutant| Some(format!("{}: {}", mutant.name, mutant.diff.apply(sources).err()?));
    let errors: Vec<String> = mutants.iter().filter_map(error_of).collect();
    if !errors.is_empty() {
        return Err(errors.join("\n"));
    }
    println!("all {} mutants apply", mutants.len());
    Ok(())
}

fn draw(mut mutants: Vec<Mutant>, count: usize, seed: u64) -> Vec<Mutant> {
    let mut rng = Rng::new(seed);
    (0..count.min(mutants.len())).map(|_| mutants.swap_remove(rng.below(mutants.len() as u64) as usize)).collect()
}

fn named(mut mutants: Vec<Mutant>, names: &[String]) -> Result<Vec<Mutant>> {
    mutants.retain(|mutant| names.contains(&mutant.name));
    match names.iter().find(|name| mutants.iter().all(|mutant| mutant.name != **name)) {
        Some(name) => Err(format!("there is no mutant {name}; `list` prints the names")),
        None => Ok(mutants),
    }
}

/// `mutants` in the target directory that this program was built in.
fn work_directory() -> Result<PathBuf> {
    let program = std::env::current_exe().map_err(|error| format!("cannot locate this program: {error}"))?;
    let target = program.ancestors().nth(2).ok_or("this program is not in a target directory")?;
    Ok(target.join("mutants"))
}

fn run_all(mut mutants: Vec<Mutant>, runner: &Runner<'_>) -> Result<()> {
    // Consecutive mutants of the same program and file need the least recompilation.
    mutants.sort_by_cached_key(|mutant| (mutant.command.target.clone(), mutant.diff.first_path().to_owned()));
    let began = Instant::now();
    let mut missed = Vec::new();
    for group in mutants.chunk_by(|one, next| one.command.target == next.command.target) {
        let baseline = runner.baseline(group);
        for mutant in group {
            match baseline.as_ref().map_err(String::clone).and_then(|baseline| runner.find(mutant, baseline)) {
                Ok(finding) => println!("{}: {finding}", mutant.name),
                Err(reason) => {
                    println!("{}: NOT FOUND: {reason}", mutant.name);
                    missed.push(mutant.name.as_str());
                }
            }
        }
    }
    println!("{} of {} mutants found in {} s", mutants.len() - missed.len(), mutants.len(), began.elapsed().as_secs());
    if missed.is_empty() { Ok(()) } else { Err(format!("not found: {}", missed.join(" "))) }
}
