//! State shared by all connections of a listener, and the reasons to close one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};

use super::client_limits::ClientLimits;
use super::{Caller, Failure};
use crate::byte_budget::ByteBudget;
use crate::protocol::{Action, Welcome, role_needed};
use crate::rate_limit::LogLimiter;

pub(super) struct ServerContext<S> {
    pub(super) service: S,
    pub(super) welcome: Welcome,
    /// Limits the unanswered append groups of all clients.
    pub(super) appends: Arc<ByteBudget>,
    /// Maximum size of the unanswered append groups of one connection.
    pub(super) connection_bytes: usize,
    pub(super) max_record_bytes: usize,
    pub(super) handshake_timeout: Duration,
    /// An upload of a snapshot fails after this time without a complete block.
    pub(super) upload_idle: Duration,
    /// Limits concurrent downloads of snapshots.
    pub(super) downloads: Semaphore,
    pub(super) draining: watch::Receiver<bool>,
    pub(super) client_limits: Arc<ClientLimits>,
    /// Maximum receive window of a connection.
    pub(super) receive_bytes: u64,
    /// Send window of a subscription, a backup or a snapshot.
    pub(super) transfer_bytes: u64,
    /// Rate limit for log lines about refused clients and protocol violations.
    pub(super) lines: LogLimiter,
}

impl<S> ServerContext<S> {
    /// Runs `write` if the rate limit allows another line about clients. Its argument is a note
    /// about the number of suppressed lines.
    pub(super) fn log(&self, write: impl FnOnce(&str)) {
        match self.lines.allow() {
            Some(0) => write(""),
            Some(count) => write(&format!(" ({count} similar lines were suppressed before it)")),
            None => {}
        }
    }
}

/// A protocol violation, for which the connection is closed.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) sentence: String,
    /// Whether only a faulty or hostile client can cause it, whatever its version and network. Many
    /// such violations limit the client's connections.
    pub(super) is_deliberate: bool,
}

impl Violation {
    pub(super) fn deliberate(sentence: impl Into<String>) -> Violation {
        Violation { sentence: sentence.into(), is_deliberate: true }
    }
}

impl From<String> for Violation {
    fn from(sentence: String) -> Violation {
        Violation { sentence, is_deliberate: false }
    }
}

/// Checks that the caller's role allows the action.
pub(super) fn check_role(caller: &Caller, action: Action<'_>) -> Result<(), Failure> {
    caller.check_role(role_needed(action))
}
