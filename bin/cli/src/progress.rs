use std::fmt::Display;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::Global;

/// A progress bar on a terminal, which appears after a second of work. Dropping this value removes
/// the bar.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    started: Instant,
    is_wanted: bool,
}

/// Template for work that is counted in bytes.
pub(crate) const BYTES: &str = "{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {msg}";
/// The bar appears only after the work has taken this long.
const SHOW_AFTER: Duration = Duration::from_secs(1);

impl Progress {
    /// A bar for `total` steps, styled by an indicatif template. No bar is shown if `total` is
    /// `None`, as for input from a pipe.
    pub(crate) fn new(global: &Global, total: impl Into<Option<u64>>, template: &str) -> Progress {
        let total = total.into();
        let is_wanted = !global.quiet && !global.json && total.is_some() && std::io::stderr().is_terminal();
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Progress { bar, started: Instant::now(), is_wanted }
    }

    pub(crate) fn show(&self, position: u64, message: impl Display) {
        if self.maybe_reveal() {
            self.bar.set_position(position);
            self.bar.set_message(message.to_string());
        }
    }

    pub(crate) fn add(&self, steps: u64) {
        if self.is_wanted {
            self.bar.inc(steps);
            self.maybe_reveal();
        }
    }

    /// Makes the progress bar visible once it is due. Returns whether the bar is due.
    fn maybe_reveal(&self) -> bool {
        let is_due = self.is_wanted && self.started.elapsed() >= SHOW_AFTER;
        if is_due && self.bar.is_hidden() {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        is_due
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
