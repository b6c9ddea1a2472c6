//! All nodes go back to an older copy of their disks, while clients keep running.
//!
//! Two clusters with the same seed run alike up to the moment of the copy. One of them goes on, and
//! makes the history that is lost. The other one starts from the copy with other random numbers,
//! and receives the appends of the lost history's sessions. It must not acknowledge any of them.
//!
//! In half of the runs the operator follows the manual. Then no fence of the lost history may be
//! granted again.

use graven_frame::Group;
use graven_replica::append::idempotency_keys::has_key;
use graven_replica::histories::ColdCopy;

use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};
use crate::locks::LockClient;
use crate::rng::Rng;
use crate::workload::Request;

/// Share of runs in which the operator takes the steps of the manual, in thousandths.
const BY_THE_MANUAL: u64 = 500;
/// Share of events after which a client of the lost history sends an append, in thousandths.
const STRAY_APPENDS: u64 = 50;

impl Cluster {
    /// Runs `steps` events with faults, with a return to a cold copy in their middle. `lost` is a
    /// new cluster with the same seed.
    pub(crate) fn run_with_cold_copy(&mut self, steps: u64, mut lost: Cluster) -> Checked {
        self.run_until_copy(steps / 2)?;
        lost.run_until_copy(steps / 2)?;
        let strays = lost.run_lost_history(steps)?;

        self.trace.line(self.now_us, format_args!("all nodes are back at the copy"));
        self.rng = Rng::new(!self.rng.draw());
        if self.rng.chance(BY_THE_MANUAL) {
            self.checkers.locks.remember_fences(&lost.checkers.locks);
            for node in &mut self.nodes {
                node.cold_copy = Some(ColdCopy { history: 0, keeps_tokens: false });
            }
        }

        while self.stats.steps < steps {
            self.step()?;
            self.maybe_send_stray(&strays)?;
        }
        self.heal();
        self.run_until_done()?;
        self.check_strays()?;
        self.checkers.linearizable()
    }

    /// Runs with faults, and then stops all nodes and clients for the copy. They start again soon.
    fn run_until_copy(&mut self, steps: u64) -> Checked {
        self.schedule_faults();
        while self.stats.steps < steps {
            self.step()?;
        }

        self.retain_events(|event| !matches!(event, Event::Start { .. } | Event::Request { .. }));
        for node in 1..=self.nodes.len() as u64 {
            self.stop(node, true);
            self.after(1_000, 5_000, Event::Start { node });
        }
        for writer in &mut self.writers {
            writer.restart();
        }
        for client in 0..self.lock_clients.len() {
            self.lock_clients[client] = LockClient::default();
            self.checkers.locks.released(client);
        }
        Ok(())
    }

    /// Runs on from the copy. Returns the appends of all sessions that were opened since.
    fn run_lost_history(&mut self, steps: u64) -> Result<Vec<Group>, Violation> {
        let before_copy = self.requests.len();
        while self.stats.steps < steps {
            self.step()?;
        }

        let of_session = |request: &Request| match request {
            Request::Append { group, .. } if !has_key(group.header()) => Some(group.clone()),
            _ => None,
        };
        Ok(self.requests[before_copy..].iter().filter_map(of_session).collect())
    }

    fn maybe_send_stray(&mut self, strays: &[Group]) -> Checked {
        if strays.is_empty() || !self.rng.chance(STRAY_APPENDS) {
            return Ok(());
        }
        let Some(leader) = self.leader() else { return Ok(()) };

        let group = self.rng.pick(strays).clone();
        self.append_from_outside(leader, group)?;
        self.check_strays()
    }

    fn check_strays(&mut self) -> Checked {
        match std::mem::take(&mut self.answered).into_values().find_map(Result::ok) {
            Some(answer) => violated("P7", format!("an append in a session of the lost history gets {answer:?}")),
            None => Ok(()),
        }
    }
}
