//! State shared by all client connections of a listener, and the protocol violations that close a
//! connection.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use graven_protocol::{Action, Welcome, role_needed};
use tokio::sync::{Semaphore, watch};

use super::client_limits::ClientLimits;
use super::tcp_executor::TcpExecutor;
use super::{Caller, Failure};
use crate::byte_budget::ByteBudget;
use crate::endpoint::handshake_threads::HandshakeThreads;
use crate::limits::rate_limit::LogLimiter;

pub(super) struct ServerContext<S> {
    pub(super) service: S,
    pub(super) welcome: Welcome,
    pub(super) tls: crate::tls::TlsIdentity,
    /// Limits the bytes of the unanswered appends of all clients.
    pub(super) appends: Arc<ByteBudget>,
    /// Maximum bytes of unanswered appends on one connection.
    pub(super) connection_bytes: usize,
    pub(super) max_record_bytes: usize,
    pub(super) handshake_timeout: Duration,
    /// A snapshot upload fails if its next chunk takes longer than this to arrive.
    pub(super) upload_idle: Duration,
    /// Limits concurrent downloads of snapshots.
    pub(super) downloads: Semaphore,
    pub(super) draining: watch::Receiver<bool>,
    pub(super) client_limits: Arc<ClientLimits>,
    /// Size to which a connection's QUIC receive window may grow.
    pub(super) receive_bytes: u64,
    /// Bytes that each subscription, backup or snapshot download adds to its connection's send
    /// window.
    pub(super) transfer_bytes: u64,
    /// Rate limit for log lines about refused clients and protocol violations.
    pub(super) lines: LogLimiter,
    pub(super) tcp_executor: Arc<OnceLock<TcpExecutor>>,
    pub(super) handshake_threads: HandshakeThreads,
}

impl<S> ServerContext<S> {
    /// Calls `write` to log a line about a client, unless the rate limit suppresses it. `write`
    /// gets a suffix for the line that says how many lines were suppressed, if any.
    pub(super) fn log(&self, write: impl FnOnce(&str)) {
        match self.lines.allow() {
            Some(0) => write(""),
            Some(count) => write(&format!(" ({count} similar lines were suppressed before it)")),
            None => {}
        }
    }
}

pub(super) fn check_role(caller: &Caller, action: Action<'_>) -> Result<(), Failure> {
    caller.check_role(role_needed(action))
}
