//! Updates the disk space account from measurements and followers' reports, and moves the
//! leadership away from a node that has no room for new data.

use graven_raft::{Follower, NodeId, Tick, quorum};

use super::account::{Balance, ClusterLimits, RefusedRequest, unsigned};
use super::obligations::{Measurement, Obligations, UNLIMITED, copies, signed};
use crate::effect::{Now, Rejection};
use crate::leadership::Cause;
use crate::membership::Members;
use crate::replica::Replica;

impl Replica {
    /// Updates the disk space account from a measurement of this node's disk. The measurement must
    /// be newer than the last disk job that was reported as done.
    pub fn disk_measured(&mut self, now: Now, disk: Measurement) {
        let data = signed(self.ctx.space.archive_bytes + self.checkpoints.bytes_on_disk());
        let capacity = disk.free + disk.log + data;
        self.ctx.space.capacity = Some(unsigned(capacity));

        let checkpoint = signed(self.checkpoints.next_bytes(&self.tables));
        let spacing = signed(self.checkpoints.spacing(&self.ctx, &self.tables));
        let obligations = Obligations::new(capacity, disk.segment, checkpoint, spacing);
        let spare = disk.free - signed(self.ctx.disk.queued_bytes()) - obligations.working - checkpoint;

        let account = &mut self.ctx.space;
        account.disk = disk;
        account.obligations = obligations;
        account.copies = copies(&self.tables, disk.segment);
        let own_limit = account.written.total() + spare;
        account.own_limit = Some(own_limit);

        // Report early if the leader's estimate of this node's free space has become too
        // inaccurate. Between two reports, the leader subtracts only the size of new entries. It
        // cannot see this node's checkpoints, files and unused ends of segments.
        let tolerance = account.own_room().max(obligations.margin) / NEWS_PARTS;
        match account.reported_limit.map(|reported| reported - own_limit) {
            Some(overestimate) if overestimate > tolerance => self.reports.hurry(),
            Some(overestimate) if -overestimate <= spare.abs() / NEWS_PARTS => {}
            _ => self.reports.note_news(),
        }

        self.watch_space(now.tick);
        self.settle(now);
    }

    /// This node's account of disk space; `None` before the first measurement.
    #[must_use]
    pub fn balance(&self) -> Option<Balance> {
        let account = &self.ctx.space;
        Some(Balance {
            owed_bytes: unsigned(account.obligations.working + account.obligations.checkpoint + account.copies),
            margin_bytes: unsigned(account.obligations.margin),
            room_bytes: unsigned(account.own_room()),
            capacity_bytes: account.capacity?,
            is_refusing: self.refuses_new_data(),
            quota: account.disk.quota,
        })
    }

    /// Whether this node leads, and refuses new data for lack of disk space.
    pub(super) fn refuses_new_data(&self) -> bool {
        let account = &self.ctx.space;
        let lacks_room = account.limits.majority.max(account.limits.expected) - account.spent() < account.wanted();
        let is_full = self.ctx.no_room() == Some(Rejection::DiskFull);
        self.ctx.leads() && (is_full || lacks_room)
    }

    /// Whether `follower` has enough disk space to keep the leadership, as far as it has reported.
    pub(crate) fn has_room(&self, follower: &Follower, now: Tick) -> bool {
        let account = &self.ctx.space;
        let margin = account.majority_obligations.margin;
        !follower.full && self.reported_limit(follower.node, now).is_none_or(|limit| limit - account.spent() >= margin)
    }

    /// Whether `follower` belongs to the majority for whose room a leader without any gives way.
    pub(crate) fn has_clearly_more_room(&self, follower: NodeId, now: Tick) -> bool {
        self.reported_limit(follower, now) > Some(self.ctx.space.limits.elsewhere)
    }

    /// The names of the members that this leader knows to have little or no room.
    #[must_use]
    pub fn members_without_room(&self) -> Vec<&str> {
        let account = &self.ctx.space;
        let limit = |id| if id == self.id() { account.own_limit } else { self.reports.heard().get(&id)?.limit };
        let needed = account.wanted().max(account.refused.get());

        let members = self.members().into_iter().flat_map(Members::present);
        let tight =
            members.filter(|member| limit(NodeId(member.id)).is_some_and(|limit| limit - account.spent() < needed));
        tight.map(|member| member.name.as_str()).collect()
    }

    pub(crate) fn watch_space(&mut self, now: Tick) {
        let leads = self.ctx.leads();
        let account = &mut self.ctx.space;
        let Some(own_limit) = account.own_limit else { return };

        account.led_since = leads.then(|| account.led_since.unwrap_or(now));
        account.wanted.take_if(|request| now.since(request.noticed) > WANTED_US);
        let refused = account.refused.take();
        if refused >= account.wanted() {
            account.wanted = Some(RefusedRequest { bytes: refused, noticed: now });
        }

        let is_tight = account.own_room() < account.wanted();
        account.tight_since = is_tight.then(|| account.tight_since.unwrap_or(now));
        account.is_starved = account.tight_since.is_some_and(|since| now.since(since) > STARVED_US);

        let limits = self.limits(own_limit, now);
        let account = &mut self.ctx.space;
        let capacity = signed(account.capacity.unwrap_or(0));
        account.limits = limits;
        account.majority_obligations =
            account.obligations.with_less_room(capacity, account.disk.segment, own_limit - limits.majority);

        let room = limits.majority.max(limits.expected) - account.spent();
        account.was_short |= leads && room < account.majority_obligations.margin.max(account.wanted());

        let should_hand_over = leads && is_tight && limits.elsewhere - account.spent() >= account.wanted();
        account.handing_over_since = should_hand_over.then(|| account.handing_over_since.unwrap_or(now));
        if should_hand_over {
            self.give_way(Cause::NoRoom, now);
        }
    }

    fn reported_limit(&self, node: NodeId, now: Tick) -> Option<i64> {
        self.reports.heard().get(&node).filter(|heard| now.since(heard.at.tick) < SILENT_US)?.limit
    }

    /// A cautious estimate of the total of written log bytes at which the follower `node` has no
    /// room left. It allows for the disk space that the follower needs to catch up. `None` if the
    /// follower is silent or too far behind to tell.
    fn reliable_limit(&self, node: NodeId, now: Tick) -> Option<i64> {
        let follower = self.ctx.core.progress().find(|follower| follower.node == node)?;
        let is_far_behind = self.reports.heard().get(&node)?.is_far_behind;
        let limit = self.reported_limit(node, now).filter(|_| !is_far_behind)?;

        // Leave space for the checkpoints that the follower writes while catching up. They can be
        // as large as the entries that it lacks, so lower `limit` by the size of those entries.
        let written = &self.ctx.space.written;
        Some(limit - (written.total() - written.at(follower.matched)))
    }

    fn limits(&self, own_limit: i64, now: Tick) -> ClusterLimits {
        let account = &self.ctx.space;
        let reached = |own: i64, lower_bound: i64| {
            let limit = |node| {
                if node == self.ctx.id() {
                    own
                } else {
                    self.reliable_limit(node, now).map_or(lower_bound, |limit| limit.max(lower_bound))
                }
            };
            quorum::reached(self.ctx.core.membership(), limit).unwrap_or(own)
        };

        // Assume that a silent or far-behind node has as little disk space as the fullest known
        // node. It then cannot stand in for a full node to form a majority. But it causes no
        // refusals by itself either.
        let reported = self.reports.heard().keys().filter_map(|node| self.reported_limit(*node, now));
        let least = reported.fold(own_limit, i64::min);
        let majority = reached(own_limit, least).min(own_limit);

        // Another leader must have clearly more room, or the leadership would wander among equal
        // disks as they fill.
        let advantage = account.obligations.file + account.obligations.margin;
        let is_new = account.led_since.is_some_and(|since| now.since(since) < FIRST_REPORTS_US);
        let has_given_up = account.handing_over_since.is_some_and(|since| now.since(since) > HAND_OVER_US);
        let elsewhere = reached(-UNLIMITED, -UNLIMITED) - advantage;
        let expected = if is_new && self.reports.heard().len() < self.ctx.core.progress().count() {
            UNLIMITED
        } else if has_given_up {
            -UNLIMITED
        } else {
            elsewhere
        };
        ClusterLimits { majority, least, elsewhere, expected }
    }
}

/// A follower reports its free disk space early if the leader's estimate is off by more than
/// 1/`NEWS_PARTS` of that space.
const NEWS_PARTS: i64 = 16;
/// A follower counts as silent after three lost reports.
pub(super) const SILENT_US: u64 = 3_500_000;
/// How long a new leader waits for its followers to report their free space. Until then, a request
/// that does not fit is told to retry, not that the disks are full.
const FIRST_REPORTS_US: u64 = 1_000_000;
/// How long the cluster goes on making room for a refused request.
const WANTED_US: u64 = 10_000_000;
/// A leader that is out of disk space tries to transfer the leadership. For this long after its
/// first attempt, it tells callers to retry, and then that the disks are full. The period is
/// shorter than the callers' default timeout.
const HAND_OVER_US: u64 = 8_000_000;
/// How long a node must be without room before it stops keeping old data for followers, backups and
/// uploads. This exceeds the default pause between uploads, so that a burst of appends leaves no
/// gap in the bucket's backup.
const STARVED_US: u64 = 15_000_000;

#[cfg(test)]
mod tests {
    use graven_raft::{Index, Message, Report};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::space::Demand;
    use crate::testing::{START, TestNode};

    const GIB: i64 = 1 << 30;

    fn leader_with_100_gib() -> TestNode {
        let disk = SimDisk::new(1);
        disk.full(Some(100 << 30));
        let mut leader = TestNode::start(&disk, 3, START);
        leader.measure();
        leader
    }

    /// Lets `follower` report that it has stored the entry `index`, and has `spare` bytes of disk
    /// space left for new data.
    fn report(leader: &mut TestNode, follower: u64, index: u64, spare: i64) {
        let report = Report { wall_ms: START.wall_ms, snapshot: 0, held: vec![0, index, spare.cast_unsigned()] };
        let message = Message::Report { term: leader.replica.view().term, report };
        leader.replica.receive(leader.now, NodeId(follower), message);
    }

    #[test]
    fn a_leader_with_a_large_disk_does_not_spend_its_margin_on_small_followers() {
        let mut leader = leader_with_100_gib();
        let last = leader.replica.view().last_index;
        report(&mut leader, 2, last, 1000);
        report(&mut leader, 3, last, 1000);

        let account = &leader.replica.ctx.space;
        assert_eq!(account.admit(Demand::Output(50_000)), Ok(()));
        assert_eq!(account.admit(Demand::Output(8 << 20)), Err(Rejection::DiskFull));
        assert_eq!(account.admit(Demand::Data(8 << 20)), Err(Rejection::DiskFull));
    }

    #[test]
    fn a_follower_with_room_stands_in_for_a_tight_one_only_once_it_has_caught_up() {
        let mut leader = leader_with_100_gib();
        let behind = leader.replica.view().last_index;
        let last = behind + 2048;
        for index in behind + 1..=last {
            leader.replica.ctx.space.written.add(Index(index), 1 << 20);
        }
        report(&mut leader, 2, last, 0);

        report(&mut leader, 3, behind, GIB);
        assert_eq!(leader.replica.ctx.space.admit(Demand::Data(100)), Err(Rejection::DiskFull));

        report(&mut leader, 3, last - 8, GIB);
        assert_eq!(leader.replica.ctx.space.admit(Demand::Data(100)), Ok(()));
    }
}
