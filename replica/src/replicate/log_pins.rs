//! Log pins: the leader keeps trimmed entries that a follower needs after a checkpoint.
//!
//! A follower that needs deleted entries gets a checkpoint, and then the entries after it. Trims
//! continue during the transfer, and readers see them at once, but the leader delays deleting the
//! files. Without pins, a cluster that trims faster than a follower catches up would send it one
//! checkpoint after another forever.
//!
//! A pin is limited by [`PIN_CHECKPOINTS_MAX`]. It also ends after [`PIN_US_MAX`] without progress,
//! or if the disk of this node or of the follower fills up. The leader then raises an alarm,
//! deletes the entries, and offers the follower a newer checkpoint.
//!
//! A pin also ends if the follower is silent for [`PIN_SILENT_US`], or if leadership is lost. The
//! next leader may have deleted the entries, so the follower may have to start over
//! ([`super::install_checkpoint`]).
//!
//! A pin lasts for one attempt to get the checkpoint. After a failure, the follower is offered the
//! newest checkpoint that the trims allow, which may be small enough for its disk.

use std::collections::BTreeMap;

use graven_raft::{Follower, Index, NodeId, ProgressState, Tick};

use crate::context::Context;
use crate::disk::restored::DurableCheckpoint;
use crate::effect::Alarm;

/// Limit on the trimmed log that the leader keeps for a follower that is catching up. The unit is
/// checkpoints, and there is one checkpoint per log segment. With 64 MiB segments the limit is 1
/// GiB, or ten seconds of appends at full speed, which is enough time to fetch any checkpoint.
pub(crate) const PIN_CHECKPOINTS_MAX: usize = 16;
/// Maximum time for which the leader keeps trimmed entries for a follower that makes no progress.
pub(crate) const PIN_US_MAX: u64 = 300_000_000;
/// The leader stops keeping trimmed entries for a follower that has been silent for this long.
/// Restarting a node takes less time. A follower that returns later gets a new checkpoint.
pub(crate) const PIN_SILENT_US: u64 = 30_000_000;

#[derive(Debug, Default)]
pub(crate) struct LogPins(BTreeMap<NodeId, Pin>);

#[derive(Debug, Clone, Copy)]
struct Pin {
    /// The log index of the checkpoint that was offered to the follower. The leader keeps the
    /// entries after this index.
    index: Index,
    /// When the checkpoint was last offered, or the follower last stored entries.
    since: Tick,
    /// The follower's match index at its last progress.
    matched: Index,
    /// The log index of the last checkpoint that the leader has begun. It may not be stored yet,
    /// but will soon allow the log before it to be deleted.
    newest_begun: Index,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PinRelease {
    /// The leader stops keeping log entries for the follower without an alarm, because the follower
    /// no longer needs them or is unreachable.
    Quietly,
    /// The leader stops keeping log entries for the follower, which must start over with a newer
    /// checkpoint. The string is the reason to put into the alarm.
    Loudly(&'static str),
}

impl Pin {
    /// The highest index that the leader may delete without harming this follower's catch-up.
    fn position(&self, follower: &Follower) -> Index {
        match follower.state {
            ProgressState::Snapshot => self.index,
            _ => self.index.max(follower.matched),
        }
    }

    /// Decides whether the leader should stop keeping trimmed entries for this follower, and why.
    /// The leader wants to delete the log up to index `until`. `kept` lists the stored checkpoints,
    /// and the follower may delay the deletion of at most `max_held` of them.
    fn reason_to_end(
        &self,
        follower: &Follower,
        now: Tick,
        kept: &[DurableCheckpoint],
        max_held: usize,
        until: Index,
    ) -> Option<PinRelease> {
        let position = self.position(follower);
        let newest = kept.last().map_or(until, |kept| kept.index).max(self.newest_begun);
        let held = kept.iter().filter(|kept| kept.index > position && kept.index <= until).count();
        if position >= newest || now.since(follower.heard) > PIN_SILENT_US {
            Some(PinRelease::Quietly)
        } else if held > max_held {
            Some(PinRelease::Loudly("the log grew by more than is kept for a transfer"))
        } else if held > 0 && follower.full && follower.matched >= self.index {
            // The follower has installed the checkpoint, but its disk is too full to store the log
            // up to the trims that would free space. A newer checkpoint lets it skip those entries.
            Some(PinRelease::Loudly("its disk is full"))
        } else if held > 0 && now.since(self.since) > PIN_US_MAX {
            Some(PinRelease::Loudly("it made no progress for five minutes"))
        } else {
            None
        }
    }
}

impl LogPins {
    /// Keeps the entries after the checkpoint at `index` for the follower `to`, which was offered
    /// that checkpoint. Repeated offers count as progress, because a follower reports a download
    /// that gets no byte for 10 s as failed.
    pub(crate) fn offered(&mut self, to: NodeId, index: Index, now: Tick) {
        match self.0.get_mut(&to).filter(|pin| pin.index == index) {
            Some(pin) => pin.since = now,
            None => {
                self.0.insert(to, Pin { index, since: now, matched: Index::ZERO, newest_begun: index });
            }
        }
    }

    /// Ends the pin of `follower`, which has failed to fetch or install the checkpoint at `index`.
    pub(crate) fn attempt_failed(&mut self, follower: NodeId, index: Index) {
        self.0.retain(|node, pin| *node != follower || pin.index != index);
    }

    /// Each follower with a pin, and the last entry of the checkpoint that it was offered.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, Index)> {
        self.0.iter().map(|(node, pin)| (*node, pin.index))
    }

    pub(crate) fn note_newest_begun(&mut self, index: Index) {
        for pin in self.0.values_mut() {
            pin.newest_begun = index;
        }
    }

    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    /// Returns the index up to which the leader may delete its log: `until`, or less if a follower
    /// that is catching up still needs the entries.
    ///
    /// The leader stops keeping entries for a follower that makes no progress, or that falls more
    /// than `max_held` checkpoints behind `until`. `kept` lists the stored checkpoints.
    pub(crate) fn release_up_to(
        &mut self,
        ctx: &mut Context,
        kept: &[DurableCheckpoint],
        max_held: usize,
        now: Tick,
        until: Index,
    ) -> Index {
        let mut lowest = until;
        let mut over = Vec::new();

        for (node, pin) in &mut self.0 {
            let follower = ctx.core.progress().find(|follower| follower.node == *node);
            if let Some(follower) = follower.filter(|follower| follower.matched > pin.matched) {
                pin.matched = follower.matched;
                pin.since = now;
            }

            let ended = match &follower {
                Some(_) if ctx.is_starved() => Some(PinRelease::Loudly("the disk is full")),
                Some(follower) => pin.reason_to_end(follower, now, kept, max_held, until),
                None => Some(PinRelease::Quietly),
            };
            match (ended, follower) {
                (None, Some(follower)) => lowest = lowest.min(pin.position(&follower)),
                (ended, _) => over.push((*node, pin.index, ended)),
            }
        }

        for (node, index, ended) in over {
            self.0.remove(&node);
            if let Some(PinRelease::Loudly(why)) = ended {
                ctx.alarm(Alarm::TransferStartsOver { peer: node, index: index.0, why });
            }
        }
        lowest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offsets::LogOffset;

    fn follower(state: ProgressState, matched: u64, heard: Tick) -> Follower {
        Follower {
            node: NodeId(2),
            matched: Index(matched),
            next: Index(matched + 1),
            state,
            inflight_bytes: 0,
            heard,
            round: 0,
            lost: None,
            full: false,
        }
    }

    fn kept(count: u64) -> Vec<DurableCheckpoint> {
        (1..=count)
            .map(|nth| DurableCheckpoint { index: Index(nth * 10), term: 1, next_offset: LogOffset(nth * 10) })
            .collect()
    }

    const PIN: Pin = Pin { index: Index(10), since: Tick(0), matched: Index(0), newest_begun: Index(10) };
    const HELD_MAX: usize = 16;

    #[test]
    fn what_follows_the_offered_checkpoint_is_kept_and_then_what_follows_the_last_entry_it_has() {
        let fetching = follower(ProgressState::Snapshot, 7, Tick(0));
        let fed = follower(ProgressState::Replicate, 27, Tick(0));
        assert_eq!((PIN.position(&fetching), PIN.position(&fed)), (Index(10), Index(27)));
        assert_eq!(PIN.reason_to_end(&fetching, Tick(1), &kept(4), HELD_MAX, Index(30)), None);
        assert_eq!(PIN.reason_to_end(&fed, Tick(1), &kept(4), HELD_MAX, Index(30)), None);
        let there = follower(ProgressState::Replicate, 40, Tick(0));
        assert_eq!(
            PIN.reason_to_end(&there, Tick(1), &kept(4), HELD_MAX, Index(30)),
            Some(PinRelease::Quietly),
            "it has what no release can take"
        );
    }

    #[test]
    fn bytes_time_and_silence_end_it() {
        let at = Tick(PIN_US_MAX + 1);
        let fetching = |heard| follower(ProgressState::Snapshot, 7, heard);
        let max_held = HELD_MAX as u64 + 1;
        assert_eq!(
            PIN.reason_to_end(&fetching(Tick(0)), Tick(1), &kept(max_held), HELD_MAX, Index(max_held * 10)),
            None
        );
        let more = max_held + 1;
        assert!(matches!(
            PIN.reason_to_end(&fetching(Tick(0)), Tick(1), &kept(more), HELD_MAX, Index(more * 10)),
            Some(PinRelease::Loudly(_))
        ));
        assert!(matches!(
            PIN.reason_to_end(&fetching(at), at, &kept(4), HELD_MAX, Index(30)),
            Some(PinRelease::Loudly(_))
        ));
        assert_eq!(PIN.reason_to_end(&fetching(at), at, &kept(4), HELD_MAX, Index(10)), None, "nothing waits for it");
        assert_eq!(
            PIN.reason_to_end(&fetching(Tick(0)), Tick(PIN_SILENT_US + 1), &kept(4), HELD_MAX, Index(30)),
            Some(PinRelease::Quietly)
        );
    }

    #[test]
    fn a_full_follower_loses_its_pin_only_after_it_has_installed_the_checkpoint() {
        let full = |state, matched| Follower { full: true, ..follower(state, matched, Tick(0)) };
        let reason = |follower| PIN.reason_to_end(&follower, Tick(1), &kept(4), HELD_MAX, Index(30));

        assert_eq!(reason(full(ProgressState::Snapshot, 7)), None);
        assert_eq!(reason(full(ProgressState::Replicate, 17)), Some(PinRelease::Loudly("its disk is full")));
    }

    #[test]
    fn a_long_download_is_progress() {
        let mut pins = LogPins::default();
        pins.offered(NodeId(2), Index(10), Tick(0));
        pins.offered(NodeId(2), Index(10), Tick(600_000_000));
        assert_eq!(pins.0[&NodeId(2)].since, Tick(600_000_000));
    }

    #[test]
    fn a_failure_ends_only_the_pin_of_its_follower_and_checkpoint() {
        let mut pins = LogPins::default();
        pins.offered(NodeId(2), Index(20), Tick(0));
        pins.offered(NodeId(3), Index(20), Tick(0));

        pins.attempt_failed(NodeId(2), Index(10));
        pins.attempt_failed(NodeId(3), Index(20));
        assert_eq!(Vec::from_iter(pins.iter()), [(NodeId(2), Index(20))]);
    }
}
