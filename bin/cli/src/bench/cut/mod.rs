//! `graven bench cut`: shows whether a disk keeps what it has synced when its power is cut.
//!
//! A lost end of a log looks like a write that never happened, so the test needs a witness on
//! another machine. `write` appends items to a log, and prints a line for each after its sync.
//! After the power cut, `verify` compares those lines with the log.
//!
//! An honest disk must never get the result `lost`. These rules ensure that:
//!
//! - The first line is printed once the run's directory is durable, an item's line once the item
//!   is durable.
//! - `write` releases only items that precede its last [`KEPT_ITEMS`] durable ones. `verify`
//!   demands no older item, however many of the last lines the witness has missed.
//! - `verify` refuses lines that may describe another directory than the one that it sees.
//!
//! A control page, which is overwritten without a sync, shows whether the cut lost anything at all.
//! `docs/operate/disk.md` explains the results to users.

use std::process::{ExitCode, Termination};

use clap::{Args, Subcommand};

use crate::Global;
use crate::error::CliResult;

mod directory;
mod items;
mod judgement;
mod lines;
mod saved_text;
mod verify;
mod write;

/// Test whether this disk keeps synced data through a power cut
#[derive(Debug, Args)]
#[command(after_help = "\
On a second machine:
  ssh HOST graven bench cut write --dir /var/lib/graven >acks
Cut HOST's power while that runs, start HOST again, and then:
  ssh HOST graven bench cut verify --dir /var/lib/graven <acks")]
pub(super) struct Cut {
    #[command(subcommand)]
    step: Step,
}

subcommands! {
    Step {
        Write(write::Write),
        Verify(verify::Verify),
    }
}

impl Cut {
    pub(super) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        self.step.run(global)
    }
}

/// The number of items that the log always keeps. Writing them takes at least two seconds, so a
/// witness that has missed the lines of the last second still knows half of them.
const KEPT_ITEMS: u64 = 4096;
