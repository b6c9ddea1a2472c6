//! Errors of commands. Each error has a code that determines the exit status. An error is printed
//! as one sentence, or as a JSON object with `--json`.

use std::{fmt, io};

use graven_net::tls::hide_keys;
use graven_protocol as protocol;
pub(crate) use graven_protocol::{ErrorCode, Outcome};
use rustix::net::{AddressFamily, getsockname};
use serde_json::{Map, Value, json};

use super::out::{printable, printable_json};

pub(crate) type CliResult<T = ()> = Result<T, Failure>;

/// Why a command ends early.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The program that reads stdout has closed the pipe, as in `graven read | head`. This is no
    /// error, so only a command whose output is its whole work may end with it.
    StdoutClosed,
    Error(Box<CliError>),
}

#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    pub(crate) outcome: Outcome,
    pub(crate) details: Map<String, Value>,
    /// Whether the error comes from a request to the cluster, and not from this host.
    pub(crate) is_of_request: bool,
}

impl Failure {
    /// An error with this code and the outcome *refused*: the request did not and will not take
    /// effect.
    pub(crate) fn new(code: ErrorCode, message: impl fmt::Display) -> Failure {
        let error = CliError {
            code,
            message: message.to_string(),
            outcome: Outcome::Refused,
            details: Map::new(),
            is_of_request: false,
        };
        Failure::Error(Box::new(error))
    }

    /// Invalid arguments, or an unsuitable file or directory.
    pub(crate) fn usage(message: impl fmt::Display) -> Failure {
        Failure::new(ErrorCode::Usage, message)
    }

    /// An invalid configuration file.
    pub(crate) fn config(message: impl fmt::Display) -> Failure {
        Failure::new(ErrorCode::Config, message)
    }

    /// An error of this process or of the system.
    pub(crate) fn internal(message: impl fmt::Display) -> Failure {
        Failure::new(ErrorCode::Internal, message)
    }

    /// The error for a failed system call: "cannot `operation`: ..". A full disk gets `DiskFull`, a
    /// missing or forbidden file `Usage`, and anything else `Internal`.
    pub(crate) fn io(operation: impl fmt::Display, error: &io::Error) -> Failure {
        let code = match error.kind() {
            _ if graven_wal::is_full(error) => ErrorCode::DiskFull,
            io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound | io::ErrorKind::ReadOnlyFilesystem => {
                ErrorCode::Usage
            }
            _ => ErrorCode::Internal,
        };
        Failure::new(code, format!("cannot {operation}: {error}"))
    }

    /// A signal ended the command before its work was done.
    pub(crate) fn interrupted() -> Failure {
        Failure::new(ErrorCode::Unavailable, "interrupted")
    }

    /// The reader of stdout has gone, and work besides the output is left undone.
    pub(crate) fn cut_off(consequence: impl fmt::Display) -> Failure {
        Failure::internal(format!("stdout was closed, so {consequence}"))
    }

    /// Adds a field to the error's `details`, which `--json` prints.
    pub(crate) fn with(mut self, key: &str, value: impl Into<Value>) -> Failure {
        if let Failure::Error(error) = &mut self {
            error.details.insert(key.to_owned(), value.into());
        }
        self
    }

    /// Sets whether the request was certainly refused, or may have taken effect.
    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Failure {
        if let Failure::Error(error) = &mut self {
            error.outcome = outcome;
        }
        self
    }

    pub(crate) fn status(&self) -> u8 {
        match self {
            Failure::StdoutClosed => 0,
            Failure::Error(error) => error.code.exit_code(),
        }
    }
}

impl CliError {
    /// The error as `--json` prints it. Its fields are documented, so scripts may rely on them.
    pub(crate) fn to_json(&self) -> Value {
        let outcome = match self.outcome {
            Outcome::Unknown => "unknown",
            Outcome::Refused => "refused",
        };
        json!({"error": {
            "code": self.code.as_str(),
            "message": self.message,
            "outcome": outcome,
            "details": self.details,
        }})
    }
}

impl From<protocol::Failure> for Failure {
    fn from(failure: protocol::Failure) -> Failure {
        let details = failure.json_details();
        Failure::Error(Box::new(CliError {
            code: failure.code,
            message: failure.message,
            outcome: failure.outcome,
            details,
            is_of_request: true,
        }))
    }
}

macro_rules! from_client_error {
    ($($name:ident),*) => {$(
        impl From<graven_net::client::$name> for Failure {
            fn from(error: graven_net::client::$name) -> Failure {
                error.into_failure().into()
            }
        }
    )*};
}

from_client_error!(ConnectError, ConsumeError, AppendError, SubscribeError, StreamError, RequestError);

/// Converts a failed write to stdout. A broken pipe ends the command silently and successfully.
pub(crate) fn stdout_failed(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::StdoutClosed,
        // A Unix socket is reset if its reader closes it with unread output. The reset of a TCP
        // connection may be a failure of the network.
        io::ErrorKind::ConnectionReset if is_stdout_a_unix_socket() => Failure::StdoutClosed,
        _ => Failure::internal(format!("cannot write to stdout: {error}")),
    }
}

fn is_stdout_a_unix_socket() -> bool {
    getsockname(io::stdout()).is_ok_and(|address| address.address_family() == AddressFamily::UNIX)
}

/// Writes an error to stderr. Ignores a closed stderr: the exit status still reports the failure.
pub(crate) fn report(error: &CliError, as_json: bool) {
    use io::Write;
    let _ = writeln!(io::stderr(), "{}", line_of(error, as_json));
}

/// Formats an error as one line of text or JSON, with control characters escaped.
pub(crate) fn line_of(error: &CliError, as_json: bool) -> String {
    // The message may quote an argument into which the user has pasted a private key.
    hide_keys(&if as_json {
        printable_json(&error.to_json().to_string()).into_owned()
    } else {
        printable(&format!("graven: {}", error.message)).into_owned()
    })
}
