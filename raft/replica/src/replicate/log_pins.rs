//! Log pins: the leader keeps trimmed entries that a follower needs after a checkpoint.
//!
//! A follower that needs released entries gets a checkpoint, and then the entries after it. Trims
//! continue during the transfer, and readers see them at once, but the leader delays the release of
//! its files. Without pins, a cluster that trims faster than a follower catches up would send it
//! one checkpoint after another forever.
//!
//! A pin is limited by [`PIN_CHECKPOINTS_MAX`] and [`PIN_US_MAX`]. It ends early if the follower is
//! silent for [`PIN_SILENT_US`], if this node's disk is full, or if leadership is lost: the next
//! leader may have released those entries, and the follower then reports that it starts over
//! ([`super::install_checkpoint`]). When a limit is exceeded, the leader raises an alarm, releases
//! the log, and offers the follower the checkpoint at the new start of the log.

use std::collections::BTreeMap;

use graven_raft::{Follower, NodeId, ProgressState, Tick};

use crate::context::Context;
use crate::disk::found::Kept;
use crate::effect::Alarm;

/// Maximum length of log kept for a transfer, in checkpoints, one per segment. With 64 MiB segments
/// this is 1 GiB, or ten seconds of appends at full speed, which is enough to fetch any checkpoint.
pub(crate) const PIN_CHECKPOINTS_MAX: usize = 16;
/// Maximum duration of a pin. A follower that has not caught up after five minutes will not.
pub(crate) const PIN_US_MAX: u64 = 300_000_000;
/// Silence after which a pin ends. A restarting follower is back sooner; one that stays away longer
/// gets a new checkpoint.
pub(crate) const PIN_SILENT_US: u64 = 30_000_000;

#[derive(Debug, Default)]
pub(crate) struct LogPins(BTreeMap<NodeId, Pin>);

#[derive(Debug, Clone, Copy)]
struct Pin {
    /// The last entry of the offered checkpoint; the entries after it are kept.
    index: u64,
    since: Tick,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Over {
    /// The follower no longer needs the pinned entries, or is unreachable.
    Quietly,
    /// The transfer must start over, for this reason.
    Loudly(&'static str),
}

impl Pin {
    /// The last entry that may be released.
    fn position(&self, follower: &Follower) -> u64 {
        match follower.state {
            ProgressState::Snapshot => self.index,
            _ => self.index.max(follower.matched.0),
        }
    }

    /// Whether the pin ends, if the log is to be released up to `until` and at most `most`
    /// checkpoints may be kept.
    fn judge(&self, follower: &Follower, now: Tick, (kept, most): (&[Kept], usize), until: u64) -> Option<Over> {
        let position = self.position(follower);
        let newest = kept.last().map_or(until, |kept| kept.index);
        let held = kept.iter().filter(|kept| kept.index > position && kept.index <= until).count();
        if position >= newest || now.since(follower.heard) > PIN_SILENT_US {
            Some(Over::Quietly)
        } else if held > most {
            Some(Over::Loudly("the log grew by more than is kept for a transfer"))
        } else if held > 0 && now.since(self.since) > PIN_US_MAX {
            Some(Over::Loudly("it took longer than the log is kept for a transfer"))
        } else {
            None
        }
    }
}

impl LogPins {
    /// Pins the log after the checkpoint at `index`, which is offered to a follower. Repeating the
    /// same offer does not extend the pin. Returns whether the checkpoint is a new one.
    pub(crate) fn offered(&mut self, to: NodeId, index: u64, now: Tick) -> bool {
        let new = self.0.get(&to).is_none_or(|pin| pin.index != index);
        if new {
            self.0.insert(to, Pin { index, since: now });
        }
        new
    }

    /// Removes all pins after a loss of leadership.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    /// The last entry up to `until` that may be released. `kept` are all checkpoints, of which each
    /// pin may hold back at most `most`. Removes pins that exceed a limit.
    pub(crate) fn release_up_to(
        &mut self,
        ctx: &mut Context,
        (kept, most): (&[Kept], usize),
        now: Tick,
        until: u64,
    ) -> u64 {
        let (mut lowest, mut over) = (until, Vec::new());
        for (node, pin) in &self.0 {
            let follower = ctx.core.progress().find(|follower| follower.node == *node);
            let ended = match &follower {
                Some(_) if ctx.disk.is_full => Some(Over::Loudly("the disk is full")),
                Some(follower) => pin.judge(follower, now, (kept, most), until),
                None => Some(Over::Quietly),
            };
            match (ended, follower) {
                (None, Some(follower)) => lowest = lowest.min(pin.position(&follower)),
                (ended, _) => over.push((*node, pin.index, ended)),
            }
        }
        for (node, index, ended) in over {
            self.0.remove(&node);
            if let Some(Over::Loudly(why)) = ended {
                ctx.alarm(Alarm::TransferStartsOver { peer: node, index, why });
            }
        }
        lowest
    }
}

#[cfg(test)]
mod tests {
    use graven_raft::Index;

    use super::*;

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

    fn kept(count: u64) -> Vec<Kept> {
        (1..=count).map(|nth| Kept { index: nth * 10, term: 1, next_offset: nth * 10 }).collect()
    }

    const PIN: Pin = Pin { index: 10, since: Tick(0) };
    const MOST: usize = 16;

    #[test]
    fn what_follows_the_offered_checkpoint_is_kept_and_then_what_follows_the_last_entry_it_has() {
        let fetching = follower(ProgressState::Snapshot, 7, Tick(0));
        let fed = follower(ProgressState::Replicate, 27, Tick(0));
        assert_eq!((PIN.position(&fetching), PIN.position(&fed)), (10, 27));
        assert_eq!(PIN.judge(&fetching, Tick(1), (&kept(4), MOST), 30), None);
        assert_eq!(PIN.judge(&fed, Tick(1), (&kept(4), MOST), 30), None);
        let there = follower(ProgressState::Replicate, 40, Tick(0));
        assert_eq!(
            PIN.judge(&there, Tick(1), (&kept(4), MOST), 30),
            Some(Over::Quietly),
            "it has what no release can take"
        );
    }

    #[test]
    fn bytes_time_and_silence_end_it() {
        let at = Tick(PIN_US_MAX + 1);
        let fetching = |heard| follower(ProgressState::Snapshot, 7, heard);
        let most = MOST as u64 + 1;
        assert_eq!(PIN.judge(&fetching(Tick(0)), Tick(1), (&kept(most), MOST), most * 10), None);
        let more = most + 1;
        assert!(matches!(
            PIN.judge(&fetching(Tick(0)), Tick(1), (&kept(more), MOST), more * 10),
            Some(Over::Loudly(_))
        ));
        assert!(matches!(PIN.judge(&fetching(at), at, (&kept(4), MOST), 30), Some(Over::Loudly(_))));
        assert_eq!(PIN.judge(&fetching(at), at, (&kept(4), MOST), 10), None, "nothing waits for it");
        assert_eq!(PIN.judge(&fetching(Tick(0)), Tick(PIN_SILENT_US + 1), (&kept(4), MOST), 30), Some(Over::Quietly));
    }

    #[test]
    fn an_offer_made_again_goes_on_and_another_begins_anew() {
        let mut pins = LogPins::default();
        pins.offered(NodeId(2), 10, Tick(5));
        pins.offered(NodeId(2), 10, Tick(9));
        assert_eq!(pins.0[&NodeId(2)].since, Tick(5));
        pins.offered(NodeId(2), 20, Tick(9));
        assert_eq!((pins.0[&NodeId(2)].index, pins.0[&NodeId(2)].since), (20, Tick(9)));
    }
}
