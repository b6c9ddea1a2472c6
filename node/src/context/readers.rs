//! What a node knows about its live readers as a whole: whether there are any, and whether they
//! would be better served by another node.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use tokio::time::Instant;

/// The state that the protocol thread, the lag check and all live readers share.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// Everything on this node that waits for new commits. While the count is above zero, the
    /// leader sends this node each commit at once. Otherwise a commit travels with the next entry.
    pub(crate) waiting: Headcount,
    /// See [`Readers::count_program`].
    program: OnceLock<Counted>,
    /// The result of the last lag check. Only readers that can move hold a receiver.
    pub(crate) lag: watch::Sender<LagCheck>,
    /// Whether committed entries are still waiting for this node's disk. It is set before their
    /// appends are acknowledged.
    pub(crate) has_unsynced_commits: AtomicBool,
}

impl Readers {
    /// Counts the embedding program as waiting from now on, because it waits for its state machine.
    /// The machine alone does not count.
    pub(crate) fn count_program(&self) {
        self.program.get_or_init(|| self.waiting.enter());
    }
}

/// A count of readers.
#[derive(Debug, Default)]
pub struct Headcount(Arc<()>);

/// One reader in a [`Headcount`], until this value is dropped.
#[derive(Debug, Clone)]
pub struct Counted {
    _count: Arc<()>,
}

impl Headcount {
    /// Adds a reader.
    #[must_use]
    pub fn enter(&self) -> Counted {
        Counted { _count: Arc::clone(&self.0) }
    }

    /// The current number of readers.
    #[must_use]
    pub fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lag {
    /// This node is up to date, or no reachable member has more records.
    None,
    /// Another member has more records.
    Behind,
    /// The members that answer are no majority.
    Isolated,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LagCheck {
    pub(crate) lag: Lag,
    pub(crate) at: Instant,
    /// The number of the current outage. It increases whenever this node begins to lag or loses
    /// contact with the other members.
    pub(crate) outage: u64,
}

impl Default for LagCheck {
    fn default() -> LagCheck {
        LagCheck { lag: Lag::None, at: Instant::now(), outage: 0 }
    }
}

impl LagCheck {
    /// Stores the result of a check. Returns whether readers must be woken, which is unnecessary
    /// while the node stays healthy.
    pub(crate) fn update(&mut self, lag: Lag) -> bool {
        let was_well = self.lag == Lag::None;
        self.outage += u64::from(was_well && lag != Lag::None);
        self.lag = lag;
        self.at = Instant::now();
        !was_well || lag != Lag::None
    }
}
