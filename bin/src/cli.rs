//! The `graven` command.

use std::process::ExitCode;

pub use graven_cli::Commit;

/// Runs the command line of this process. `commit` is shown by `--version`.
#[must_use]
pub fn main(commit: &Commit) -> ExitCode {
    graven_cli::main(commit, crate::node::daemon::run)
}
