//! Aborts transactions at their deadlines, and removes unused transactional ids. Runs on the
//! leader.

use graven_frame::Kind;
use graven_raft::Tick;

use super::entry::{Change, Changes};
use super::row::Row;
use crate::context::ControlEntry;
use crate::effect::{Now, Rejection};
use crate::replica::Replica;
use crate::trims::retention::cluster_time;

/// Minimum delay before the next check for expired transactions, after a check that found none.
const LOOK_EVERY_US: u64 = 50_000;
/// Maximum number of transactional ids that one log entry aborts or removes. With the longest ids,
/// such an entry has half a megabyte.
const IDS_AT_ONCE: usize = 512;

/// The leader's unreplicated state for enforcing transaction deadlines, and for aborting
/// transactions on a full disk.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    next_look: Option<Tick>,
    /// Used while the disk is full. Holds the Raft term, the start of the outage that cannot be
    /// logged, and the time at which this leader first noticed the full disk.
    unlogged: Option<(u64, u64, u64)>,
}

impl Deadlines {
    /// The current time for checking transaction deadlines, on a full disk, during an outage that
    /// began at `since_ms`. Other outages stop this clock. Here, the time since this leader noticed
    /// the full disk still counts, because an abort may be the only way to free space.
    fn time_without_room(&mut self, term: u64, since_ms: u64, time_ms: u64) -> u64 {
        self.unlogged.take_if(|(of_term, of_outage, _)| (*of_term, *of_outage) != (term, since_ms));
        let (.., seen_ms) = *self.unlogged.get_or_insert((term, since_ms, time_ms));
        time_ms.min(since_ms + time_ms.saturating_sub(seen_ms))
    }
}

impl Replica {
    /// Builds the entry that aborts timed-out transactions and removes expired ids; `None` if
    /// nothing is due.
    #[inline]
    pub(crate) fn next_timeouts(&mut self, now: Now) -> Option<ControlEntry> {
        let is_early = || self.deadlines.next_look.is_some_and(|next| now.tick < next);
        if self.tables.transactional_ids.latest().is_empty() || is_early() { None } else { self.timeouts(now) }
    }

    fn timeouts(&mut self, now: Now) -> Option<ControlEntry> {
        let Replica { ctx, tables, reports, idle_time, deadlines, .. } = self;
        deadlines.next_look = Some(now.tick.after(LOOK_EVERY_US));
        if ctx.not_serving().is_some() || !ctx.knows_its_term() {
            return None;
        }
        let time_ms = cluster_time(ctx, reports, now)?;
        let (kind, due_ms) = match (ctx.no_room(), idle_time.outage_since) {
            (None, None) => (Kind::Cursor, time_ms),
            (Some(Rejection::DiskFull), Some(since_ms)) => {
                (Kind::Trim, deadlines.time_without_room(ctx.core.term().0, since_ms, time_ms))
            }
            // Abort no transaction yet: either the deadlines have not been extended for the last
            // outage, or leadership is about to change.
            _ => return None,
        };
        let due = tables.transactional_ids.latest().due(due_ms);
        let due = due.filter(|(_, change)| kind == Kind::Cursor || matches!(change, Change::TimeOut));
        let mut changes: Vec<_> = due.take(IDS_AT_ONCE).map(|(id, change)| (id.to_owned(), change)).collect();

        let ids = tables.transactional_ids.latest();
        if kind == Kind::Trim {
            // A full disk takes no copies. But a commit whose streams are all dropped needs none.
            let emptied = ids.unfinished().filter(|(_, row, open)| row.is_copying() && open.counts.is_empty());
            changes.extend(emptied.take(1).map(|(id, ..)| (id.to_owned(), Change::Commit)));
        } else if changes.is_empty()
            && ctx.space.is_short()
            && let Some((id, _)) = ids.holder().filter(|(id, _)| !ids.get(id).is_some_and(Row::is_copying))
        {
            // The oldest transaction keeps all later bookkeeping from being freed.
            changes.push((id.to_owned(), Change::TimeOut));
            ctx.space.note_release();
        }

        (!changes.is_empty()).then(|| ControlEntry::new(kind, Changes { time_ms, changes }.encode()))
    }
}
