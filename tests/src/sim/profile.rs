//! Mixes of faults. Probabilities are in thousandths, rates are mean pauses in simulated
//! microseconds (0: never).
//!
//! A profile lists the counters that it must increase. A counter that is still zero after
//! [`PROMISE_STEPS`] is a failure: the profile does not inject the faults it is named after.

use crate::report::{Counter, Stats};

/// Steps with faults after which every listed counter of a profile must have increased: fifty runs
/// of the default length. The rarest event, a power cut in the middle of a write, occurs about once
/// in two such runs.
pub const PROMISE_STEPS: u64 = 50 * 6_000;

/// Counters that every run increases.
const ALWAYS: &[Counter] = &[
    Counter::ELECTIONS,
    Counter::CRASHES,
    Counter::PARTITIONS,
    Counter::ACKED,
    Counter::READS_CHECKED,
    Counter::READS,
    Counter::JUDGED,
    Counter::RETRIES,
];

/// The faults of a run and how often they occur.
#[derive(Debug, Clone, Copy)]
pub struct Profile {
    /// Its name on the command line.
    pub name: &'static str,
    /// The maximum latency of a message that is not reordered.
    pub latency_us: u64,
    /// Share of lost messages.
    pub loss: u64,
    /// Share of duplicated messages.
    pub doubling: u64,
    /// Share of messages that are reordered, by up to 20 ms.
    pub reordering: u64,
    /// Pause between partitions.
    pub partition_us: u64,
    /// Pause between crashes of a node.
    pub crash_us: u64,
    /// The maximum time for which a node stays down.
    pub down_us: u64,
    /// Share of crashes that lose power (and with it unsynced sectors), not just the process.
    pub power: u64,
    /// Share of crashes in the middle of the node's next write.
    pub in_write: u64,
    /// Share of power losses that flip a bit in an unsynced sector.
    pub flips: u64,
    /// Time between pauses of processes, which last up to 3 s.
    pub pause_us: u64,
    /// Share of processes with a slow disk and network.
    pub slow_lives: u64,
    /// Pause between failing disk operations.
    pub disk_fault_us: u64,
    /// Pause between full disks.
    pub full_us: u64,
    /// Share of syncs that take up to 50 ms; one in twenty of those takes up to 2.5 s.
    pub slow_sync: u64,
    /// Pause between requests to hand leadership over.
    pub transfer_us: u64,
    /// Pause between requests to change the members.
    pub member_us: u64,
    /// Pause between trims.
    pub trim_us: u64,
    /// Pause between injections of bit rot into a log.
    pub rot_us: u64,
    /// Whether running nodes scrub their sealed segments, some of which rot.
    pub scrubs: bool,
    /// Pause between named snapshots that are created, dropped or lost.
    pub snapshot_us: u64,
    /// The maximum time for a slow copy of a snapshot or a state. If it is 0, no copy is slow.
    pub slow_copy_us: u64,
    /// Pause between moves and reads of cursors.
    pub cursor_us: u64,
    /// Pause between changes and reads of keys and streams. Clients compete for locks too.
    pub key_us: u64,
    /// Pause between the transactions of a bank.
    pub bank_us: u64,
    /// Pause between the requests about scheduled records.
    pub schedule_us: u64,
    /// Number of records between two snapshots of a node's state machine. If it is not 0, only
    /// these snapshots trim the log.
    pub states: u64,
    /// Whether nodes trim by size and age. If so, the clock of node 1 is wrong by years.
    pub retention: bool,
    /// Whether nodes archive their logs. Most requests are then appends of large records to
    /// streams, and archive files rot.
    pub archive: bool,
    /// Share of leaders that crash or are cut off within 30 ms of their election, before their
    /// entries are on a majority.
    pub depose: u64,
    /// Maximum clock drift.
    pub drift: u64,
    /// Share of lost requests and answers of clients.
    pub client_loss: u64,
    /// Factor by which clients are slowed down. With fewer client events, a run has more elections.
    pub pace: u64,
    /// Whether all appends are single records of nearly one size, so that an entry often ends where
    /// the one that it replaces did.
    pub tiny: bool,
    /// The feature level of the first entry.
    pub first_level: u32,
    /// Counters that this profile must increase, in addition to those of every run.
    pub promises: &'static [Counter],
}

impl Profile {
    /// No faults.
    pub const CALM: Profile = Profile {
        name: "calm",
        latency_us: 200,
        loss: 0,
        doubling: 0,
        reordering: 0,
        partition_us: 0,
        crash_us: 0,
        down_us: 600_000,
        power: 0,
        in_write: 400,
        flips: 200,
        pause_us: 0,
        slow_lives: 0,
        disk_fault_us: 0,
        full_us: 0,
        slow_sync: 0,
        transfer_us: 0,
        member_us: 0,
        trim_us: 0,
        rot_us: 0,
        scrubs: false,
        snapshot_us: 0,
        slow_copy_us: 0,
        cursor_us: 0,
        key_us: 0,
        bank_us: 0,
        schedule_us: 0,
        states: 0,
        retention: false,
        archive: false,
        depose: 0,
        drift: 10,
        client_loss: 0,
        pace: 1,
        tiny: false,
        first_level: graven_protocol::FEATURE_LEVEL,
        promises: &[],
    };
    /// Nodes crash and restart; six in ten lose unsynced sectors.
    pub const CRASHES: Profile = Profile {
        name: "crashes",
        crash_us: 400_000,
        power: 600,
        slow_sync: 20,
        client_loss: 5,
        promises: &[Counter::TORN_WRITES, Counter::STALLS],
        ..Profile::CALM
    };
    /// Repeated power losses in the middle of writes, with immediate restarts: tails are torn,
    /// truncated, and torn again.
    pub const TORN: Profile = Profile {
        name: "torn",
        tiny: true,
        slow_lives: 400,
        crash_us: 250_000,
        power: 950,
        in_write: 950,
        flips: 1000,
        down_us: 8_000,
        client_loss: 5,
        promises: &[Counter::TORN_WRITES, Counter::FLIPS],
        ..Profile::CALM
    };
    /// Partitions of all shapes.
    pub const PARTITIONS: Profile = Profile {
        name: "partitions",
        partition_us: 600_000,
        loss: 5,
        client_loss: 5,
        promises: &[Counter::LOST],
        ..Profile::CALM
    };
    /// Messages are lost, duplicated and reordered, without partitions.
    pub const FLAKY: Profile = Profile {
        name: "flaky",
        loss: 60,
        doubling: 60,
        reordering: 150,
        client_loss: 60,
        drift: 50,
        promises: &[Counter::LOST, Counter::DOUBLED, Counter::REORDERED],
        ..Profile::CALM
    };
    /// Processes are paused for up to 3 s and resume in their old role, some are always slow, and
    /// clocks drift.
    pub const PAUSES: Profile = Profile {
        name: "pauses",
        pause_us: 300_000,
        slow_lives: 250,
        crash_us: 1_500_000,
        power: 500,
        slow_sync: 20,
        client_loss: 10,
        drift: 50,
        promises: &[Counter::PAUSES, Counter::SLOW_LIVES, Counter::STALLS],
        ..Profile::CALM
    };
    /// Disks stall, fill up, fail syncs, and lose power in the middle of a write.
    pub const DISKS: Profile = Profile {
        name: "disks",
        crash_us: 900_000,
        power: 800,
        flips: 1000,
        disk_fault_us: 500_000,
        full_us: 800_000,
        slow_sync: 60,
        slow_lives: 60,
        client_loss: 5,
        promises: &[Counter::FAILED_SYNCS, Counter::FULL_DISKS, Counter::STALLS, Counter::TORN_WRITES, Counter::FLIPS],
        ..Profile::CALM
    };
    /// Clients ask for leadership transfers while messages are lost.
    pub const TRANSFERS: Profile = Profile {
        name: "transfers",
        transfer_us: 250_000,
        loss: 15,
        reordering: 50,
        partition_us: 2_000_000,
        client_loss: 10,
        promises: &[Counter::TRANSFERS, Counter::LOST, Counter::REORDERED],
        ..Profile::CALM
    };
    /// Messages take nearly as long as an election timeout, and crashed nodes restart immediately:
    /// candidates compete, votes are split, and a node that lost its vote in a crash is asked
    /// again.
    pub const ELECTIONS: Profile = Profile {
        name: "elections",
        latency_us: 90_000,
        depose: 100,
        crash_us: 200_000,
        down_us: 20_000,
        slow_sync: 100,
        power: 500,
        loss: 20,
        reordering: 200,
        doubling: 20,
        client_loss: 10,
        drift: 50,
        pace: 8,
        promises: &[Counter::DEPOSED, Counter::LOST, Counter::DOUBLED, Counter::REORDERED, Counter::STALLS],
        ..Profile::CALM
    };
    /// Each leader is deposed immediately, so logs have tails of many terms (Raft paper, figures 7
    /// and 8).
    pub const DEPOSED: Profile = Profile {
        name: "deposed",
        latency_us: 4_000,
        depose: 950,
        power: 400,
        down_us: 400_000,
        slow_sync: 100,
        loss: 50,
        reordering: 20,
        client_loss: 10,
        drift: 50,
        pace: 40,
        tiny: true,
        promises: &[Counter::DEPOSED, Counter::LOST, Counter::STALLS],
        ..Profile::CALM
    };
    /// Members are added, promoted, replaced and removed, while leaders crash during the changes.
    pub const MEMBERS: Profile = Profile {
        name: "members",
        member_us: 120_000,
        trim_us: 60_000,
        crash_us: 900_000,
        power: 600,
        partition_us: 2_000_000,
        transfer_us: 1_500_000,
        loss: 10,
        reordering: 20,
        slow_sync: 20,
        client_loss: 5,
        promises: &[Counter::MEMBERSHIP_CHANGES, Counter::TRANSFERS],
        ..Profile::CALM
    };
    /// The log is trimmed. Nodes that were down receive a checkpoint, and power fails during the
    /// transfer.
    pub const TRIMS: Profile = Profile {
        name: "trims",
        trim_us: 60_000,
        crash_us: 250_000,
        down_us: 900_000,
        power: 700,
        in_write: 500,
        partition_us: 900_000,
        transfer_us: 2_000_000,
        disk_fault_us: 600_000,
        full_us: 1_500_000,
        loss: 10,
        reordering: 20,
        slow_sync: 10,
        client_loss: 5,
        promises: &[
            Counter::CHECKPOINTS,
            Counter::RELEASES,
            Counter::INSTALLS,
            Counter::FULL_DISKS,
            Counter::FAILED_SYNCS,
        ],
        ..Profile::CALM
    };
    /// Applications create named snapshots, and the log is trimmed up to them; snapshot files are
    /// lost and fetched again.
    pub const SNAPSHOTS: Profile = Profile {
        name: "snapshots",
        snapshot_us: 25_000,
        depose: 300,
        promises: &[Counter::CHECKPOINTS, Counter::RELEASES, Counter::INSTALLS, Counter::SNAPSHOTS, Counter::SPREAD],
        ..Profile::TRIMS
    };
    /// State machines save snapshots, and the log is trimmed up to them.
    pub const STATES: Profile = Profile {
        name: "states",
        trim_us: 0,
        states: 12,
        promises: &[Counter::CHECKPOINTS, Counter::RELEASES, Counter::INSTALLS, Counter::STATES],
        ..Profile::TRIMS
    };
    /// Consumers keep their position in the log with cursors, and clients change keys, hold locks
    /// and use streams, while the log is trimmed.
    pub const CURSORS: Profile = Profile {
        name: "cursors",
        cursor_us: 10_000,
        key_us: 10_000,
        depose: 150,
        promises: &[
            Counter::CHECKPOINTS,
            Counter::RELEASES,
            Counter::INSTALLS,
            Counter::CURSORS,
            Counter::KEYS,
            Counter::HOLDS,
            Counter::STREAM_APPENDS,
        ],
        ..Profile::TRIMS
    };
    /// Streams leave dead records among live ones, which the nodes archive and compact, while power
    /// fails, disks fill up, archive files rot and members are replaced.
    pub const ARCHIVE: Profile = Profile {
        name: "archive",
        archive: true,
        key_us: 3_000,
        trim_us: 2_500_000,
        member_us: 400_000,
        crash_us: 700_000,
        down_us: 500_000,
        partition_us: 1_500_000,
        disk_fault_us: 1_500_000,
        pace: 12,
        promises: &[
            Counter::RELEASES,
            Counter::INSTALLS,
            Counter::ARCHIVED,
            Counter::ARCHIVE_REPAIRS,
            Counter::COMPACTIONS,
            Counter::BASES,
            Counter::SWEPT,
            Counter::DROPPED_FILES,
        ],
        ..Profile::TRIMS
    };
    /// A bank makes transfers with transactions, under the faults of `archive`.
    pub const BANK: Profile = Profile {
        name: "bank",
        bank_us: 5_000,
        key_us: 10_000,
        trim_us: 800_000,
        transfer_us: 1_000_000,
        depose: 200,
        promises: &[
            Counter::RELEASES,
            Counter::INSTALLS,
            Counter::FULL_DISKS,
            Counter::BANK_TRANSFERS,
            Counter::STAGED_TRANSFERS,
        ],
        ..Profile::ARCHIVE
    };
    /// All nodes trim by size and by age, and the clock of one is wrong by years.
    pub const RETENTION: Profile = Profile {
        name: "retention",
        trim_us: 0,
        retention: true,
        transfer_us: 400_000,
        promises: &[Counter::CHECKPOINTS, Counter::RELEASES, Counter::INSTALLS, Counter::TRIMS_BY_AGE],
        ..Profile::TRIMS
    };
    /// Clients schedule records, under the faults of `archive`. The members and the speed of the
    /// clocks stay the same, so that the checker knows a majority's time.
    pub const SCHEDULED: Profile = Profile {
        name: "scheduled",
        schedule_us: 3_000,
        key_us: 6_000,
        trim_us: 500_000,
        transfer_us: 700_000,
        member_us: 0,
        drift: 0,
        depose: 200,
        promises: &[Counter::RELEASES, Counter::ARCHIVED, Counter::SCHEDULED_MOVES],
        ..Profile::ARCHIVE
    };
    /// The same under `retention`, which makes the leader copy distant records.
    pub const SCHEDULED_RETENTION: Profile = Profile {
        name: "scheduled-retention",
        schedule_us: 6_000,
        member_us: 0,
        drift: 0,
        promises: &[Counter::RELEASES, Counter::SCHEDULED_MOVES],
        ..Profile::RETENTION
    };
    /// Logs of stopped nodes are damaged by bit rot, in the middle and at the end, and are repaired
    /// from other nodes while leaders change.
    pub const ROT: Profile = Profile {
        name: "rot",
        rot_us: 120_000,
        crash_us: 300_000,
        down_us: 200_000,
        power: 500,
        trim_us: 400_000,
        partition_us: 900_000,
        depose: 300,
        loss: 10,
        reordering: 20,
        client_loss: 5,
        promises: &[Counter::ROTS, Counter::MENDED, Counter::CUT_ENDS],
        ..Profile::CALM
    };
    /// Sealed segments of running nodes rot too; scrubbers detect and repair the damage.
    pub const SCRUB: Profile = Profile {
        name: "scrub",
        scrubs: true,
        rot_us: 80_000,
        crash_us: 400_000,
        promises: &[Counter::ROTS, Counter::MENDED, Counter::SCRUBBED, Counter::SCRUB_MENDED],
        ..Profile::ROT
    };
    /// All kinds of faults together.
    pub const CHAOS: Profile = Profile {
        name: "chaos",
        latency_us: 3_000,
        down_us: 400_000,
        loss: 20,
        doubling: 20,
        reordering: 50,
        partition_us: 1_200_000,
        crash_us: 700_000,
        power: 600,
        disk_fault_us: 1_500_000,
        full_us: 3_000_000,
        slow_sync: 30,
        transfer_us: 1_500_000,
        member_us: 0,
        trim_us: 1_000_000,
        rot_us: 0,
        scrubs: false,
        snapshot_us: 1_000_000,
        slow_copy_us: 0,
        cursor_us: 0,
        key_us: 0,
        bank_us: 0,
        schedule_us: 0,
        states: 0,
        retention: false,
        archive: false,
        depose: 150,
        drift: 50,
        client_loss: 20,
        in_write: 400,
        flips: 500,
        pause_us: 2_000_000,
        slow_lives: 60,
        pace: 1,
        tiny: false,
        first_level: graven_protocol::FEATURE_LEVEL,
        promises: &[
            Counter::TORN_WRITES,
            Counter::FAILED_SYNCS,
            Counter::LOST,
            Counter::DOUBLED,
            Counter::REORDERED,
            Counter::PAUSES,
            Counter::SLOW_LIVES,
            Counter::STALLS,
            Counter::FULL_DISKS,
            Counter::FLIPS,
            Counter::TRANSFERS,
            Counter::DEPOSED,
        ],
    };
    /// Long, slow and lossy links, which stay after the crashes, partitions and transfers have
    /// ended.
    pub const DISTANT: Profile = Profile {
        name: "distant",
        crash_us: 6_000_000,
        down_us: 3_000_000,
        power: 500,
        partition_us: 6_000_000,
        transfer_us: 6_000_000,
        pace: 10,
        promises: &[Counter::TRANSFERS],
        ..Profile::CALM
    };
    /// Most faults of `chaos`, some of which stay while a majority on slow disks must go on.
    pub const LASTING: Profile = Profile {
        name: "lasting",
        snapshot_us: 0,
        trim_us: 300_000,
        disk_fault_us: 0,
        promises: &[Counter::FULL_DISKS, Counter::INSTALLS, Counter::SNAPSHOTS, Counter::MEMBERSHIP_CHANGES],
        ..Profile::CHAOS
    };
    /// Like `states`, and then the disks of a minority with the leader, or all disks, become slow.
    pub const SLOW_DISKS: Profile = Profile { name: "slow-disks", member_us: 0, promises: &[], ..Profile::STATES };
    /// A lasting mix of causes for a leader to give way, under which the leadership must rest.
    pub const HAND_OVERS: Profile = Profile { name: "hand-overs", ..Profile::CALM };
    /// Small disks of unequal size, which every feature fills and nobody frees by hand.
    pub const SPACE: Profile = Profile {
        name: "space",
        archive: true,
        crash_us: 3_000_000,
        power: 500,
        transfer_us: 3_000_000,
        drift: 0,
        pace: 40,
        promises: &[Counter::FULL_DISKS, Counter::ARCHIVED, Counter::COMPACTIONS, Counter::SCHEDULED_MOVES],
        partition_us: 6_000_000,
        ..Profile::CALM
    };
    /// Members are replaced in quick succession, while named snapshots are still being copied.
    pub const MOVES: Profile = Profile {
        name: "moves",
        member_us: 50_000,
        snapshot_us: 80_000,
        slow_copy_us: 1_000_000,
        promises: &[Counter::MEMBERSHIP_CHANGES, Counter::SNAPSHOTS, Counter::SPREAD],
        ..Profile::MEMBERS
    };
    /// Like `moves`, with the states of embedded machines.
    pub const MOVES_STATES: Profile = Profile {
        name: "moves-states",
        snapshot_us: 0,
        trim_us: 0,
        states: 12,
        member_us: 120_000,
        promises: &[Counter::MEMBERSHIP_CHANGES, Counter::STATES, Counter::INSTALLS],
        ..Profile::MOVES
    };
    /// All nodes go back to an older copy, under writers and clients that compete for locks.
    pub const COLD_COPY: Profile = Profile {
        name: "cold-copy",
        // There are clients for locks, and no run lasts until the first change of a key.
        key_us: 1 << 40,
        trim_us: 200_000,
        depose: 200,
        partition_us: 2_000_000,
        promises: &[Counter::HOLDS],
        ..Profile::CRASHES
    };
    /// Crashes, trims and named snapshots; then files of running nodes are deleted.
    pub const DELETIONS: Profile = Profile {
        name: "deletions",
        scrubs: true,
        trim_us: 100_000,
        snapshot_us: 200_000,
        promises: &[Counter::DELETIONS, Counter::FINDINGS, Counter::SCRUB_MENDED, Counter::INSTALLS],
        ..Profile::CRASHES
    };
    /// Like `deletions`, with an archive.
    pub const DELETIONS_ARCHIVE: Profile = Profile {
        name: "deletions-archive",
        scrubs: true,
        member_us: 0,
        disk_fault_us: 0,
        promises: &[Counter::DELETIONS, Counter::FINDINGS, Counter::ARCHIVE_REPAIRS],
        ..Profile::ARCHIVE
    };

    /// The profiles that are selected by seed. The others run only when named.
    pub const ALL: [Profile; 20] = [
        Profile::CHAOS,
        Profile::MEMBERS,
        Profile::CRASHES,
        Profile::TORN,
        Profile::PARTITIONS,
        Profile::FLAKY,
        Profile::PAUSES,
        Profile::DISKS,
        Profile::TRANSFERS,
        Profile::ELECTIONS,
        Profile::DEPOSED,
        Profile::CALM,
        Profile::TRIMS,
        Profile::SNAPSHOTS,
        Profile::STATES,
        Profile::CURSORS,
        Profile::ARCHIVE,
        Profile::BANK,
        Profile::DISTANT,
        Profile::LASTING,
    ];

    /// Whether a run has other phases than faults and healing.
    pub(crate) fn has_own_phases(&self) -> bool {
        self.is_distant()
            || self.has_lasting_faults()
            || self.has_hand_overs()
            || self.has_small_disks()
            || self.has_slow_disks()
            || self.has_cold_copy()
    }

    pub(crate) fn is_distant(&self) -> bool {
        self.name == Profile::DISTANT.name
    }

    pub(crate) fn has_lasting_faults(&self) -> bool {
        self.name == Profile::LASTING.name
    }

    pub(crate) fn has_hand_overs(&self) -> bool {
        self.name == Profile::HAND_OVERS.name
    }

    pub(crate) fn has_cold_copy(&self) -> bool {
        self.name == Profile::COLD_COPY.name
    }

    pub(crate) fn has_deletions(&self) -> bool {
        [Profile::DELETIONS.name, Profile::DELETIONS_ARCHIVE.name].contains(&self.name)
    }

    pub(crate) fn has_slow_disks(&self) -> bool {
        self.name == Profile::SLOW_DISKS.name
    }

    pub(crate) fn has_small_disks(&self) -> bool {
        self.name == Profile::SPACE.name
    }

    /// The profile of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Profile> {
        Profile::ALL
            .into_iter()
            .chain([
                Profile::RETENTION,
                Profile::ROT,
                Profile::SCRUB,
                Profile::SCHEDULED,
                Profile::SCHEDULED_RETENTION,
                Profile::SPACE,
                Profile::SLOW_DISKS,
                Profile::HAND_OVERS,
                Profile::COLD_COPY,
                Profile::MOVES,
                Profile::MOVES_STATES,
                Profile::DELETIONS,
                Profile::DELETIONS_ARCHIVE,
            ])
            .find(|profile| profile.name == name)
    }

    /// The first counter that this profile must increase and that is zero in `sum`, the counters of
    /// all its runs. `None` below [`PROMISE_STEPS`].
    #[must_use]
    pub fn broken_promise(&self, sum: &Stats) -> Option<Counter> {
        if sum.steps < PROMISE_STEPS {
            return None;
        }
        sum.unmoved(ALWAYS).or_else(|| sum.unmoved(self.promises))
    }

    /// The default profile of a seed. Profiles take turns. `trims` and `cursors` share one, so do
    /// `calm`, `bank` and `distant`, and `archive` and `lasting` share the second one of `chaos`.
    #[must_use]
    pub fn of_seed(seed: u64) -> Profile {
        let turns = Profile::ALL.len() as u64 - 4;
        let (round, turn) = (seed / turns, (seed % turns) as usize);
        match Profile::ALL[turn] {
            profile if profile.name == Profile::CURSORS.name && round % 2 == 1 => Profile::ARCHIVE,
            profile if profile.name == Profile::CURSORS.name && round % 4 == 2 => Profile::LASTING,
            profile if profile.name == Profile::CURSORS.name => Profile::CHAOS,
            profile if profile.name == Profile::TRIMS.name && round % 2 == 1 => Profile::CURSORS,
            profile if profile.name == Profile::CALM.name && round % 2 == 1 => Profile::BANK,
            profile if profile.name == Profile::CALM.name && round % 4 == 2 => Profile::DISTANT,
            profile => profile,
        }
    }
}
