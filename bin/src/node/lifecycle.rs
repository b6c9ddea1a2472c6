//! The lifecycle of an embedded node.
//!
//! A node goes from `Running` through `Stopping` to `Stopped`. It can fail in any of these phases,
//! and then keeps its first cause for ever.

use std::sync::Mutex;

use graven_net::lock::lock;
use graven_node::Fatal;
use tokio::sync::watch;

#[derive(Debug)]
pub(super) struct Lifecycle {
    phase: watch::Sender<Phase>,
    /// The error behind [`Phase::Failed`], until a caller takes it. `Fatal` cannot be cloned.
    fatal: Mutex<Option<Fatal>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// The node takes no new records, and answers the accepted ones.
    Stopping,
    Stopped,
    /// The node has stopped because it is no member any more.
    Removed,
    Failed(String),
}

impl Lifecycle {
    pub(super) fn new() -> Lifecycle {
        Lifecycle { phase: watch::Sender::new(Phase::Running), fatal: Mutex::new(None) }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    #[inline]
    pub(super) fn is_running(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Running)
    }

    /// Moves to the phase `next`, unless the node has failed.
    pub(super) fn enter(&self, next: Phase) {
        self.phase.send_modify(|phase| {
            if phase.failure().is_none() {
                *phase = next;
            }
        });
    }

    pub(super) fn fail(&self, fatal: Fatal) {
        let cause = fatal.to_string();
        *lock(&self.fatal) = Some(fatal);
        self.enter(Phase::Failed(cause));
    }

    /// Waits for a failure. The first caller gets the error itself, and later ones its message.
    pub(super) async fn failed(&self) -> Fatal {
        let mut phase = self.phase.subscribe();
        loop {
            if let Some(cause) = phase.borrow_and_update().failure() {
                return lock(&self.fatal).take().unwrap_or_else(|| Fatal::Machine(cause.to_owned()));
            }
            // Cannot fail, because `self` holds the sender.
            let _ = phase.changed().await;
        }
    }
}

impl Phase {
    fn failure(&self) -> Option<&str> {
        match self {
            Phase::Running | Phase::Stopping | Phase::Stopped => None,
            Phase::Removed => Some("this node was removed from its cluster; do not start it again"),
            Phase::Failed(cause) => Some(cause),
        }
    }
}
