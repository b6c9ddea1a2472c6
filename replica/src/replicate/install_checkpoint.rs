//! Checkpoint installation, for followers that need entries which the leader has deleted
//! (InstallSnapshot, Raft paper 7).
//!
//! The leader offers its oldest checkpoint repeatedly until the follower answers. The follower
//! fetches the checkpoint in the background, verifies it completely, and lets the log thread
//! replace its log. During that job the follower accepts no appends, and neither votes nor
//! campaigns, because its log is in transition.
//!
//! A leader may have lost the checkpoint at which its log begins. It cannot offer a later one,
//! because the follower would never get the records between the two checkpoints, which readers
//! still need. The leader [gives way](crate::leadership) instead.
//!
//! On disk, the checkpoint is first written durably under a temporary name, then the log is reset
//! to begin after the checkpoint, and then the checkpoint is renamed. After a power failure at any
//! point, startup finds either the old log or the new one with its checkpoint
//! ([`crate::disk::restore`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_raft::{Index, LogId, NodeId, Role, Term, Tick};
use graven_snapshot::Checkpoint;

use crate::background::Outcome;
use crate::context::Context;
use crate::disk::checkpoint::State;
use crate::disk::queue::OnCompletion;
use crate::disk::restored::DurableCheckpoint;
use crate::effect::{Alarm, Effect, Fetch, FileOp, Now};
use crate::replicate::follower_lag::FollowerLags;
use crate::replicate::log_pins::LogPins;

/// Interval at which the leader repeats its offer of a checkpoint until the follower answers. A
/// follower ignores the repeated offers while it is fetching the checkpoint.
const OFFER_EVERY_US: u64 = 500_000;
/// If a checkpoint did not fit on this follower's disk, the follower ignores the leader's offers of
/// a checkpoint for this long. Each new attempt decodes and writes the whole checkpoint again.
const ROOM_US: u64 = 3_000_000;

/// State of checkpoint transfers. It covers the checkpoints that this node offers as a leader, and
/// the checkpoint that it receives as a follower.
#[derive(Debug, Default)]
pub(crate) struct Installs {
    /// The followers that need a checkpoint, each with the time at which the leader next offers it
    /// a checkpoint.
    offers: BTreeMap<NodeId, Tick>,
    /// Whether followers wait for a checkpoint that this leader does not have.
    is_lacking: bool,
    fetching: Option<Fetch>,
    /// The last checkpoint that this node started to fetch. The field is cleared once the node has
    /// caught up with the leader's commit index.
    catching_up: Option<Fetch>,
    installing: Option<Installing>,
    /// The time at which the last install of a checkpoint failed because the disk was full; `None`
    /// if the last install succeeded.
    no_room: Option<Tick>,
}

/// A checkpoint that is replacing this node's log.
#[derive(Debug)]
pub(crate) struct Installing {
    pub(crate) from: NodeId,
    pub(crate) checkpoint: Arc<Checkpoint>,
    pub(crate) state: State,
}

/// The result of decoding a fetched checkpoint.
#[derive(Debug)]
pub(crate) struct Decoded {
    fetch: Fetch,
    /// The checkpoint and its decoded state. `None` if the fetch failed, or returned a malformed
    /// checkpoint or not the requested one.
    found: Option<(Checkpoint, State)>,
}

impl Installs {
    pub(crate) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Whether a checkpoint is being fetched or installed.
    pub(crate) fn is_busy(&self) -> bool {
        self.fetching.is_some() || self.is_installing()
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.offers.values().min().copied()
    }

    /// Stops offering checkpoints to followers, after a loss of leadership.
    pub(crate) fn forget_offers(&mut self) {
        self.offers.clear();
        self.is_lacking = false;
    }

    /// Whether a follower waits for a checkpoint that this leader does not have.
    pub(crate) fn lacks_checkpoint(&self) -> bool {
        self.is_lacking
    }

    pub(crate) fn offers(&self) -> usize {
        self.offers.len()
    }

    /// Called when this follower starts to fetch a checkpoint. Returns an alarm if a change of
    /// leader forces the follower to start over with a newer checkpoint. That can happen because
    /// only the old leader kept the log entries after the old checkpoint
    /// ([`crate::replicate::log_pins`]).
    fn begins(&mut self, fetch: Fetch) -> Option<Alarm> {
        let before = self.catching_up.replace(fetch)?;
        (before.from != fetch.from && before.base.index < fetch.base.index).then_some(Alarm::FetchStartsOver {
            from: (before.from, before.base.index.0),
            to: (fetch.from, fetch.base.index.0),
        })
    }

    /// Ends this follower's catch-up after a checkpoint, if its commit index `commit` has reached
    /// the leader's commit index `leaders`.
    pub(crate) fn follows(&mut self, commit: Index, leaders: Index) {
        if commit >= leaders {
            self.catching_up = None;
        }
    }

    /// Schedules a checkpoint offer to a follower that needs deleted entries. An offer that is
    /// already scheduled keeps its time, so that a failed install is not retried early.
    pub(crate) fn needed_by(&mut self, to: NodeId, now: Tick) {
        self.offers.entry(to).or_insert(now);
    }

    /// Offers the checkpoint `kept` to the followers whose next offer is due.
    pub(crate) fn make_offers(
        &mut self,
        ctx: &mut Context,
        kept: Option<DurableCheckpoint>,
        pins: &mut LogPins,
        lags: &mut FollowerLags,
        now: Tick,
    ) {
        self.is_lacking = kept.is_none() && !self.offers.is_empty();

        let due: Vec<NodeId> = self.offers.iter().filter(|(_, at)| **at <= now).map(|(to, _)| *to).collect();
        for to in due {
            let Some(DurableCheckpoint { index, term, .. }) = kept else {
                self.offers.insert(to, now.after(OFFER_EVERY_US));
                continue;
            };

            let is_needed = ctx.core.offer_install(now, to, LogId { term: Term(term), index });
            if !is_needed {
                self.offers.remove(&to);
                continue;
            }

            pins.offered(to, index, now);
            lags.offered(to, index);
            self.offers.insert(to, now.after(OFFER_EVERY_US));
        }
    }

    /// Starts fetching the checkpoint at `base` that the leader offers, unless a transfer is in
    /// progress or the disk was just found to be full.
    pub(crate) fn on_offer(&mut self, ctx: &mut Context, from: NodeId, base: LogId, now: Tick) {
        let lacks_room = self.no_room.is_some_and(|at| now.since(at) < ROOM_US);
        if self.is_installing() || self.fetching.is_some() || lacks_room {
            return;
        }

        let fetch = Fetch { token: ctx.next_token(), from, base };
        self.fetching = Some(fetch);
        if let Some(alarm) = self.begins(fetch) {
            ctx.alarm(alarm);
        }
        ctx.effects.push_back(Effect::Fetch(fetch));
    }

    /// Handles the result of an [`Effect::Fetch`]. `checkpoint` is `None` if the fetch failed.
    pub(crate) fn fetched(&mut self, ctx: &mut Context, token: u64, checkpoint: Option<Checkpoint>) {
        let Some(fetch) = self.fetching.filter(|fetch| fetch.token == token) else { return };
        let cluster = ctx.config.cluster;

        ctx.background.push(move || {
            let asked =
                checkpoint.filter(|checkpoint| checkpoint.cluster == cluster && base_of(checkpoint) == fetch.base);
            let state = asked.as_ref().and_then(|checkpoint| State::decode(&checkpoint.state).ok());
            Outcome::Decoded(Decoded { fetch, found: asked.zip(state) })
        });
    }

    /// Begins to install the fetched checkpoint, if this node still needs it.
    pub(crate) fn on_decoded(&mut self, ctx: &mut Context, now: Now, Decoded { fetch, found }: Decoded) {
        if self.fetching.take_if(|current| *current == fetch).is_none() {
            return ctx.background.free(found);
        }

        // The checkpoint may no longer be needed, because another leader may have sent this node
        // its missing entries during the download.
        let wanted = ctx.core.role() == Role::Follower && fetch.base.index > ctx.core.commit();
        match found {
            Some((checkpoint, state)) if wanted && ctx.core.term_at(fetch.base.index) != Some(fetch.base.term) => {
                let checkpoint = Arc::new(checkpoint);
                ctx.core.abstain(now.tick, true);
                ctx.file_op(FileOp::Install(Arc::clone(&checkpoint)), OnCompletion::Installed);
                self.installing = Some(Installing { from: fetch.from, checkpoint, state });
            }
            Some(unneeded) => ctx.background.free(unneeded),
            None => {
                ctx.alarm(Alarm::NotFetched { peer: fetch.from, index: fetch.base.index.0 });
                ctx.core.answer_install(now.tick, fetch.from, fetch.base, false);
            }
        }
    }

    /// Removes and returns the state of the checkpoint install in progress. The replica calls this
    /// when the disk job for the install has completed.
    pub(crate) fn take_installing(&mut self) -> Option<Installing> {
        self.installing.take()
    }

    /// Records whether the checkpoint from the leader fit on the disk. Of several consecutive
    /// failures, only the first raises an alarm.
    pub(crate) fn note_room(&mut self, ctx: &mut Context, index: Index, had_room: bool, now: Tick) {
        if !had_room && self.no_room.is_none() {
            ctx.alarm(Alarm::NoRoomForCheckpoint { index: index.0 });
        }
        self.no_room = (!had_room).then_some(now);
    }
}

/// The last entry that a checkpoint covers.
pub(crate) fn base_of(checkpoint: &Checkpoint) -> LogId {
    LogId { term: Term(checkpoint.base.term), index: Index(checkpoint.base.index) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetch(from: u64, index: u64) -> Fetch {
        Fetch { token: 1, from: NodeId(from), base: LogId { term: Term(1), index: Index(index) } }
    }

    #[test]
    fn a_transfer_that_another_leader_starts_over_is_told_and_no_other() {
        let mut installs = Installs::default();
        assert_eq!(installs.begins(fetch(1, 10)), None, "the first one");
        assert_eq!(installs.begins(fetch(1, 20)), None, "its leader told of it");
        assert_eq!(installs.begins(fetch(3, 20)), None, "the same one");
        installs.follows(Index(25), Index(40));
        let words = installs.begins(fetch(2, 30)).expect("there was more to come").to_string();
        assert!(words.contains("entry 20") && words.contains("entry 30"), "{words}");
        installs.follows(Index(50), Index(50));
        assert_eq!(installs.begins(fetch(3, 90)), None, "it was away in between");
    }
}
