//! `graven completions`: prints shell completions.

use clap::{Args, CommandFactory};

use crate::error::CliResult;
use crate::{Cli, Global, out};

/// Print the completion script of a shell
#[derive(Debug, Args)]
#[command(after_help = "Example: graven completions bash > /etc/bash_completion.d/graven")]
pub(crate) struct Completions {
    /// The shell
    shell: clap_complete::Shell,
}

impl Completions {
    pub(crate) fn run(&self, _: &Global) -> CliResult {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "graven", &mut script);
        let mut out = out::Out::stdout()?;
        out.buffer().extend_from_slice(&script);
        out.flush()
    }
}
