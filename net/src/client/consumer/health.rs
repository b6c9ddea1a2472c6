//! The state that a consumer shows to its program.
//!
//! The subscription and the keeper's activities meet outages independently. Each holds an
//! [`Outage`] while it waits, and the consumer is `Reconnecting` for as long as one exists.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use graven_protocol::Failure;
use tokio::sync::watch;

use crate::client::ConsumeError;
use crate::lock::lock;

/// What a [`Consumer`](super::Consumer) is doing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerState {
    /// It waits for its [lock](super::ConsumerBuilder::exclusive).
    Standby,
    /// It has begun or resumed, and has not reached the newest record yet.
    CatchingUp,
    /// It has delivered all records that its node had, and follows new ones.
    Live,
    /// It cannot read, move its cursor or ask for its lock, and keeps trying. The error is the last
    /// cause.
    Reconnecting(ConsumeError),
}

#[derive(Debug, Clone)]
pub(crate) struct Health(Arc<Mutex<Parts>>);

#[derive(Debug)]
struct Parts {
    shown: watch::Sender<ConsumerState>,
    /// The state apart from outages.
    activity: ConsumerState,
    /// The causes of the present outages, the newest last.
    outages: BTreeMap<u64, ConsumeError>,
}

/// An outage, which lasts until this value is dropped.
#[derive(Debug)]
pub(crate) struct Outage {
    health: Health,
    key: u64,
}

impl Health {
    pub(super) fn new(activity: ConsumerState) -> Health {
        let shown = watch::Sender::new(activity.clone());
        Health(Arc::new(Mutex::new(Parts { shown, activity, outages: BTreeMap::new() })))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<ConsumerState> {
        lock(&self.0).shown.subscribe()
    }

    pub(super) fn set(&self, activity: ConsumerState) {
        self.change(|parts| parts.activity = activity);
    }

    pub(super) fn on_caught_up(&self) {
        self.replace(&ConsumerState::CatchingUp, ConsumerState::Live);
    }

    pub(crate) fn on_resumed(&self) {
        self.replace(&ConsumerState::Live, ConsumerState::CatchingUp);
    }

    pub(crate) fn outage(&self, cause: Failure) -> Outage {
        let key = self.change(|parts| {
            let key = parts.outages.last_key_value().map_or(0, |(last, _)| last + 1);
            parts.outages.insert(key, cause.into());
            key
        });
        Outage { health: self.clone(), key }
    }

    fn replace(&self, from: &ConsumerState, to: ConsumerState) {
        self.change(|parts| {
            if parts.activity == *from {
                parts.activity = to;
            }
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut Parts) -> T) -> T {
        let mut parts = lock(&self.0);
        let result = change(&mut parts);

        let cause = parts.outages.values().next_back().cloned();
        let state = cause.map_or_else(|| parts.activity.clone(), ConsumerState::Reconnecting);
        if *parts.shown.borrow() != state {
            parts.shown.send_replace(state);
        }
        result
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.health.change(|parts| parts.outages.remove(&self.key));
    }
}
