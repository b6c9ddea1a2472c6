//! Runs a cluster of real processes under faults: `cargo run --release -p graven-tests --bin chaos
//! -- --minutes 2 --seed 1`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Parser, Subcommand};
use graven_tests::chaos::device::{self, Flushes};
use graven_tests::chaos::power::Subject;
use graven_tests::chaos::virtual_disks::Flaw;
use graven_tests::chaos::{Ended, Links, Settings, embedded, nodes, run_on, skip, wires};

/// Exit code after SIGINT, as shells report it: 128 + 2.
const INTERRUPTED: u8 = 130;
/// Upper bound of `--minutes`, about a week, to catch typing errors.
const MINUTES_MAX: f64 = 10_000.0;
const CUTS_MAX: u64 = 1_000_000;

#[derive(Debug, Parser)]
#[command(
    about = "Injects network cuts, kills and power cuts into a cluster of real processes, and checks the history of its clients"
)]
struct Arguments {
    #[command(subcommand)]
    part: Option<Part>,
    /// Time during which faults are injected, in minutes
    #[arg(long, default_value = "2", value_parser = minutes)]
    minutes: f64,
    /// Seed that decides the faults. Default: a random one, which is printed
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes: 3 or 5. Default: the seed decides
    #[arg(long, value_name = "3|5", value_parser = count)]
    nodes: Option<u64>,
    /// Keep all files in this new directory, even without a violation
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Use no network namespaces: processes are killed and stopped, but no links are cut
    #[arg(long)]
    loopback: bool,
    /// Give each link between nodes a round trip of up to 600 ms, a bandwidth and losses
    #[arg(long, conflicts_with = "loopback")]
    distant: bool,
    /// Trim the log during the run, so that nodes that were down need checkpoints
    #[arg(long)]
    trims: bool,
    /// Number of power cuts before the other faults, in separate clusters; none with --loopback
    #[arg(long, value_name = "N", default_value = "3", value_parser = clap::value_parser!(u64).range(..=CUTS_MAX))]
    power_cuts: u64,
    /// Inject only power cuts
    #[arg(long, conflicts_with = "loopback")]
    only_power_cuts: bool,
    /// Cut the power of journals instead of nodes
    #[arg(long, requires = "only_power_cuts")]
    journal: bool,
    /// Cut the power of `PROGRAM bench cut` instead of nodes, and count its results
    #[arg(long, value_name = "PROGRAM", requires = "only_power_cuts", conflicts_with = "journal")]
    bench_cut: Option<PathBuf>,
    /// Give the disks a defect that loses synced data
    #[arg(long, requires = "only_power_cuts")]
    flaw: Option<Flaw>,
    /// Run the key-value example, which embeds nodes, with kills, power cuts and replaced members
    #[arg(long, conflicts_with_all = ["nodes", "distant", "trims", "power_cuts", "only_power_cuts"])]
    embedded: bool,
    /// This process already runs in its own namespaces
    #[arg(long, hide = true)]
    inside: bool,
}

/// Roles of child processes, which run this program too.
#[derive(Debug, Subcommand)]
enum Part {
    /// Run a node
    #[command(hide = true)]
    Node {
        #[arg(long)]
        config: PathBuf,
        #[arg(long)]
        parent: u32,
    },
    /// Run a node of the key-value example
    #[command(hide = true)]
    Kv {
        #[arg(long)]
        config: PathBuf,
        #[arg(long)]
        parent: u32,
    },
    /// Emulate disks with volatile caches
    #[command(hide = true)]
    Device {
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        ignores_flushes: bool,
        images: Vec<PathBuf>,
    },
    /// Hold a network namespace open
    #[command(hide = true)]
    Hold {
        #[arg(long)]
        parent: u32,
    },
    /// Check whether this namespace allows links to be created and cut
    #[command(hide = true)]
    Probe,
    /// Emulate the links at the router
    #[command(hide = true)]
    Links,
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes: f64 = text.parse().map_err(|cause| format!("{cause}"))?;
    if (0.0..=MINUTES_MAX).contains(&minutes) { Ok(minutes) } else { Err(format!("0 to {MINUTES_MAX} minutes")) }
}

fn count(text: &str) -> Result<u64, String> {
    match text {
        "3" | "5" => text.parse().map_err(|_| String::new()),
        _ => Err("clusters of 3 or 5 nodes are run".to_owned()),
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = match &arguments.part {
        Some(Part::Node { config, parent }) => nodes::serve(config, *parent),
        Some(Part::Kv { config, parent }) => embedded::serve(config, *parent),
        Some(Part::Device { seed, ignores_flushes, images }) => {
            device::serve(images, if *ignores_flushes { Flushes::Ignored } else { Flushes::Obeyed }, *seed)
        }
        Some(Part::Hold { parent }) => wires::hold(*parent),
        Some(Part::Probe) => wires::probe(),
        Some(Part::Links) => graven_links::serve(),
        None => return storm(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(sentence) => {
            eprintln!("{sentence}");
            ExitCode::FAILURE
        }
    }
}

fn storm(arguments: &Arguments) -> ExitCode {
    if !arguments.inside && !arguments.loopback {
        match wires::entrance() {
            Ok(entrance) => return enter(&entrance),
            Err(why) => {
                let left_out = "partitions, one-way cuts, isolated leaders, bridges and power cuts";
                if let Err(sentence) = skip(left_out, &why) {
                    eprintln!("{sentence}");
                    return ExitCode::FAILURE;
                }
            }
        }
    }
    let seed = arguments.seed.unwrap_or_else(|| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        u64::from(now.subsec_nanos()) ^ now.as_secs()
    });
    let subject = match &arguments.bench_cut {
        Some(program) => Subject::Benchmark(program.clone()),
        None if arguments.journal => Subject::Journal,
        None => Subject::Nodes,
    };
    let settings = Settings {
        time: Duration::from_secs_f64(arguments.minutes * 60.0),
        seed,
        nodes: arguments.nodes,
        dir: arguments.dir.clone(),
        namespaces: arguments.inside,
        trims: arguments.trims,
        power_cuts: if arguments.inside { arguments.power_cuts } else { 0 },
        only_power_cuts: arguments.only_power_cuts,
        subject,
        flaw: arguments.flaw,
    };
    static ASKED: AtomicBool = AtomicBool::new(false);
    if let Err(cause) = listen(&ASKED) {
        eprintln!("cannot handle signals: {cause}");
        return ExitCode::FAILURE;
    }
    if arguments.embedded {
        let ended = embedded::run(&settings, &ASKED);
        return conclude(ended.map(|report| report.map(|report| print(&report, &report.violations))));
    }

    let links = if arguments.distant { Links::Distant } else { Links::Near };
    conclude(run_on(links, &settings, &ASKED).map(|ended| match ended {
        Ended::Done(report) => Some(print(&report, &report.violations)),
        Ended::Asked => None,
    }))
}

fn print(report: &impl serde::Serialize, violations: &[String]) -> ExitCode {
    match serde_json::to_string(report) {
        Ok(line) => println!("{line}"),
        Err(cause) => eprintln!("cannot encode the report: {cause}"),
    }
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The exit code of a run. `Ok(None)` means that a signal ended it.
fn conclude(ended: Result<Option<ExitCode>, String>) -> ExitCode {
    match ended {
        Ok(Some(code)) => code,
        Ok(None) => {
            eprintln!("ended by a signal; nothing was checked");
            ExitCode::from(INTERRUPTED)
        }
        Err(sentence) => {
            eprintln!("{sentence}");
            ExitCode::FAILURE
        }
    }
}

/// Runs this program again, in a new network namespace.
fn enter(entrance: &[&str]) -> ExitCode {
    let Ok(program) = std::env::current_exe() else {
        eprintln!("cannot find the path of this program");
        return ExitCode::FAILURE;
    };
    let mut command = Command::new(entrance[0]);
    command.args(&entrance[1..]).arg(program).args(std::env::args_os().skip(1)).arg("--inside");
    let cause = command.env("PATH", wires::path()).exec();
    eprintln!("cannot run {}: {cause}", entrance[0]);
    ExitCode::FAILURE
}

/// Sets `asked` at the first signal. The second one ends the process at once, with all its
/// children.
fn listen(asked: &'static AtomicBool) -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _guard = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if asked.swap(true, Ordering::Relaxed) {
                    std::process::exit(i32::from(INTERRUPTED));
                }
            }
        });
    });
    Ok(())
}
