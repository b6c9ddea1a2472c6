//! `graven man`: writes manual pages.

use std::path::PathBuf;

use clap::{Args, Command, CommandFactory};

use crate::error::{CliResult, Failure};
use crate::own_file::OwnFile;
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
        let mut command = Cli::command().version(env!("CARGO_PKG_VERSION")).disable_help_subcommand(true);
        command.build();

        let mut pages = Vec::new();
        let mut commands: Vec<Command> = vec![command];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().filter(|command| !command.is_hide_set()).cloned());
            let page = clap_mangen::Man::new(command);
            let file = OwnFile::claim(self.dir.join(page.get_filename()), |head| head.contains("\n.TH graven"))?;
            pages.push((file, page));
        }

        for (file, page) in pages {
            let mut text = Vec::new();
            page.render(&mut text).map_err(Failure::internal)?;
            file.write(&text)?;
        }
        Ok(())
    }
}
