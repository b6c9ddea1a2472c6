//! The elections that this node has won after a leader fell silent, for `graven doctor`.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_raft::Role;

#[derive(Debug, Default)]
pub(crate) struct RecentElections(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether this node's campaign was unplanned, meaning that it began with a pre-vote. A
    /// leadership transfer skips the pre-vote.
    is_unplanned: bool,
    wins: VecDeque<Instant>,
}

impl RecentElections {
    pub(crate) fn on_role(&self, role: Role) {
        let mut state = lock(&self.0);
        if role == Role::Leader && state.is_unplanned {
            state.wins.push_front(Instant::now());
            state.wins.truncate(WINS_MAX);
        }
        if role != Role::Candidate {
            state.is_unplanned = role == Role::PreCandidate;
        }
    }

    pub(crate) fn in_last_hour(&self) -> u64 {
        let state = lock(&self.0);
        state.wins.iter().filter(|won| won.elapsed() < HOUR).count() as u64
    }
}

const WINS_MAX: usize = 1000;
const HOUR: Duration = Duration::from_secs(3600);
