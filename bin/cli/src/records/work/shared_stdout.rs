//! The stdout that `graven work` shares with its commands, unless `--to` takes their output.
//!
//! Once its reader has gone, every command that prints fails. That is not the records' fault, so
//! the process stops, and returns them without counting an attempt.

use std::cell::Cell;
use std::io;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

use crate::error::{CliResult, Failure};
use crate::out::{self, Out};

pub(super) struct SharedStdout {
    is_shared: bool,
    was_closed: Cell<bool>,
}

impl SharedStdout {
    pub(super) fn of(args: &super::Work) -> SharedStdout {
        SharedStdout { is_shared: super::Output::of(args).is_none(), was_closed: Cell::new(false) }
    }

    /// Whether the reader of a pipe or a socket has gone, so that no command should start. A
    /// terminal that has hung up does not count: commands that print nothing may outlast it.
    pub(super) fn is_abandoned(&self) -> bool {
        is_pipe() && self.is_closed()
    }

    /// Whether a write fails because stdout is closed. If so, [`SharedStdout::result`] is an error.
    pub(super) fn is_closed(&self) -> bool {
        let stdout = io::stdout();
        let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
        let has_answer = self.is_shared && poll(&mut fds, Some(&Timespec::default())).is_ok();
        if has_answer && fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            self.was_closed.set(true);
        }
        self.was_closed.get()
    }

    /// Resolves when [`SharedStdout::is_abandoned`] becomes true.
    pub(super) async fn abandoned(&self) {
        let watch = Out::stdout().ok().filter(|_| self.is_shared && is_pipe()).and_then(|out| out.watch());
        out::closed(watch.as_ref()).await;
        self.was_closed.set(true);
    }

    pub(super) fn result(&self) -> CliResult {
        if self.was_closed.get() { Err(Failure::cut_off("the remaining records stay in the queue")) } else { Ok(()) }
    }
}

fn is_pipe() -> bool {
    let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}
