//! Requests to trim the log, and to list the streams that are due for a trim.

use graven_frame::Kind;
use graven_protocol::levels::OUTAGE_LEVEL;

use crate::background::Outcome;
use crate::clock::trim_time;
use crate::context::ControlEntry;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::idle_time::parts::Outages;
use crate::features::scheduled::leader::trim_refusal;
use crate::features::snapshots::files::needed_by_snapshot;
use crate::features::streams::reserve::largest_expired;
use crate::features::streams::trim::{DueStreams, has_expired};
use crate::features::work::slowest::Slowest;
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::trims::table::encode_trim;

impl Replica {
    /// Requests to trim all records before offset `before`. The answer contains the log's new first
    /// offset, and is sent when the trim is committed.
    pub fn trim(&mut self, now: Now, request: RequestId, before: LogOffset) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }

        let next_offset = self.ctx.log.last().next_offset;
        let first_offset = self.tables.trims.latest().first_offset;
        if before > next_offset {
            self.ctx.defer_answer(now, request, Err(Rejection::TrimBeyond { next_offset }));
        } else if let Some((name, offset)) = needed_by_snapshot(&self.tables).filter(|(_, offset)| before > *offset) {
            self.ctx.defer_answer(now, request, Err(Rejection::NeededBySnapshot { name, offset }));
        } else if before <= first_offset {
            self.ctx.defer_answer(now, request, Ok(Answer::Trimmed { first_offset }));
        } else if let Err(rejection) = self.check_machine_runs() {
            self.ctx.defer_answer(now, request, Err(rejection));
        } else if let Some(rejection) = trim_refusal(&self.tables.streams, before) {
            self.ctx.defer_answer(now, request, Err(rejection));
        } else {
            let entry = ControlEntry::new(Kind::RESERVE_COMMAND, encode_trim(before));
            self.propose_for(now, request, entry, Answer::Trimmed { first_offset: before });
        }
        self.settle(now);
    }

    /// Requests a list of up to `max_streams` streams that hold more records than their retention
    /// policy allows. The answer is a [`DueStreams`], based on this node's clock and tables.
    /// [`crate::features::streams::trim`] then plans the trims of those streams.
    pub fn due_streams(&mut self, now: Now, request: RequestId, max_streams: usize) {
        let time_ms = trim_time(&self.ctx, &self.reports, now);
        let outage_since = self.features.idle_time.outage_since.filter(|_| self.ctx.feature_level() >= OUTAGE_LEVEL);
        let unfinished = [self.tables.outages.visible(), self.tables.outages.latest()].map(Outages::unfinished_since);
        let outages = outage_since.into_iter().chain(unfinished.into_iter().flatten());
        let replay_ms = outages.fold(time_ms.unwrap_or(0), u64::min);
        let is_full = self.ctx.no_room() == Some(Rejection::DiskFull);

        let tables = self.tables.share();
        self.ctx.background.push(move || {
            let log_first = tables.trims.visible().first_offset;
            let expired_before = tables.expiry.visible().before;
            let slowest = Slowest::new(&tables.streams, tables.stream_cursors.visible());

            let mut streams = tables.streams.due(time_ms.unwrap_or(0), log_first, |id| slowest.of(id), max_streams);
            if expired_before > log_first {
                let room = max_streams - streams.len();
                streams.extend(tables.streams.all().filter(|row| has_expired(row, expired_before)).take(room).cloned());
            }

            let read = streams.iter().map(|stream| (stream.info.id, slowest.of(stream.info.id))).collect();
            let full_ms = time_ms.filter(|_| is_full);
            let expired = full_ms.map(|time_ms| largest_expired(&tables.streams, time_ms)).unwrap_or_default();
            let due = DueStreams { streams, read, time_ms, replay_ms, log_first, expired, expired_before };
            Outcome::Answer(request, Answer::of(due))
        });
        self.maybe_run_jobs(now);
    }
}
