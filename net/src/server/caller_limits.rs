//! The limits of callers, shared between the listener and a node's other ports.

use std::sync::Arc;

use graven_frame::Group;
use tokio::sync::OwnedSemaphorePermit;

use super::append::GROUP_OVERHEAD_BYTES;
use super::client_limits::{ClientLimits, LocalAppends, Totals};
use super::{Caller, ServerConfig};
use crate::byte_budget::{ByteBudget, Charge};

/// The resource and rate limits of all callers (authenticated clients) of one node. The node passes
/// them to its listener with [`Server::start_with_limits`](super::Server::start_with_limits), and
/// enforces them itself on its other ports. A client thus has one set of limits across all ports.
/// Clones share their state.
#[derive(Debug, Clone)]
pub struct CallerLimits {
    pub(super) clients: Arc<ClientLimits>,
    /// Limits the bytes of the unanswered appends of all callers.
    pub(super) appends: Arc<ByteBudget>,
}

/// Permission to submit some appends. It is returned by [`CallerLimits::reserve_appends`].
#[derive(Debug)]
pub struct AppendPermit {
    /// The [number](CallerLimits::number) that identifies the caller on this node.
    pub number: u64,
    /// Guards that count the appends' bytes against three memory limits. These are the caller's
    /// limit for appends from other ports such as HTTP, the caller's total limit, and the node's
    /// limit. Keep the guards until the appends are answered.
    pub charges: [Charge; 3],
    /// A permit that blocks the caller's later appends, to keep them in order. Keep it until the
    /// appends of this `AppendPermit` are submitted.
    pub turn: Option<OwnedSemaphorePermit>,
}

impl CallerLimits {
    /// The limits that `config` sets, with nothing used yet.
    #[must_use]
    pub fn new(config: &ServerConfig) -> CallerLimits {
        let clients = ClientLimits::new(Totals {
            connections: config.max_connections,
            subscriptions: config.max_subscriptions,
            window_bytes: config.total_window_bytes,
            append_bytes: config.client_bytes.min(config.total_bytes - config.total_bytes / 4),
            connection_bytes: config.connection_bytes,
        });
        CallerLimits { clients, appends: ByteBudget::new(config.total_bytes) }
    }

    /// The number that identifies the caller on this node. The node uses it to schedule the appends
    /// of different callers fairly.
    #[must_use]
    pub fn number(&self, caller: &Caller) -> u64 {
        self.clients.appends(&caller.name).0
    }

    /// Acquires a permit under the caller's limit on concurrent requests.
    pub async fn turn(&self, caller: &Caller) -> Option<OwnedSemaphorePermit> {
        // Fails only if the semaphore is closed, which never happens.
        self.clients.active_requests(&caller.name).acquire_owned().await.ok()
    }

    /// Waits until the caller's limits allow it to append `groups`, and reserves memory for them.
    /// All appends that a caller reserves here share the limits of a single connection. Permits are
    /// granted in the order in which the futures were first polled.
    pub async fn reserve_appends<'a>(&self, caller: &Caller, groups: impl Iterator<Item = &'a Group>) -> AppendPermit {
        let len = groups.map(charged_bytes).sum();
        let (number, client) = self.clients.appends(&caller.name);
        let LocalAppends { turn, bytes } = self.clients.local_appends(&caller.name);

        // Fails only if the semaphore is closed, which never happens.
        let turn = turn.acquire_owned().await.ok();
        let wait = self.clients.delay_after_refusals(&caller.name, 0);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }

        // Reserves memory for all appends at once. Reserving it append by append could deadlock,
        // because a task would wait for memory while it holds some.
        let charges = [bytes.charge(len).await, client.charge(len).await, self.appends.charge(len).await];
        AppendPermit { number, charges, turn }
    }

    /// Counts refused appends against the rate limit of the caller `name`. If the caller exceeds
    /// that limit, its next calls of `reserve_appends` are delayed.
    pub fn add_refusals(&self, name: &Arc<str>, count: u32) {
        if count > 0 {
            self.clients.add_refusals(name, count);
        }
    }
}

/// The number of bytes that `group` counts against the memory limits: its size plus a fixed
/// overhead.
fn charged_bytes(group: &Group) -> usize {
    group.body().len() + GROUP_OVERHEAD_BYTES
}
