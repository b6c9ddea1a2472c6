//! The limits of callers, shared between the listener and a node's other ports.

use std::sync::Arc;

use graven_frame::Group;
use tokio::sync::OwnedSemaphorePermit;

use super::append::GROUP_OVERHEAD_BYTES;
use super::client_limits::{ClientLimits, LocalAppends, Totals};
use super::{Caller, ServerConfig};
use crate::byte_budget::{ByteBudget, Charge};

/// The limits of all callers of one node. The node passes them to its listener with
/// [`Server::start_with_limits`](super::Server::start_with_limits), and applies them itself to the
/// callers of its other ports. A name thus has one set of limits on all ports. Clones share their
/// state.
#[derive(Debug, Clone)]
pub struct CallerLimits {
    pub(super) clients: Arc<ClientLimits>,
    /// Limits the bytes of the unanswered appends of all callers.
    pub(super) appends: Arc<ByteBudget>,
}

/// Permission to submit some appends. It is returned by [`CallerLimits::reserve_appends`].
#[derive(Debug)]
pub struct AppendPermit {
    /// The caller's [number](CallerLimits::number).
    pub number: u64,
    /// The appends' bytes in the budgets of the caller's ports, of the caller and of the node. Keep
    /// them until the appends are answered.
    pub charges: [Charge; 3],
    /// Holds back the caller's later appends. Keep it until these appends are submitted.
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

    /// Waits until the caller's limits allow `groups`. All such appends of a caller together have
    /// the limits of one connection. Permits are granted in the order in which the futures were
    /// first polled.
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

        // Reserves memory for all appends at once. Waiting for more of a budget while holding some
        // of it could deadlock.
        let charges = [bytes.charge(len).await, client.charge(len).await, self.appends.charge(len).await];
        AppendPermit { number, charges, turn }
    }

    /// Counts refused appends of the caller `name`. Too many of them delay its next permits.
    pub fn add_refusals(&self, name: &Arc<str>, count: u32) {
        if count > 0 {
            self.clients.add_refusals(name, count);
        }
    }
}

/// The bytes with which `group` counts against the memory limits.
pub(super) fn charged_bytes(group: &Group) -> usize {
    group.body().len() + GROUP_OVERHEAD_BYTES
}
