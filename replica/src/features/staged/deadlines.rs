//! Aborts transactions at their deadlines, and removes unused transactional ids. Runs on the
//! leader.

use graven_frame::Kind;
use graven_raft::Tick;

use super::entry::{Change, Changes};
use super::row::Row;
use crate::clock::cluster_time;
use crate::context::ControlEntry;
use crate::effect::{Now, Rejection};
use crate::features::list::FeatureState;
use crate::replica::Replica;

/// Minimum delay before the next check for expired transactions, after a check that found none.
const CHECK_EVERY_US: u64 = 50_000;
/// Maximum number of transactional ids that one log entry aborts or removes. With the longest ids,
/// such an entry has half a megabyte.
const IDS_AT_ONCE: usize = 512;

/// The leader's unreplicated state for enforcing transaction deadlines, and for aborting
/// transactions on a full disk.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    next_check: Option<Tick>,
    unlogged: Option<UnloggedOutage>,
}

/// An outage that cannot be logged, because the disk is full.
#[derive(Debug, Clone, Copy)]
struct UnloggedOutage {
    term: u64,
    /// When the cluster became unavailable for writes.
    since_ms: u64,
    /// When the leader of `term` first noticed the full disk.
    noticed_ms: u64,
}

impl Deadlines {
    /// The time to compare with transaction deadlines while the disk is full. The cluster has been
    /// unavailable for writes since `since_ms`. Such an outage normally does not count towards a
    /// deadline. But the time since this leader noticed the full disk does count, because an abort
    /// may be the only way to free space.
    fn time_without_room(&mut self, term: u64, since_ms: u64, time_ms: u64) -> u64 {
        self.unlogged.take_if(|outage| outage.term != term || outage.since_ms != since_ms);
        let outage = self.unlogged.get_or_insert(UnloggedOutage { term, since_ms, noticed_ms: time_ms });
        time_ms.min(since_ms + time_ms.saturating_sub(outage.noticed_ms))
    }
}

impl Replica {
    /// Builds the entry that aborts timed-out transactions and removes expired ids; `None` if
    /// nothing is due.
    #[inline]
    pub(crate) fn next_timeouts(&mut self, now: Now) -> Option<ControlEntry> {
        let is_early = || self.features.deadlines.next_check.is_some_and(|next| now.tick < next);
        if self.tables.transactional_ids.latest().is_empty() || is_early() { None } else { self.timeouts(now) }
    }

    fn timeouts(&mut self, now: Now) -> Option<ControlEntry> {
        let Replica { ctx, tables, reports, features, .. } = self;
        let FeatureState { idle_time, deadlines, .. } = features;
        deadlines.next_check = Some(now.tick.after(CHECK_EVERY_US));
        if ctx.not_serving().is_some() || !ctx.knows_its_term() {
            return None;
        }

        let time_ms = cluster_time(ctx, reports, now)?;
        let (kind, due_ms) = match (ctx.no_room(), idle_time.outage_since) {
            (None, None) => (Kind::COMMAND, time_ms),
            (Some(Rejection::DiskFull), Some(since_ms)) => {
                (Kind::RESERVE_COMMAND, deadlines.time_without_room(ctx.core.term().0, since_ms, time_ms))
            }
            // Abort no transaction yet. Either the cluster was just unavailable, and the leader has
            // yet to extend the deadlines by that time, or leadership is about to change.
            _ => return None,
        };

        let due = tables.transactional_ids.latest().due(due_ms);
        let due = due.filter(|(_, change)| kind == Kind::COMMAND || matches!(change, Change::TimeOut));
        let mut changes: Vec<_> = due.take(IDS_AT_ONCE).map(|(id, change)| (id.to_owned(), change)).collect();

        let ids = tables.transactional_ids.latest();
        if kind == Kind::RESERVE_COMMAND {
            // A commit appends the transaction's records to their streams, which is impossible on a
            // full disk. But if all those streams were dropped, nothing is left to append, so the
            // commit can finish.
            let emptied = ids.unfinished().filter(|(_, row, open)| row.is_copying() && open.counts.is_empty());
            changes.extend(emptied.take(1).map(|(id, ..)| (id.to_owned(), Change::Commit)));
        } else if changes.is_empty()
            && ctx.space.is_short()
            && let Some((id, _)) = ids.holder().filter(|(id, _)| !ids.get(id).is_some_and(Row::is_copying))
        {
            // Space is short, and the oldest transaction pins all later log entries. Abort it.
            changes.push((id.to_owned(), Change::TimeOut));
            ctx.space.note_release();
        }

        for (id, change) in &changes {
            let is_copying = ids.get(id).is_some_and(Row::is_copying);
            assert!(!is_copying || matches!(change, Change::Commit), "a deadline would abort the copy of {id:?}");
        }
        (!changes.is_empty()).then(|| ControlEntry::new(kind, Changes { time_ms, changes }.encode()))
    }
}
