//! The health of the cluster and the machine, which decides whether a call may fail or be late.
//!
//! A busy machine causes faults of its own. So a witness appends through another client and
//! runtime, and a slow append or an election counts as a fault. Deadlines count ticks of the
//! service's runtime, and so stand still while that runtime does not run.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;

use super::TIMEOUT;
use crate::common::connect;
use crate::findings::locked;

pub(super) const TICK: Duration = Duration::from_millis(100);
/// A tick or an append of the witness that takes this long counts as a fault.
const STALL: Duration = Duration::from_millis(700);
/// The time that a client may need to notice a dead connection: QUIC's idle timeout, and a margin.
pub(super) const RECOVERY: Duration = Duration::from_secs(7);
/// Some calls consist of several requests, each with its own timeout.
const DEADLINE: Duration = TIMEOUT.saturating_mul(5);

pub(super) struct Health(Mutex<State>);

struct State {
    has_fault: bool,
    calm_from: Instant,
    last_tick: Instant,
    last_witnessed: Instant,
    running_time: Duration,
    calm_time: Duration,
}

/// The time that counts towards a deadline.
#[derive(Clone, Copy)]
pub(super) enum Clock {
    /// Includes injected faults: for calls that the client's timeout bounds.
    Running,
    /// Excludes all faults: for calls that are documented to wait.
    Calm,
}

impl Health {
    pub(super) fn new() -> Health {
        let now = Instant::now();
        Health(Mutex::new(State {
            has_fault: false,
            calm_from: now,
            last_tick: now,
            last_witnessed: now,
            running_time: Duration::ZERO,
            calm_time: Duration::ZERO,
        }))
    }

    pub(super) async fn keep_time(self: Arc<Health>) {
        loop {
            sleep(TICK).await;
            let mut state = locked(&self.0);
            if state.is_calm_since(Instant::now()) {
                state.calm_time += TICK;
            }
            if state.has_fault || !state.is_stalled() {
                state.running_time += TICK;
            }
            if state.is_stalled() {
                state.excuse(Duration::ZERO);
            }
            state.last_tick = Instant::now();
        }
    }

    pub(super) fn begin_fault(&self) {
        locked(&self.0).has_fault = true;
    }

    pub(super) fn end_fault(&self, recovery: Duration) {
        let mut state = locked(&self.0);
        state.has_fault = false;
        state.last_tick = Instant::now();
        state.excuse(recovery);
    }

    pub(super) fn is_calm_since(&self, began: Instant) -> bool {
        locked(&self.0).is_calm_since(began)
    }

    /// Resolves when a call that begins now is overdue.
    pub(super) async fn overdue(&self, clock: Clock) {
        let deadline = self.time(clock) + DEADLINE;
        while self.time(clock) < deadline {
            sleep(deadline.saturating_sub(self.time(clock)).max(TICK)).await;
        }
    }

    fn time(&self, clock: Clock) -> Duration {
        let state = locked(&self.0);
        match clock {
            Clock::Running => state.running_time,
            Clock::Calm => state.calm_time,
        }
    }
}

impl State {
    fn is_calm_since(&self, began: Instant) -> bool {
        !self.has_fault && !self.is_stalled() && began >= self.calm_from
    }

    fn is_stalled(&self) -> bool {
        self.last_tick.elapsed() > STALL || self.last_witnessed.elapsed() > STALL
    }

    fn excuse(&mut self, recovery: Duration) {
        self.calm_from = self.calm_from.max(Instant::now() + recovery);
    }
}

/// A second client, which appends until it is dropped.
pub(super) struct Witness {
    _runtime: Runtime,
}

impl Witness {
    pub(super) fn start(health: Arc<Health>, file: PathBuf) -> Witness {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let client = runtime.block_on(connect(&file));
        let mut last_term = runtime.block_on(client.append(["witness"])).ok().map(|ack| ack.term);

        runtime.spawn(async move {
            loop {
                let term = client.append(["witness"]).await.ok().map(|ack| ack.term);
                if term.is_none() || term != last_term {
                    locked(&health.0).excuse(RECOVERY);
                }
                locked(&health.0).last_witnessed = Instant::now();
                last_term = term;
                sleep(2 * TICK).await;
            }
        });
        Witness { _runtime: runtime }
    }
}
