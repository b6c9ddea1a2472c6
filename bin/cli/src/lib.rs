//! The commands of the program `graven`.
//!
//! To add a subcommand, add a file, a line in `Command`, and its name to a group in `help`. The doc
//! comments of its arguments become its help. stdout is for data, stderr for notes and errors. Only
//! this module and `error` decide how errors are printed and which exit status they get.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{ExitCode, Termination};
use std::time::Duration;

use clap::error::ErrorKind as ClapKind;
use clap::{Args, Parser, Subcommand};
use error::{CliResult, Failure};
use graven_node::config::NodeConfig;
use graven_node::start::daemon::{DaemonError, Options};
pub use usage::version::Commit;
use usage::version::VERSION;

/// Declares an enum of subcommands with a method `run`, which calls `run` on the arguments of the
/// selected subcommand.
macro_rules! subcommands {
    ($(#[$doc:meta])* $list:ident { $($name:ident($arguments:ty),)* }) => {
        $(#[$doc])*
        #[derive(Debug, Subcommand)]
        enum $list {
            $($name($arguments),)*
        }

        impl $list {
            fn run(&self, global: &Global) -> CliResult<ExitCode> {
                match self {
                    $($list::$name(arguments) => arguments.run(global).map(Termination::report),)*
                }
            }
        }
    };
}

mod bench;
mod client_file;
mod cluster;
mod context;
mod coordination;
mod error;
mod guard;
mod nodes;
mod out;
mod own_file;
mod progress;
mod records;
mod recovery;
mod retention;
mod scratch;
mod security;
mod usage;

subcommands! {
    /// All commands, in the order of the manual page.
    Command {
        Dev(nodes::dev::Dev),
        Init(nodes::init::Init),
        Start(nodes::start::Start),
        Append(records::append::Append),
        Read(records::read::Read),
        Stream(records::streams::Stream),
        Status(cluster::status::Status),
        Doctor(cluster::doctor::Doctor),
        Space(cluster::space::Space),
        Transfer(cluster::transfer::Transfer),
        Trim(retention::trim::Trim),
        Archive(retention::archive::Archive),
        Bucket(recovery::bucket::Bucket),
        Snapshot(retention::snapshots::Snapshot),
        Cursor(records::cursors::Cursor),
        Work(records::work::Work),
        Key(coordination::keys::Key),
        Transact(records::transact::Transact),
        Lock(coordination::locks::Lock),
        Elect(coordination::locks::Elect),
        Fence(coordination::fence::Fence),
        Member(cluster::member::Member),
        Backup(recovery::backup::Backup),
        Restore(recovery::restore::Restore),
        Recover(recovery::recover::Recover),
        Certs(security::certs::Certs),
        Audit(security::audit::Audit),
        Verify(security::verify::Verify),
        Wal(recovery::wal::Wal),
        Bench(bench::Bench),
        Completions(usage::completions::Completions),
        Man(usage::man::Man),
        Guard(guard::Guard),
        WorkGuard(guard::WorkGuard),
    }
}

/// A persistent replicated log.
#[derive(Debug, Parser)]
#[command(
    name = "graven",
    version = VERSION,
    about = "A persistent replicated log: Raft over QUIC on checksummed segments",
    after_help = "First steps:\n  graven dev                     creates and runs a cluster on this machine\n  graven append /etc/services    in a second terminal, in the same directory\n  graven read --from -3\n\nClients find their cluster by --client, else $GRAVEN_CLIENT, else ./graven-dev/client.toml, else ~/.config/graven/client.toml.",
    // Wraps at the terminal's width, but keeps lines short enough to read easily.
    max_term_width = 100,
    propagate_version = false
)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// The client file of the cluster
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) client: Option<PathBuf>,
    /// Print data and errors as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Give up after this time without progress: 500ms, 10s, 2m
    #[arg(long, global = true, value_name = "TIME", default_value = "10s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    /// Print errors and warnings only, no notes
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub(crate) quiet: bool,
    /// Write diagnostic messages to stderr
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
    /// Whether the command line has `--timeout`.
    #[arg(skip)]
    pub(crate) has_timeout: bool,
    #[arg(skip)]
    pub(crate) daemon: Option<Daemon>,
}

/// The function that runs a node and its network listeners, for `graven start`. The main program
/// passes this function in, so that the CLI commands and the listeners can be compiled
/// independently.
pub type Daemon = fn(NodeConfig, Options) -> Result<(), DaemonError>;

/// Runs the command line of this process. `commit` is shown by `--version`.
#[must_use]
pub fn main(commit: &Commit, daemon: Daemon) -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let options = || arguments.iter().skip(1).take_while(|argument| *argument != "--");
    let wants_json = options().any(|option| option == "--json");
    let has_timeout = options().any(|option| option.as_encoded_bytes().starts_with(b"--timeout"));

    let result = match usage::arguments::parse(&arguments) {
        Ok(cli) => cli.command.run(&Global { daemon: Some(daemon), has_timeout, ..cli.global }),
        Err(error) => parse_failed(&error, commit),
    };
    result.unwrap_or_else(|failure| {
        if let Failure::Error(error) = &failure {
            error::report(error, wants_json);
        }
        ExitCode::from(failure.status())
    })
}

/// Handles a command line for which clap returned an error. Prints requested help or the version to
/// stdout, and condenses a real error to one sentence.
fn parse_failed(error: &clap::Error, commit: &Commit) -> CliResult<ExitCode> {
    let text = error.render().to_string();
    match error.kind() {
        ClapKind::DisplayHelp => out::print(&usage::help::with_headings(&text)).map(Termination::report),
        ClapKind::DisplayVersion => out::print(&commit.add_to(&text)).map(Termination::report),
        ClapKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            use std::io::Write;
            let _ = std::io::stderr().write_all(usage::help::with_headings(&text).as_bytes());
            Ok(ExitCode::from(2))
        }
        _ => {
            let first = text.split("\n\n").next().unwrap_or_default();
            let first = first.strip_prefix("error: ").unwrap_or(first);
            let sentence = first.split_whitespace().collect::<Vec<_>>().join(" ");

            // clap suggests `-- --name` for an unknown option, even where `--` begins a program.
            let needs_program = text.contains(" -- <COMMAND>");
            let mut tips = text.lines().filter_map(|line| line.trim().strip_prefix("tip: "));
            let tip = tips.find(|tip| !(needs_program && tip.contains("'-- --")));
            let tip = tip.map(|tip| format!("; {tip}")).unwrap_or_default();
            Err(Failure::usage(format!("{sentence}{tip}; see --help")))
        }
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let time = graven_node::config::parse_duration(text)?;
    if time.is_zero() { Err("a timeout is at least 1ms".to_owned()) } else { Ok(time) }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_of_all_arguments_is_consistent() {
        Cli::command().debug_assert();
    }

    /// `--help` lists each command with one line. A second paragraph in a command's doc comment
    /// would make clap switch all of that command's options to the long layout.
    #[test]
    fn every_command_says_what_it_does_in_one_line() {
        let mut commands: Vec<clap::Command> = Cli::command().get_subcommands().cloned().collect();
        while let Some(command) = commands.pop() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            assert!((10..=100).contains(&about.len()), "{}: {about:?}", command.get_name());
            assert!(command.get_long_about().is_none(), "{}", command.get_name());
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
