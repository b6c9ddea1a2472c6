//! The options and errors of the daemon. The daemon itself is in the crate `graven`, and `graven
//! start` runs it.

use std::path::PathBuf;

use crate::errors::{Fatal, StartError};
use crate::metrics::Counter;

/// Options for running a node in the foreground. They are not part of the configuration file.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Options {
    /// Shut down when stdin is closed. `graven dev` gives its nodes a pipe as stdin, so that the
    /// nodes exit when `graven dev` exits.
    pub exit_with_stdin: bool,
    /// Called on SIGHUP to reopen the log file.
    pub on_hangup: Option<fn()>,
    /// Returns the counter of diagnostic lines that could not be written. The node exports it as
    /// the metric `log_lines_dropped_total`.
    pub lines_dropped: Option<fn() -> Counter>,
}

/// Why the daemon ended with an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum DaemonError {
    /// Startup failed, and either the retries failed too or the error is not retryable.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The runtime or a signal handler could not be set up.
    #[error("cannot create a runtime or a signal handler: {0}")]
    System(#[source] std::io::Error),
    /// The pid file could not be written. This error is never returned: a node that cannot write
    /// its pid file runs without one.
    #[error("cannot write {}: {cause}", path.display())]
    PidFile {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// The node started, but later had to stop because of a fatal error.
    #[error("{0}")]
    Fatal(Fatal),
}
