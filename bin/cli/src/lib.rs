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
pub use version::Commit;
use version::VERSION;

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

mod acknowledged;
mod append;
mod archive;
mod arguments;
mod audit;
mod authority;
mod backup;
mod bench;
mod bucket;
mod certs;
mod certs_check;
mod client_file;
mod completions;
mod context;
mod cursors;
mod damage;
mod delivered;
mod dev;
mod doctor;
mod error;
mod fence;
mod guard;
mod help;
mod init;
mod input;
mod keys;
mod locks;
mod man;
mod member;
mod node_log;
mod out;
mod progress;
mod read;
mod recover;
mod requests;
mod restore;
mod schedule;
mod scratch;
mod snapshots;
mod space;
mod start;
mod status;
mod streams;
mod topic_cursors;
mod topic_info;
mod transact;
mod transfer;
mod trial;
mod trim;
mod verify;
mod version;
mod wal;
mod work;

subcommands! {
    /// All commands, in the order of the manual page.
    Command {
        Dev(dev::Dev),
        Init(init::Init),
        Start(start::Start),
        Append(append::Append),
        Read(read::Read),
        Stream(streams::Stream),
        Status(status::Status),
        Doctor(doctor::Doctor),
        Space(space::Space),
        Transfer(transfer::Transfer),
        Trim(trim::Trim),
        Archive(archive::Archive),
        Bucket(bucket::Bucket),
        Snapshot(snapshots::Snapshot),
        Cursor(cursors::Cursor),
        Work(work::Work),
        Key(keys::Key),
        Transact(transact::Transact),
        Lock(locks::Lock),
        Elect(locks::Elect),
        Fence(fence::Fence),
        Member(member::Member),
        Backup(backup::Backup),
        Restore(restore::Restore),
        Recover(recover::Recover),
        Certs(certs::Certs),
        Audit(audit::Audit),
        Verify(verify::Verify),
        Wal(wal::Wal),
        Bench(bench::Bench),
        Completions(completions::Completions),
        Man(man::Man),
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
    /// Print errors only, no notes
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

    let result = match arguments::parse(&arguments) {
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
        ClapKind::DisplayHelp => out::print(&help::with_headings(&text)).map(Termination::report),
        ClapKind::DisplayVersion => out::print(&commit.add_to(&text)).map(Termination::report),
        ClapKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            use std::io::Write;
            let _ = std::io::stderr().write_all(help::with_headings(&text).as_bytes());
            Ok(ExitCode::from(2))
        }
        _ => {
            let first = text.split("\n\n").next().unwrap_or_default();
            let first = first.strip_prefix("error: ").unwrap_or(first);
            let sentence = first.split_whitespace().collect::<Vec<_>>().join(" ");
            let tip = text.lines().find_map(|line| line.trim().strip_prefix("tip: "));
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
