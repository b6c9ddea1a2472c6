//! Rate limit for followers that catch up while clients append.
//!
//! Sending a recovering follower its whole backlog at full speed can saturate disks and processors
//! for seconds, which slows down the clients' appends. So the leader keeps only one append in
//! flight to that follower. The limit does not apply when
//!
//! - commits or a leadership transfer need the follower,
//! - no client appends,
//! - the round trip to the follower is so long that several appends fit in flight, or
//! - the follower would not catch up at the limited rate.

use crate::core::Core;
use crate::progress::ProgressState;
use crate::quorum;
use crate::types::{NodeId, Tick};

/// A follower that is fewer than this many entries behind the commit index counts as caught up, and
/// is not rate-limited.
const FAR_ENTRIES: u64 = 64;
/// The interval at which a recovering follower's replication rate is compared with the clients'
/// append rate. The interval is longer than a short disk stall.
const SAMPLE_US: u64 = 250_000;

/// State of the rate limit for one follower that is catching up.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CatchUp {
    last_sample: Option<Sample>,
    /// Whether the clients appended nothing during the last sampling interval.
    clients_idle: bool,
    /// Whether the rate limit is lifted. That happens when the follower has caught up, or catches
    /// up too slowly under the limit. The limit applies again when the leader next probes the
    /// follower.
    unlimited: bool,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Tick,
    /// Total bytes acknowledged by the follower.
    acked: u64,
    /// Total bytes appended by the leader.
    appended: u64,
}

impl CatchUp {
    fn is_limited(&mut self, now: Sample) -> bool {
        let before = *self.last_sample.get_or_insert(now);
        if now.at.since(before.at) >= SAMPLE_US {
            let acked = now.acked - before.acked;
            let appended = now.appended - before.appended;
            self.clients_idle = appended == 0;
            self.unlimited |= acked < 2 * appended;
            self.last_sample = Some(now);
        }
        !self.clients_idle && !self.unlimited
    }
}

impl Core {
    /// Whether the follower `progress[at]` is catching up and limited to one append in flight.
    pub(crate) fn is_catch_up_limited(&mut self, at: usize) -> bool {
        let follower = &mut self.progress[at];
        if follower.state != ProgressState::Replicate {
            follower.catch_up = CatchUp::default();
            return false;
        }

        if self.commit.0.saturating_sub(follower.matched.0) < FAR_ENTRIES {
            // The follower has caught up, so lift the rate limit for this connection. If it falls
            // behind again, it is merely slow, and a limit would make it slower.
            follower.catch_up.unlimited = true;
        }
        if follower.catch_up.unlimited || follower.path_bytes > u64::from(self.config.max_append_bytes) {
            return false;
        }

        let sample = Sample { at: self.now, acked: follower.acked_bytes, appended: self.appended_bytes };
        let is_limited = follower.catch_up.is_limited(sample);
        is_limited && !self.is_needed_now(self.progress[at].node)
    }

    /// Whether the leader depends on the follower `node`: either no quorum keeps up without it, or
    /// it is the target of a leadership transfer.
    fn is_needed_now(&self, node: NodeId) -> bool {
        let leads_next = self.transfer.as_ref().is_some_and(|transfer| transfer.to == node);
        leads_next || !quorum::agreed(self.log.membership(), |other| other != node && self.keeps_up(other))
    }

    /// Whether `node` acknowledges new entries promptly. Being close to the commit index is not
    /// enough, because the commit index stalls when too few nodes acknowledge.
    fn keeps_up(&self, node: NodeId) -> bool {
        if node == self.config.id {
            return !self.space.full;
        }

        let timeout_us = self.peer_timeout_us(node);
        self.progress.iter().find(|follower| follower.node == node).is_some_and(|follower| {
            let lacks = self.commit.0.saturating_sub(follower.counted().0);
            let advances = follower.inflight.is_empty() || self.now.since(follower.advanced_at) < timeout_us;
            lacks < FAR_ENTRIES && advances && !follower.full && self.is_alive(follower)
        })
    }
}
