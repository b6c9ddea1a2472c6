//! The causes for which a leader gives way, their waits, and their log messages.

use graven_raft::Tick;

/// Why a leader gives way, the most urgent cause first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// Its log is damaged, so it cannot send all entries to a lagging follower.
    Damage,
    /// Its entries do not reach a quorum. The Raft core decides this and the next three causes.
    LostPackets,
    /// The same, while the followers that answer are no quorum without it. The silent ones are
    /// probably down, but may just be unable to connect over the bad link.
    LostPacketsAlone,
    StalledDisk,
    FullDisk,
    /// It has no room for new data, and a majority of the others has clearly more.
    NoRoom,
    /// Only voters that it does not hear could complete a majority with room.
    HiddenRoom,
    /// A follower needs the checkpoint at which its log begins, and that file is lost.
    LostCheckpoint,
    SlowDisk,
    /// It is outside `raft.leader_zones`.
    Zone,
}

impl Cause {
    /// Whether the leader cannot know which follower would do better, and so tries them in turn.
    pub(super) fn is_probe(self) -> bool {
        matches!(self, Cause::HiddenRoom | Cause::LostCheckpoint)
    }

    fn first_wait_us(self) -> u64 {
        match self {
            Cause::Damage | Cause::StalledDisk | Cause::FullDisk | Cause::NoRoom => 0,
            // Much longer than the retransmissions on the longest path that a cluster supports.
            Cause::LostPackets => 10_000_000,
            // If the silent followers are down, stepping down only interrupts reads.
            Cause::LostPacketsAlone => 60_000_000,
            // Long enough for a restart of a node, and for an operator's trim to run undisturbed.
            Cause::HiddenRoom => 60_000_000,
            Cause::LostCheckpoint => 3_000_000,
            Cause::SlowDisk => 5_000_000,
            // A node that restarts again and again must not get the leadership.
            Cause::Zone => 10_000_000,
        }
    }

    /// The log message for a hand-over to the node `successor`.
    pub(crate) fn describe(self, successor: &str) -> String {
        let because = |reason: &str| format!("this node hands the leadership over, because {reason}");
        match self {
            Cause::Damage => because("its log is damaged"),
            Cause::LostPackets | Cause::LostPacketsAlone => {
                "this node gives up the leadership, because its heartbeats reach the others and its entries do not; \
                 check whether its network loses large packets"
                    .to_owned()
            }
            Cause::StalledDisk => because("a write to its log does not complete"),
            Cause::FullDisk => because("its disk is full"),
            Cause::NoRoom => because("the other nodes have more room for new data"),
            Cause::HiddenRoom => because(
                "it reaches no majority with free disk space, and another node may reach the voters that do not answer",
            ),
            Cause::LostCheckpoint => "a follower needs the checkpoint at which this log begins, and it is lost: this \
                                      node tries to hand the leadership over; see \"Lost files\" in \
                                      docs/operate/operations.md"
                .to_owned(),
            Cause::SlowDisk => because("its disk is much slower than the others"),
            Cause::Zone => format!("handing the leadership to {successor}, which is in raft.leader_zones"),
        }
    }
}

/// The wait before a hand-over for one cause. It doubles with each recent hand-over for that cause.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wait {
    /// Since when the cause of a probe has been present.
    pub(super) since: Option<Tick>,
    pub(super) hand_overs: usize,
    last_hand_over: Tick,
}

impl Wait {
    pub(super) fn length_us(&self, cause: Cause) -> u64 {
        let excused = if cause == Cause::Zone { EXCUSED_RETURNS } else { 0 };
        let doublings = self.hand_overs.saturating_sub(excused).min(DOUBLINGS_MAX);
        (cause.first_wait_us() << doublings).min(WAIT_MAX_US)
    }

    pub(super) fn back_off(&mut self, now: Tick) {
        *self = Wait { since: None, hand_overs: self.hand_overs + 1, last_hand_over: now };
    }

    /// Returns to the first wait once the leadership has had the time to go round all voters.
    pub(super) fn maybe_forget(&mut self, cause: Cause, now: Tick) {
        if now.since(self.last_hand_over) > ROUND_WAITS * self.length_us(cause) + ROUND_US {
            self.hand_overs = 0;
        }
    }
}

/// Restarts and upgrades move the leadership out of its zones too, so the wait for a zone does not
/// double for its first returns.
const EXCUSED_RETURNS: usize = 2;
const DOUBLINGS_MAX: usize = 10;
const WAIT_MAX_US: u64 = 3_600_000_000;
/// A round takes a wait for each of up to seven voters, and what their successors wait.
const ROUND_WAITS: u64 = 8;
const ROUND_US: u64 = 600_000_000;
