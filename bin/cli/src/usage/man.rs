//! `graven man`: writes manual pages.

use std::path::PathBuf;

use clap::{Args, CommandFactory};

use crate::error::{CliResult, Failure};
use crate::{Cli, Global};

/// Write the manual pages of all commands into a directory
#[derive(Debug, Args)]
#[command(after_help = "Example: graven man /usr/local/share/man/man1")]
pub(crate) struct Man {
    /// The directory, which exists
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    pub(crate) fn run(&self, _: &Global) -> CliResult {
        // A manual page's title shows only the version number, not the format and protocol versions
        // that `--version` adds.
        let command = Cli::command().version(env!("CARGO_PKG_VERSION"));
        clap_mangen::generate_to(command, &self.dir)
            .map_err(|cause| Failure::usage(format!("cannot write into {}: {cause}", self.dir.display())))
    }
}
