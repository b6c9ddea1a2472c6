//! Runs seeds of the simulator: `cargo run --release -p graven-tests --bin sim -- --seeds 0..1000`.

use std::io::{IsTerminal, Write};
use std::num::{NonZeroU8, NonZeroUsize};
use std::ops::{ControlFlow, Range};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use graven_tests::profile::Profile;
use graven_tests::report::Stats;
use graven_tests::trace::TraceTo;
use graven_tests::{Outcome, Settings, parallel, run};

#[derive(Debug, Parser)]
#[command(about = "Runs simulated clusters and checks every property after every step")]
struct Arguments {
    /// One seed.
    #[arg(long, conflicts_with = "seeds", value_parser = clap::value_parser!(u64).range(..u64::MAX))]
    seed: Option<u64>,
    /// Seeds from A up to, not including, B. Default 0..100.
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Events before the faults end.
    #[arg(long, default_value_t = Settings::default().steps)]
    steps: u64,
    /// Nodes: 3, 5 or 7; without it, the seed decides.
    #[arg(long, value_name = "3|5|7", value_parser = nodes)]
    nodes: Option<u64>,
    /// The mix of faults; without it, the seed decides.
    #[arg(long, value_name = "NAME", value_parser = profile)]
    profile: Option<Profile>,
    /// Do not fail if a profile injects none of its faults, which happens by chance to random
    /// seeds.
    #[arg(long)]
    no_promises: bool,
    /// Print the trace.
    #[arg(long)]
    trace: bool,
    /// Number of seeds that run in parallel. Default: the number of processors; with --trace 1.
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroU8>,
}

/// Number of trace lines printed after a violation; `--trace` prints all.
const TAIL_LINES: usize = 40;
/// Interval of progress lines when stderr is no terminal.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Interval of progress lines on a terminal.
const PROGRESS_ON_TERMINAL: Duration = Duration::from_millis(500);

fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("write A..B")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    let range = number(from)?..number(to)?;
    if range.is_empty() { Err("there is no seed in it; B must be above A".to_owned()) } else { Ok(range) }
}

fn nodes(text: &str) -> Result<u64, String> {
    match text {
        "3" | "5" | "7" => text.parse().map_err(|_| String::new()),
        _ => Err("clusters of 3, 5 or 7 nodes are simulated".to_owned()),
    }
}

fn profile(name: &str) -> Result<Profile, String> {
    let names = || Profile::ALL.map(|profile| profile.name).join(", ");
    Profile::named(name).ok_or_else(|| format!("one of {}", names()))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seeds = arguments.seed.map(|seed| seed..seed + 1).or(arguments.seeds.clone()).unwrap_or(0..100);
    let settings = Settings {
        steps: arguments.steps,
        nodes: arguments.nodes,
        profile: arguments.profile,
        trace: if arguments.trace { TraceTo::Output } else { TraceTo::Nothing },
    };
    // Silent, because `describe` prints the panic's message.
    std::panic::set_hook(Box::new(|_| {}));
    let (sum, by_profile, broken) = run_all(seeds, arguments.threads(), &settings);
    if let Some(outcome) = &broken {
        describe(outcome, &settings, &arguments);
    }
    match serde_json::to_string(&sum) {
        Ok(line) => println!("{line}"),
        Err(error) => eprintln!("cannot encode the counters: {error}"),
    }
    if broken.is_some() {
        return ExitCode::FAILURE;
    }

    // A profile that injects none of its faults proves nothing.
    let mut exit_code = ExitCode::SUCCESS;
    for (profile, sum) in by_profile.iter().filter(|_| !arguments.no_promises) {
        if let Some(counter) = profile.broken_promise(sum) {
            eprintln!("profile {} promises {}, but {} runs had none", profile.name, counter.name, sum.seeds);
            exit_code = ExitCode::FAILURE;
        }
    }
    exit_code
}

impl Arguments {
    /// Number of threads: one with `--trace`, so that traces of several seeds do not mix.
    fn threads(&self) -> NonZeroU8 {
        let processors = || std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        let all = || NonZeroU8::try_from(processors()).unwrap_or(NonZeroU8::MAX);
        if self.trace { NonZeroU8::MIN } else { self.threads.unwrap_or_else(all) }
    }
}

/// Runs seeds until the first violation.
fn run_all(
    seeds: Range<u64>,
    threads: NonZeroU8,
    settings: &Settings,
) -> (Stats, Vec<(Profile, Stats)>, Option<Outcome>) {
    let mut sum = Stats::default();
    let mut by_profile: Vec<(Profile, Stats)> = Vec::new();
    let mut broken = None;
    let mut progress = Progress::new(seeds.end - seeds.start);
    parallel::run_in_order(seeds, threads, settings, |outcome| {
        sum.add(outcome.stats);
        match by_profile.iter_mut().find(|(profile, _)| profile.name == outcome.profile.name) {
            Some((_, sum)) => sum.add(outcome.stats),
            None => by_profile.push((outcome.profile, outcome.stats)),
        }
        if outcome.violation.is_some() {
            broken = Some(outcome);
            return ControlFlow::Break(());
        }
        progress.tell(&sum);
        ControlFlow::Continue(())
    });
    progress.end();
    (sum, by_profile, broken)
}

/// Prints the violation, how to run the seed alone, and the last lines of its trace.
fn describe(outcome: &Outcome, settings: &Settings, arguments: &Arguments) {
    if settings.trace == TraceTo::Nothing {
        let again =
            Settings { trace: TraceTo::Memory, nodes: arguments.nodes, profile: Some(outcome.profile), ..*settings };
        let text = run(outcome.seed, &again).trace.unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let skipped = lines.len().saturating_sub(TAIL_LINES);
        eprintln!("the last {} of {} lines of the trace; times are microseconds:", lines.len() - skipped, lines.len());
        lines[skipped..].iter().for_each(|line| eprintln!("  {line}"));
    }
    if let Some(words) = outcome.describe() {
        let steps = if settings.steps == Settings::default().steps {
            String::new()
        } else {
            format!(" --steps {}", settings.steps)
        };
        eprintln!("{words}{steps}");
    }
}

/// Progress of a long run, on stderr.
struct Progress {
    of: u64,
    began: Instant,
    told: Instant,
    terminal: bool,
}

impl Progress {
    fn new(of: u64) -> Progress {
        Progress { of, began: Instant::now(), told: Instant::now(), terminal: std::io::stderr().is_terminal() }
    }

    fn tell(&mut self, sum: &Stats) {
        let pause = if self.terminal { PROGRESS_ON_TERMINAL } else { PROGRESS_EVERY };
        if self.told.elapsed() < pause {
            return;
        }
        self.told = Instant::now();
        let seconds = self.began.elapsed().as_secs_f64();
        let end = if self.terminal { '\r' } else { '\n' };
        let (rate, left) = (sum.steps as f64 / seconds, seconds / sum.seeds as f64 * (self.of - sum.seeds) as f64);
        // stderr may be closed.
        let _ = write!(
            std::io::stderr(),
            "{} of {} seeds, {rate:.0} events a second, {left:.0} s left    {end}",
            sum.seeds,
            self.of
        );
    }

    fn end(&self) {
        if self.terminal {
            let _ = write!(std::io::stderr(), "{:70}\r", "");
        }
    }
}
