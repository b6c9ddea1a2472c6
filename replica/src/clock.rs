//! The cluster time: the highest time that the clocks of a majority of the voters have reached.
//!
//! A clock that is years off must not make anything expire. So an entry's timestamp is the leader's
//! time, clamped to between the cluster time and [`CLOCK_SKEW_MAX_MS`] above it.
//!
//! A new leader writes no records until it has received the clocks of a majority, one round trip
//! after its election. Otherwise a clock that is an hour ahead would make everything that depends
//! on the log's time expire early.

use graven_raft::{Membership, NodeId, quorum};

use crate::context::Context;
use crate::effect::Now;
use crate::replicate::follower_report::FollowerReports;

/// Two nodes' clocks count as agreeing if they differ by at most this much. Synchronized clocks
/// differ by milliseconds; an unsynchronized clock soon exceeds the limit.
const CLOCK_SKEW_MAX_MS: u64 = 5_000;

/// Trims by age ignore a follower's clock if the follower has not reported its time for this long
/// (ten report intervals).
const CLOCK_HEARD_US: u64 = 10_000_000;

/// Estimates the wall clock of `node` now, from its last report. `None` if that report is older
/// than `within_us`.
fn clock_of(ctx: &Context, reports: &FollowerReports, now: Now, node: NodeId, within_us: u64) -> Option<u64> {
    if node == ctx.id() {
        return Some(now.wall_ms);
    }
    let heard = reports.heard().get(&node)?;
    let since_us = now.tick.since(heard.at.tick);
    (since_us <= within_us).then(|| heard.report.wall_ms.saturating_add(since_us / 1000))
}

/// The highest time that the clocks of a majority of the voters have reached. Expiry is based on
/// this time.
///
/// `None` until this leader has received enough clocks. Until then, entries repeat the previous
/// timestamp, and requests that need a correct timestamp have to wait.
pub(crate) fn cluster_time(ctx: &Context, reports: &FollowerReports, now: Now) -> Option<u64> {
    // Accept clock reports of any age. The time elapsed since a report is measured with the
    // monotonic clock, which runs at the same speed on all nodes.
    majority_time(ctx.core.membership(), |node| clock_of(ctx, reports, now, node, u64::MAX))
}

/// The current time to use for trims by age; `None` unless a majority of the voters' clocks agrees
/// with this node's clock.
pub(crate) fn trim_time(ctx: &Context, reports: &FollowerReports, now: Now) -> Option<u64> {
    time_to_trim_by(ctx.core.membership(), now.wall_ms, |node| clock_of(ctx, reports, now, node, CLOCK_HEARD_US))
}

/// The timestamp for the next entry: the leader's clock, kept close to the clocks of a majority,
/// and never before the previous entry's timestamp.
pub(crate) fn timestamp(ctx: &Context, reports: &FollowerReports, now: Now) -> u64 {
    let own = match cluster_time(ctx, reports, now) {
        Some(time) => own_within(now.wall_ms, time),
        None => 0,
    };
    own.max(ctx.log.last().timestamp_ms)
}

/// The highest time that the clocks of a majority of the voters have reached; `None` if too few are
/// known.
fn majority_time(membership: &Membership, clock: impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
    quorum::reached(membership, clock).flatten()
}

fn time_to_trim_by(membership: &Membership, own_ms: u64, clock: impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
    let agrees = |node| clock(node).is_some_and(|clock| clock.abs_diff(own_ms) <= CLOCK_SKEW_MAX_MS);
    let time = majority_time(membership, &clock).filter(|_| quorum::agreed(membership, agrees))?;
    Some(time.min(own_ms))
}

fn own_within(own_ms: u64, majority_ms: u64) -> u64 {
    own_ms.clamp(majority_ms, majority_ms.saturating_add(CLOCK_SKEW_MAX_MS))
}

#[cfg(test)]
mod tests {
    use graven_frame::Kind;
    use graven_raft::{Message, Report, Tick};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::TestNode;

    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW_MS: u64 = 60 * YEAR_MS;

    fn voters(count: u64) -> Membership {
        Membership { voters: (1..=count).map(NodeId).collect(), ..Membership::default() }
    }

    #[test]
    fn a_clock_that_is_wrong_by_years_deletes_nothing() {
        for wrong in
            [NOW_MS - 30 * YEAR_MS, NOW_MS - YEAR_MS, NOW_MS - 6_000, NOW_MS + 6_000, NOW_MS + 10 * YEAR_MS, u64::MAX]
        {
            for count in [3, 5, 7] {
                let clock = |node: NodeId| Some(if node.0 == 1 { wrong } else { NOW_MS + node.0 });
                assert_eq!(time_to_trim_by(&voters(count), wrong, clock), None, "a leader at {wrong} of {count}");
                // The wrong clock also does not prevent the other nodes from trimming.
                let time = time_to_trim_by(&voters(count), NOW_MS + 2, clock).expect("a majority agrees");
                assert!(time.abs_diff(NOW_MS) < 10 && time <= NOW_MS + 2, "{time}");
                let stamp = own_within(wrong, majority_time(&voters(count), clock).expect("all are heard"));
                assert!((NOW_MS..NOW_MS + 10 + CLOCK_SKEW_MAX_MS).contains(&stamp), "{stamp} by a leader at {wrong}");
            }
        }
    }

    #[test]
    fn a_leader_that_hears_too_few_clocks_deletes_nothing() {
        let alone = |node: NodeId| (node.0 == 1).then_some(NOW_MS);
        assert_eq!(time_to_trim_by(&voters(3), NOW_MS, alone), None);
        assert_eq!(time_to_trim_by(&voters(1), NOW_MS, alone), Some(NOW_MS), "its clock is all there is");
        let two = |node: NodeId| (node.0 <= 2).then_some(NOW_MS);
        assert_eq!(time_to_trim_by(&voters(3), NOW_MS, two), Some(NOW_MS));
        assert_eq!(time_to_trim_by(&voters(4), NOW_MS, two), None);
    }

    /// The leader's clock may be an hour ahead. An entry with that time would expire idempotency
    /// keys and streams an hour early.
    #[test]
    fn a_new_leader_takes_no_records_before_it_has_heard_a_majority_of_the_clocks() {
        let now = Now { tick: Tick(0), wall_ms: NOW_MS + 3_600_000 };
        let mut node = TestNode::start(&SimDisk::new(1), 3, now);
        let records = |node: &TestNode| -> Vec<u64> {
            let records = node.written.iter().filter(|header| header.kind == Kind::Records);
            records.map(|header| header.timestamp_ms).collect()
        };
        node.append();
        assert_eq!(records(&node), [0; 0]);
        assert!(node.written.iter().all(|header| header.timestamp_ms < NOW_MS), "nor does another entry have its time");
        let report = Report { wall_ms: NOW_MS, ..Report::default() };
        let message = Message::Report { term: node.replica.view().term, report };
        node.replica.receive(node.now, NodeId(2), message);
        node.settle();
        let [stamp] = records(&node)[..] else { panic!("the append waits only for that") };
        assert!((NOW_MS..=NOW_MS + CLOCK_SKEW_MAX_MS).contains(&stamp), "{stamp}");
    }
}
