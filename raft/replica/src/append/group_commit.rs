//! Group commit: batches concurrent appends into one log entry. Each entry costs every node a sync,
//! several thread switches and a packet per follower, however few records it has.
//!
//! Three policies decide how long appends wait for others; see [`Policy`]. With spare CPU time,
//! `Immediate` is best. If CPU time is scarce, `Gathered` answers up to twice as many appends, or
//! `Paced` does if clients append at random times.
//!
//! No property of the machine predicts the best policy, so the leader runs a trial of another
//! policy from time to time. It switches if the throughput is clearly higher, or if the throughput
//! is equal and the mean latency is lower. The latency is computed by Little's law (Little 1961),
//! so individual appends are not timed.

use std::collections::VecDeque;

use graven_raft::Tick;

/// With the `Paced` policy: the pause between one entry's commit and the next proposal. On an idle
/// node, coarse timers may stretch it to a millisecond or two.
const PAUSE_US: u64 = 300;
/// With the `Paced` policy: the longest that the next proposal waits for the previous entry's
/// commit.
const PAUSE_MAX_US: u64 = 3_000;
/// With the `Paced` policy: no pause follows an entry with at most this many appends. A pause would
/// only delay clients that append one record at a time.
const FEW: usize = 2;
/// With the `Gathered` policy: the queued appends are proposed once no further append has arrived
/// for this long.
const AWAIT_US: u64 = 2_000;
/// With the `Gathered` policy: the longest total wait for more appends. It is long enough for a
/// thousand clients on two processors to send their next appends.
const AWAIT_MAX_US: u64 = 5_000;
/// The `Gathered` policy waits for just-answered clients to append again. It is abandoned after
/// more than this many waits in a row in which hardly any did.
const EMPTY_WAITS_MAX: u32 = 2;
/// Time until the next trial of another batching policy, until one policy has won repeatedly. It is
/// short because the last trial may have seen only the start of a load.
const TRY_SOON_US: u64 = 500_000;
/// The batching policy counts as stable after this many trials in a row found no clearly better
/// one. That is enough to try both other policies.
const SETTLED: u32 = 3;
/// Once the batching policy is stable, the pause between trials of another policy is this many
/// times the length of a trial. So only about one append in 200 meets a worse policy, which does
/// not move the p99.
const TRY_EVERY_TIMES: u64 = 200;
const TRY_EVERY_US: u64 = 1_000_000;
const TRY_EVERY_MAX_US: u64 = TRY_EVERY_TIMES * TRIAL_MAX_US;
/// Time limit for the trial of a batching policy. A trial that has too few entries by then is
/// abandoned, and the previous policy returns.
const TRIAL_MAX_US: u64 = 1_000_000;
/// After this long without appends, all measurements are discarded, because the next load may be
/// different.
const FORGET_US: u64 = 1_000_000;
/// Minimum number of entries over which a batching policy is measured.
const TRIAL_ENTRIES: u32 = 32;
/// Minimum time over which a batching policy is measured. Hosts allot CPU time in tenths of a
/// second, and each of many clients must get to append at least once.
const TRIAL_US: u64 = 100_000;
/// After this many entries, the trial of a batching policy ends early if it has doubled the latency
/// without raising the throughput.
const GLANCE_ENTRIES: u32 = 8;
/// Warm-up after a change of batching policy: this many new entries are left out of the
/// measurement.
const CHANGE_ENTRIES: u32 = 8;
/// If throughput grows by this factor since the last trial, the batching policy is tested again at
/// once.
const GROWN: u128 = 4;
/// After this many entries, the accumulated measurements are halved, so that recent entries weigh
/// more.
const RECENT_ENTRIES: u32 = 256;

/// When the leader proposes its queued appends as an entry. The variants are ordered from the most
/// entries to the fewest.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Policy {
    /// Propose as soon as the leader's previous disk write is done. Several entries may be in
    /// flight, each with the appends that arrived during one write.
    Immediate,
    /// Propose [`PAUSE_US`] after the previous entry's commit, or at the commit if there are only a
    /// [`FEW`] appends. Wait at most [`PAUSE_MAX_US`] for the commit, because the majority may be
    /// far away.
    #[default]
    Paced,
    /// Propose once the previous entry is committed and its clients have appended again. Stop
    /// waiting for them after [`AWAIT_US`] without a new append.
    Gathered,
}

/// Decides how long queued appends wait for others to share their log entry. It measures three
/// policies in turn and keeps the best.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    policy: Policy,
    /// Set while another policy is on trial: the previous policy, its measurement, and the start of
    /// the trial.
    before: Option<(Policy, Measured, Tick)>,
    next_trial: Tick,
    /// The throughput and latency from just before the last trial of a batching policy. Much higher
    /// throughput triggers an early new trial, and resets this to `None`.
    judged: Option<Measured>,
    /// Number of trials in a row that found no clearly better batching policy.
    unchanged: u32,
    measured: Measured,
    /// How many more entries to leave out of the measurement, as warm-up after a change of policy.
    changing: u32,
    /// Index and number of appends of each entry that is not committed yet.
    in_flight: VecDeque<(u64, usize)>,
    appends_in_flight: usize,
    /// The number of unanswered appends (queued or uncommitted), and the time of that count. While
    /// the number is 0, the time stays at the last answer.
    in_progress: (usize, Tick),
    /// Estimated number of clients that were answered since the last proposal and have not appended
    /// again yet.
    answered: usize,
    awaited: Option<Awaited>,
    /// With the `Paced` policy: no entry is proposed before this time.
    paused_until: Option<Tick>,
    empty_waits: u32,
}

/// With the `Gathered` policy: a wait for the clients that were just answered to append again.
#[derive(Debug, Clone, Copy)]
struct Awaited {
    /// The number of appends expected in the next entry.
    appends: usize,
    /// How many of the expected appends should come from clients that were just answered.
    answered: usize,
    since: Tick,
    until: Tick,
}

impl Awaited {
    fn lacks(self, waiting: usize) -> bool {
        // Stop waiting once 15/16 of the expected appends are queued, so that a few slow clients do
        // not delay the others.
        waiting < self.appends - self.appends / 16
    }

    /// Whether waiting for the just-answered clients was useless: at most an eighth of them
    /// appended again.
    fn is_empty(self, waiting: usize) -> bool {
        let came = (waiting + self.answered).saturating_sub(self.appends);
        8 * came <= self.answered
    }
}

/// Throughput and latency, measured under one batching policy.
#[derive(Debug, Default, Clone, Copy)]
struct Measured {
    /// Sum of the latencies of all appends, in microseconds.
    us: u64,
    /// Duration of the measurement, in microseconds.
    watched_us: u64,
    appends: u64,
    entries: u32,
}

impl Measured {
    fn half(self) -> Measured {
        Measured {
            us: self.us / 2,
            watched_us: self.watched_us / 2,
            appends: self.appends / 2,
            entries: self.entries / 2,
        }
    }

    /// This throughput multiplied by the durations of both measurements. Comparing it with
    /// `other.answered_beside(self)` compares the two throughputs without a division.
    fn answered_beside(self, other: Measured) -> u128 {
        u128::from(self.appends) * u128::from(other.watched_us)
    }

    /// Whether this throughput exceeds that of `other` by more than an eighth.
    fn is_faster(self, other: Measured) -> bool {
        self.answered_beside(other) * 8 > other.answered_beside(self) * 9
    }

    fn has_grown_since(self, other: Measured) -> bool {
        self.answered_beside(other) > other.answered_beside(self) * GROWN
    }

    /// Whether this mean latency is below `eighths / 8` times that of `other`.
    fn is_less(self, eighths: u128, other: Measured) -> bool {
        let cross = |one: Measured, two: Measured| u128::from(one.us) * u128::from(two.appends);
        cross(self, other) * 8 < cross(other, self) * eighths
    }
}

impl GroupCommit {
    /// Updates the measurements and timers, given the number of queued appends.
    pub(crate) fn count(&mut self, now: Tick, waiting: usize) {
        let (before, since) = self.in_progress;
        if before > 0 || waiting > 0 {
            let mut passed = now.since(since);
            if before == 0 {
                if passed >= FORGET_US {
                    *self = GroupCommit { next_trial: now, ..GroupCommit::default() };
                }
                // Cap the idle time that is counted: it says nothing about the batching policy.
                passed = passed.min(AWAIT_MAX_US);
            }
            self.measured.us = self.measured.us.saturating_add(passed.saturating_mul(before as u64));
            self.measured.watched_us = self.measured.watched_us.saturating_add(passed);
            self.in_progress = (waiting + self.appends_in_flight, now);
        }
        let came = self.in_progress.0.saturating_sub(before);
        self.answered = self.answered.saturating_sub(came);
        self.paused_until = self.paused_until.filter(|until| now < *until);
        let Some(awaited) = &mut self.awaited else { return };
        if now >= awaited.until {
            let is_empty_wait = awaited.lacks(waiting) && awaited.is_empty(waiting);
            self.empty_waits = if is_empty_wait { self.empty_waits + u32::from(before > 0) } else { 0 };
            self.awaited = None;
        } else if came > 0 {
            awaited.until = now.after(AWAIT_US).min(awaited.since.after(AWAIT_MAX_US));
        }
    }

    /// Whether the queued appends should wait for more to arrive, although the disk is free.
    pub(crate) fn holds(&self, waiting: usize) -> bool {
        match self.policy {
            Policy::Immediate => false,
            Policy::Paced => self.paused_until.is_some(),
            Policy::Gathered => {
                !self.in_flight.is_empty() || self.awaited.is_some_and(|awaited| awaited.lacks(waiting))
            }
        }
    }

    /// The time at which queued appends stop waiting for more, if a timer is running.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.paused_until.or(self.awaited.map(|awaited| awaited.until))
    }

    /// Records that the entry at `index`, a batch of `appends` appends, was proposed.
    pub(crate) fn closed(&mut self, index: u64, appends: usize) {
        self.in_flight.push_back((index, appends));
        self.appends_in_flight += appends;
        self.answered = 0;
        self.paused_until = (self.policy == Policy::Paced).then(|| self.in_progress.1.after(PAUSE_MAX_US));
        if self.awaited.take().is_some() {
            self.empty_waits = 0;
        }
    }

    /// Handles the commit of all entries up to `index`, while `waiting` appends are queued.
    pub(crate) fn committed(&mut self, now: Tick, index: u64, waiting: usize) {
        let done = self.in_flight.partition_point(|(at, _)| *at <= index);
        if done == 0 {
            return;
        }
        self.count(now, waiting);
        let answered: usize = self.in_flight.drain(..done).map(|(_, appends)| appends).sum();
        self.in_progress.0 -= answered;
        self.appends_in_flight -= answered;
        self.answered += answered;
        let entries = u32::try_from(done).unwrap_or(u32::MAX);
        if self.changing > 0 {
            self.changing = self.changing.saturating_sub(entries);
            self.measured = Measured::default();
        } else {
            self.measured.appends += answered as u64;
            self.measured.entries = self.measured.entries.saturating_add(entries);
        }
        self.choose(now);
        let (appends, answered) = (self.answered + waiting, self.answered);
        match self.policy {
            _ if !self.in_flight.is_empty() => {}
            Policy::Immediate => {}
            Policy::Paced => self.paused_until = (appends > FEW).then(|| now.after(PAUSE_US)),
            Policy::Gathered => {
                self.awaited = Some(Awaited { appends, answered, since: now, until: now.after(AWAIT_US) });
            }
        }
    }

    fn choose(&mut self, now: Tick) {
        let is_known = self.measured.entries >= TRIAL_ENTRIES && self.measured.watched_us >= TRIAL_US;
        let is_empty_wait = self.empty_waits > EMPTY_WAITS_MAX;
        let Some((policy, before, since)) = self.before else {
            if is_known && self.judged.is_some_and(|judged| self.measured.has_grown_since(judged)) {
                (self.judged, self.next_trial, self.unchanged) = (None, now, 0);
            }
            if is_empty_wait {
                self.change_to(Policy::default());
                self.unchanged = 0;
                self.settle(now, 0);
            } else if is_known && now >= self.next_trial {
                self.before = Some((self.policy, self.measured, now));
                self.change_to(self.next_policy());
            } else if self.measured.entries >= RECENT_ENTRIES && self.measured.watched_us >= 2 * TRIAL_US {
                self.measured = self.measured.half();
            }
            return;
        };
        let took = now.since(since);
        let is_undecided = !is_known && took >= TRIAL_MAX_US;
        let is_worse = self.measured.entries >= GLANCE_ENTRIES
            && before.is_less(4, self.measured)
            && !self.measured.is_faster(before);
        if is_known || is_worse || is_empty_wait || is_undecided {
            let unchanged = is_undecided || is_empty_wait || !self.is_better_than(policy, before);
            // Only a clear improvement resets the count of unchanged trials. Otherwise three
            // equally good policies could replace each other forever.
            let is_clear = self.measured.is_faster(before) || self.measured.is_less(6, before);
            self.unchanged = if unchanged || !is_clear { self.unchanged + 1 } else { 0 };
            if unchanged {
                self.change_to(policy);
            }
            (self.before, self.judged) = (None, Some(before));
            self.settle(now, took);
        }
    }

    /// The policy to try next, alternating between the two that are not in use.
    fn next_policy(&self) -> Policy {
        match (self.policy, self.unchanged.is_multiple_of(2)) {
            (Policy::Paced | Policy::Gathered, true) => Policy::Immediate,
            (Policy::Immediate, true) | (Policy::Paced, false) => Policy::Gathered,
            (Policy::Immediate | Policy::Gathered, false) => Policy::Paced,
        }
    }

    /// Whether the policy on trial is clearly better than `policy`, which was measured as `before`.
    ///
    /// Throughput decides first, then latency. A policy that makes fewer entries may have slightly
    /// higher latency, because it leaves more CPU time to the clients.
    fn is_better_than(&self, policy: Policy, before: Measured) -> bool {
        if self.measured.is_faster(before) || before.is_faster(self.measured) {
            return self.measured.is_faster(before);
        }
        if self.policy > policy { !before.is_less(7, self.measured) } else { self.measured.is_less(6, before) }
    }

    /// Schedules the next trial of another policy. `took` is the length of the last trial in
    /// microseconds.
    fn settle(&mut self, now: Tick, took: u64) {
        let pause = took.saturating_mul(TRY_EVERY_TIMES).clamp(TRY_EVERY_US, TRY_EVERY_MAX_US);
        self.next_trial = now.after(if self.unchanged < SETTLED { TRY_SOON_US } else { pause });
    }

    fn change_to(&mut self, policy: Policy) {
        self.policy = policy;
        self.measured = Measured::default();
        self.changing = CHANGE_ENTRIES.saturating_add(u32::try_from(self.in_flight.len()).unwrap_or(u32::MAX));
        self.empty_waits = 0;
        (self.awaited, self.paused_until) = (None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated cluster: the leader's disk takes 100 us per write, and all replication shares
    /// one processor.
    struct Model {
        /// CPU time that replicating one entry takes.
        entry_us: u64,
        network_us: u64,
        /// Delay between an answer and the client's next append; `None` for a random delay of up to
        /// 16 ms.
        return_us: Option<u64>,
    }

    const CLIENTS: usize = 64;
    const DISK_US: u64 = 100;
    const STEP: usize = 10;
    const START_US: u64 = 6_000_000;

    impl Model {
        /// Simulates fourteen seconds and measures the last eight. Returns the share of that time
        /// in which `policy` was active, in thousandths, and the answered appends per second.
        fn run(&self, policy: Policy) -> (u64, usize) {
            let mut commit = GroupCommit::default();
            let mut arrivals: Vec<u64> = (0..CLIENTS as u64).collect();
            let mut entries = VecDeque::new();
            let (mut waiting, mut index, mut disk_free, mut processor_free, mut random) = (0, 0, 0, 0, 7_u64);
            let (mut with_policy, mut answered) = (0, 0);
            for now in (0..14_000_000).step_by(STEP) {
                let arrived = arrivals.iter().filter(|at| **at <= now).count();
                arrivals.retain(|at| *at > now);
                waiting += arrived;
                while let Some((committed, at, appends)) = entries.front().copied().filter(|(_, at, _)| *at <= now) {
                    entries.pop_front();
                    commit.committed(Tick(at), committed, waiting);
                    for place in 0..appends as u64 {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        arrivals.push(now + self.return_us.map_or(random >> 33 & 0x3FFF, |us| us + place));
                    }
                    answered += if now >= START_US { appends } else { 0 };
                }
                commit.count(Tick(now), waiting);
                if waiting > 0 && now >= disk_free && !commit.holds(waiting) {
                    index += 1;
                    commit.closed(index, waiting);
                    disk_free = now + DISK_US;
                    processor_free = now.max(processor_free) + self.entry_us;
                    entries.push_back((index, processor_free + self.network_us, std::mem::take(&mut waiting)));
                }
                with_policy += u64::from(now >= START_US && commit.policy == policy);
            }
            (with_policy * STEP as u64 / 8_000, answered / 8)
        }
    }

    #[test]
    fn appends_are_gathered_where_an_entry_costs_much_or_waiting_costs_little() {
        for (entry_us, network_us) in [(700, 200), (5, 20_000)] {
            let (gathered, answered) = Model { entry_us, network_us, return_us: Some(200) }.run(Policy::Gathered);
            assert!(gathered >= 970, "{gathered} per mille of the time with {entry_us}, {network_us}");
            // Expect nearly all clients to get one append answered per round trip.
            let round_us = usize::try_from(entry_us + network_us).expect("small") + 400;
            assert!(
                answered >= CLIENTS * 1_000_000 / round_us * 9 / 10,
                "{answered} answered with {entry_us}, {network_us}"
            );
        }
    }

    #[test]
    fn entries_are_closed_immediately_where_waiting_gains_nothing() {
        for (entry_us, network_us, return_us) in [(5, 300, None), (5, 1_000, None)] {
            let (immediate, _) = Model { entry_us, network_us, return_us }.run(Policy::Immediate);
            assert!(immediate >= 980, "{immediate} per mille of the time with {entry_us}, {network_us}, {return_us:?}");
        }
    }

    #[test]
    fn entries_are_paced_where_each_costs_much_and_clients_append_at_random_times() {
        for (entry_us, network_us) in [(700, 200), (400, 100)] {
            let (paced, _) = Model { entry_us, network_us, return_us: None }.run(Policy::Paced);
            assert!(paced >= 970, "{paced} per mille of the time with {entry_us}, {network_us}");
        }
    }

    #[test]
    fn entries_that_take_no_time_are_measured_too() {
        let mut commit = GroupCommit::default();
        let tried = (1..5_000).find(|index| {
            let now = Tick(index * 100);
            commit.count(now, 1);
            commit.closed(*index, 1);
            commit.committed(now.after(90), *index, 0);
            commit.policy != Policy::default()
        });
        assert!(tried.is_some_and(|index| index * 100 >= TRIAL_US), "{tried:?}");
    }

    /// Simulates one append every `every_us`, each committed after 500 us. In between, it calls
    /// `count` with an empty queue, as heartbeats do.
    fn single_appends(commit: &mut GroupCommit, every_us: u64, appends: u64) {
        for index in 1..=appends {
            let left = commit.in_progress.1;
            for pause in (0..every_us).step_by(50_000) {
                commit.count(left.after(pause), 0);
            }
            let now = left.after(every_us);
            commit.count(now, 1);
            commit.closed(index, 1);
            commit.committed(now.after(500), index, 0);
            commit.count(now.after(501), 0);
        }
    }

    #[test]
    fn an_idle_time_is_not_measured() {
        let mut commit = GroupCommit::default();
        single_appends(&mut commit, 900_000, 3);
        assert_eq!(commit.measured.watched_us, 3 * (500 + AWAIT_MAX_US));
        assert_eq!(commit.measured.us, 3 * 500);
    }

    #[test]
    fn a_new_load_is_measured_anew() {
        let tried = || GroupCommit {
            before: Some((Policy::Immediate, Measured::default(), Tick(0))),
            policy: Policy::Gathered,
            ..GroupCommit::default()
        };
        let mut commit = tried();
        single_appends(&mut commit, 200_000, 6);
        assert!(commit.before.is_none() && commit.policy == Policy::Immediate, "a trial of over a second is undecided");
        let mut commit = GroupCommit { next_trial: Tick(u64::MAX), ..tried() };
        single_appends(&mut commit, FORGET_US, 1);
        assert_eq!(commit.next_trial, Tick(FORGET_US), "a new load is tried at once");
    }

    #[test]
    fn a_load_that_grows_unsettles_the_policy() {
        let mut commit = GroupCommit::default();
        single_appends(&mut commit, 100_000, 200);
        let begin = commit.in_progress.1;
        assert!(commit.before.is_none() && commit.policy == Policy::default(), "a few appends decide nothing");
        assert!(commit.next_trial > begin.after(10 * TRY_SOON_US), "{:?} at {begin:?}", commit.next_trial);
        let tried = (1..1_000).find(|round| {
            let now = begin.after(round * 1_000);
            commit.count(now, 64);
            commit.closed(1_000 + round, 64);
            commit.committed(now.after(900), 1_000 + round, 0);
            commit.before.is_some()
        });
        assert!(tried.is_some(), "not within a second");
    }

    #[test]
    fn clients_that_do_not_append_again_are_awaited_three_times() {
        let mut commit = GroupCommit { policy: Policy::Gathered, next_trial: Tick(u64::MAX), ..GroupCommit::default() };
        for round in 0..4 {
            assert!(commit.policy == Policy::Gathered, "given up after {round} times");
            let at = Tick(round * 10_000);
            commit.count(at, 8);
            commit.closed(round, 8);
            commit.committed(at.after(500), round, 0);
            commit.count(at.after(600), 1);
            commit.count(at.after(600 + AWAIT_US), 1);
        }
        assert!(commit.policy != Policy::Gathered);
    }

    /// When clients share processors with the nodes, some of them always append too late. That must
    /// not make the leader abandon the `Gathered` policy.
    #[test]
    fn clients_are_awaited_again_when_most_of_them_append_again() {
        let mut commit = GroupCommit { policy: Policy::Gathered, next_trial: Tick(u64::MAX), ..GroupCommit::default() };
        for round in 0..8 {
            let at = Tick(round * 10_000);
            commit.count(at, 64);
            commit.closed(round, 64);
            commit.committed(at.after(500), round, 0);
            (1..=48).for_each(|came| commit.count(at.after(500 + came * 50), came as usize));
            assert!(commit.holds(48), "16 are away");
            commit.count(at.after(500 + 48 * 50 + AWAIT_US), 48);
            assert!(!commit.holds(48) && commit.policy == Policy::Gathered, "after {round} rounds");
        }
    }

    #[test]
    fn a_pause_follows_an_entry_of_many_appends_and_none_of_a_few() {
        for (appends, waits) in [(1, false), (FEW, false), (FEW + 1, true)] {
            let mut commit = GroupCommit { policy: Policy::Paced, ..GroupCommit::default() };
            commit.count(Tick(0), appends);
            assert!(!commit.holds(appends), "nothing is in flight");
            commit.closed(1, appends);
            assert!(commit.holds(1), "one is in flight");
            commit.committed(Tick(500), 1, 0);
            commit.count(Tick(600), 1);
            assert_eq!((commit.holds(1), commit.deadline().is_some()), (waits, waits), "{appends} appends");
            commit.count(Tick(500 + PAUSE_US), 1);
            assert!(!commit.holds(1));
        }
    }

    #[test]
    fn paced_entries_do_not_wait_for_a_distant_majority() {
        let mut commit = GroupCommit { policy: Policy::Paced, ..GroupCommit::default() };
        commit.count(Tick(0), 9);
        commit.closed(1, 9);
        commit.count(Tick(100), 1);
        assert!(commit.holds(1));
        let deadline = commit.deadline().expect("an append is queued");
        assert_eq!(deadline, Tick(PAUSE_MAX_US));
        commit.count(deadline, 1);
        assert!(!commit.holds(1), "the first one is still in flight");
    }

    #[test]
    fn who_stays_away_is_awaited_for_a_moment_only() {
        let mut commit = GroupCommit { policy: Policy::Gathered, ..GroupCommit::default() };
        commit.count(Tick(0), 4);
        commit.closed(1, 4);
        assert!(commit.holds(100), "one is in flight");
        commit.committed(Tick(500), 1, 0);
        commit.count(Tick(600), 3);
        assert!(commit.holds(3) && !commit.holds(4));
        let deadline = commit.deadline().expect("one is away");
        assert_eq!(deadline, Tick(600 + AWAIT_US));
        commit.count(deadline, 3);
        assert!(!commit.holds(3));
    }

    #[test]
    fn who_comes_one_by_one_keeps_the_others_waiting_no_longer_than_that() {
        let mut commit = GroupCommit { policy: Policy::Gathered, ..GroupCommit::default() };
        commit.count(Tick(0), 1000);
        commit.closed(1, 1000);
        commit.committed(Tick(0), 1, 0);
        let gone = (1..1000).find(|came| {
            commit.count(Tick(*came * 900), *came as usize);
            !commit.holds(*came as usize)
        });
        assert!(gone.is_some_and(|came| came * 900 <= AWAIT_MAX_US + AWAIT_US), "{gone:?}");
    }
}
