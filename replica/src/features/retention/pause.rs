//! The pause of deletions by age and expiry, for a day after a restore.
//!
//! Records go on ageing in a backup, so a restored cluster would otherwise delete at once what it
//! was restored for. The pause covers the log's `age`, and the streams that the backup had. Limits
//! of size, `until-read`, and the trims and drops that clients request go on.
//!
//! The pause ends early when a leader runs short of space, and for one rule of a stream when that
//! rule is set. Checkpoints store neither event, so a node that starts from a later checkpoint
//! pauses again: it keeps records for longer, and `doctor` names them.

use std::collections::VecDeque;

use graven_protocol::stream_retention::{PausedDeletions, StreamChanges};
use graven_raft::Index;

use crate::background::Outcome;
use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::list::Tables;
use crate::features::streams::front::age_ms;
use crate::features::streams::table::Stream;
use crate::features::work::slowest::topic_of;
use crate::histories::lifted_revision;
use crate::replica::Replica;
use crate::shared_map::SharedSet;

/// The length of the pause: a day.
pub const PAUSE_MS: u64 = 86_400_000;
/// Maximum number of streams that a report names.
const NAMES_MAX: usize = 20;

/// A rule by which a stream loses records as time passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// `--keep AGE` and `--keep-read`, and the removal of old tombstones.
    Age,
    /// `--ttl` and `--expires`.
    Expiry,
}

/// A pause that is in force.
#[derive(Debug, Clone)]
pub(crate) struct Pause {
    until_ms: u64,
    /// Streams with higher ids were created after the restore.
    last_restored_id: u64,
    set: SharedSet<(u64, Rule)>,
}

impl Pause {
    /// The pause that is in force at `time_ms`, if any.
    #[inline]
    pub(crate) fn at(ctx: &Context, tables: &Tables, time_ms: u64) -> Option<Pause> {
        let restored_ms = tables.histories.latest().last_restore_ms()?;
        let until_ms = restored_ms.saturating_add(PAUSE_MS);
        let is_short = ctx.space.was_short || ctx.no_room() == Some(Rejection::DiskFull);

        (time_ms < until_ms && !is_short).then(|| Pause {
            until_ms,
            last_restored_id: lifted_revision(restored_ms),
            set: tables.streams.set_rules.committed.clone(),
        })
    }

    /// Whether `rule` deletes nothing of the stream `id`.
    pub(crate) fn suspends(&self, id: u64, rule: Rule) -> bool {
        id <= self.last_restored_id && !self.set.contains(&(id, rule))
    }

    /// Whether `stream` loses records when the pause ends, even if it is used until then.
    fn postpones_loss_of(&self, stream: &Stream, time_ms: u64) -> bool {
        let id = stream.info.id;
        let is_idle = stream.end_ms().is_some_and(|end| end <= time_ms);
        let expires = stream.info.attributes.expires_ms.is_some_and(|end| end <= self.until_ms);

        let aged_ms = age_ms(&stream.retention()).map(|age| stream.mark().timestamp_ms.saturating_add(age));
        let has_records = stream.first_offset() < stream.next_offset();
        let ages = has_records && aged_ms.or(stream.replay_end_ms()).is_some_and(|end| end <= self.until_ms);

        let is_lost =
            ((is_idle || expires) && self.suspends(id, Rule::Expiry)) || (ages && self.suspends(id, Rule::Age));
        is_lost && !stream.info.is_dropped && !stream.is_hidden()
    }
}

/// Whether `pause` is in force, and suspends `rule` for the stream `id`.
pub(crate) fn is_suspended(pause: Option<&Pause>, id: u64, rule: Rule) -> bool {
    pause.is_some_and(|pause| pause.suspends(id, rule))
}

/// The rules of existing streams that were set since the last restore, as far as this node has
/// seen the entries.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetRules {
    committed: SharedSet<(u64, Rule)>,
    /// A change that may still be truncated must not end the pause of the old rule.
    pending: VecDeque<(Index, u64, Rule)>,
}

impl SetRules {
    /// Notes that the entry `index` applies `changes` to the stream `id`.
    pub(crate) fn note(&mut self, index: Index, id: u64, changes: &StreamChanges) {
        if changes.keep.is_some() {
            self.pending.push_back((index, id, Rule::Age));
        }
        if changes.ttl_seconds.is_some() {
            self.pending.push_back((index, id, Rule::Expiry));
        }
    }

    pub(crate) fn truncate(&mut self, index: Index) {
        self.pending.retain(|(at, ..)| *at < index);
    }

    /// Handles the commit of the entries up to `index`.
    pub(crate) fn pass(&mut self, index: Index) {
        while let Some(&(_, id, rule)) = self.pending.front().filter(|(at, ..)| *at <= index) {
            self.pending.pop_front();
            self.committed.insert((id, rule));
        }
    }

    /// Handles the committed removal of the stream `id`.
    pub(crate) fn forget(&mut self, id: u64) {
        self.committed.remove(&(id, Rule::Age));
        self.committed.remove(&(id, Rule::Expiry));
    }
}

impl Replica {
    /// Requests what the leader will delete when the pause ends. The answer is an optional
    /// [`PausedDeletions`]: `None` without a pause.
    pub fn paused_deletions(&mut self, now: Now, request: RequestId) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        let Some(pause) = Pause::at(&self.ctx, &self.tables, now.wall_ms) else {
            return self.ctx.answer(request, Ok(Answer::of(None::<PausedDeletions>)));
        };

        let log_before = self.aged_before(pause.until_ms).map(|offset| offset.0);
        let tables = self.tables.share();
        self.ctx.background.push(move || {
            let losing = tables.streams.all().filter(|stream| pause.postpones_loss_of(stream, now.wall_ms));
            let mut names: Vec<&str> = losing.map(|stream| topic_of(&tables.streams, stream)).collect();
            names.sort_unstable();
            names.dedup();

            let streams = names.iter().take(NAMES_MAX).map(|name| (*name).to_owned()).collect();
            let stream_count = names.len() as u64;
            let deletions = PausedDeletions { until_ms: pause.until_ms, log_before, streams, stream_count };
            Outcome::Answer(request, Answer::of(Some(deletions)))
        });
        self.maybe_run_jobs(now);
    }
}
