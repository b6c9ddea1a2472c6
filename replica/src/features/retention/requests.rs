//! Requests to trim the log, and to list the streams that are due for a trim.

use std::collections::HashMap;
use std::sync::Arc;

use super::kept::{FirstKept, kept_refusal};
use super::pause::Pause;
use crate::background::Outcome;
use crate::clock::trim_time;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::idle_time::parts::Outages;
use crate::features::list::Tables;
use crate::features::scheduled::leader::trim_refusal;
use crate::features::snapshots::files::needed_by_snapshot;
use crate::features::streams::reserve::largest_expired;
use crate::features::streams::table::Stream;
use crate::features::streams::trim::{DueStreams, STREAMS_AT_ONCE, has_expired};
use crate::features::work::slowest::Slowest;
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::tables::tags;
use crate::trims::losses::LogTrim;

impl Replica {
    /// Requests to trim all records before an offset. The answer contains the log's new first
    /// offset, and is sent when the trim is committed.
    pub fn trim(&mut self, now: Now, request: RequestId, trim: impl Into<LogTrim>) {
        self.trim_unless(now, request, trim.into(), None);
    }

    /// Like [`Replica::trim`], but refuses to delete records that a stream keeps by its own
    /// retention. `read` comes from the answer of [`Replica::streams_keeping`].
    pub fn trim_unless_kept(&mut self, now: Now, request: RequestId, trim: LogTrim, read: &FirstKept) {
        self.trim_unless(now, request, trim, kept_refusal(&self.tables.streams, trim.before, read));
    }

    /// `refusal` applies if no reason comes first that a forced trim would meet too.
    fn trim_unless(&mut self, now: Now, request: RequestId, trim: LogTrim, refusal: Option<Rejection>) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }

        let before = trim.before;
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
        } else if let Some(rejection) = trim_refusal(&self.tables.streams, before).or(refusal) {
            self.ctx.defer_answer(now, request, Err(rejection));
        } else {
            let entry = trim.entry(tags::TRIM, &self.ctx);
            self.propose_for(now, request, entry, Answer::Trimmed { first_offset: before });
        }
        self.settle(now);
    }

    /// Requests the streams whose own retention may keep records before the offset `before`. The
    /// answer is an optional [`DueStreams`]: `None` if there are none.
    pub fn streams_keeping(&mut self, now: Now, request: RequestId, before: LogOffset) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        if self.tables.streams.keeping_before(before).next().is_none() {
            return self.ctx.answer(request, Ok(Answer::of(None::<DueStreams>)));
        }

        let mut due = self.no_due_streams(now);
        let tables = self.tables.share();
        self.ctx.background.push(move || {
            let committed =
                tables.streams.keeping_before(before).filter_map(|(_, row)| tables.streams.get(row.info.id));
            due.add(&tables, committed.take(STREAMS_AT_ONCE).cloned().collect());
            Outcome::Answer(request, Answer::of(Some(due)))
        });
        self.maybe_run_jobs(now);
    }

    /// Requests a list of up to `max_streams` streams that hold more records than their retention
    /// policy allows. The answer is a [`DueStreams`], based on this node's clock and tables.
    /// [`crate::features::streams::trim`] then plans the trims of those streams.
    pub fn due_streams(&mut self, now: Now, request: RequestId, max_streams: usize) {
        let mut due = self.no_due_streams(now);
        let is_full = self.ctx.no_room() == Some(Rejection::DiskFull);

        let tables = self.tables.share();
        self.ctx.background.push(move || {
            let DueStreams { time_ms, log_first, expired_before, .. } = due;
            let slowest = Slowest::new(&tables.streams, tables.stream_cursors.visible());
            let time_of = |id| due.time_for(id).unwrap_or(0);

            let mut streams =
                tables.streams.due(time_ms.unwrap_or(0), time_of, log_first, |id| slowest.of(id), max_streams);
            if expired_before > log_first {
                let room = max_streams - streams.len();
                streams.extend(tables.streams.all().filter(|row| has_expired(row, expired_before)).take(room).cloned());
            }

            due.add(&tables, streams);
            let full_ms = time_ms.filter(|_| is_full);
            due.expired = full_ms.map(|time_ms| largest_expired(&tables.streams, time_ms)).unwrap_or_default();
            Outcome::Answer(request, Answer::of(due))
        });
        self.maybe_run_jobs(now);
    }

    /// The times and offsets by which streams are judged now, without any stream.
    fn no_due_streams(&self, now: Now) -> DueStreams {
        let time_ms = trim_time(&self.ctx, &self.reports, now);
        let outage_since = self.features.idle_time.outage_since;
        let unfinished = [self.tables.outages.visible(), self.tables.outages.latest()].map(Outages::unfinished_since);
        let outages = outage_since.into_iter().chain(unfinished.into_iter().flatten());

        DueStreams {
            streams: Vec::new(),
            read: HashMap::new(),
            time_ms,
            replay_ms: outages.fold(time_ms.unwrap_or(0), u64::min),
            pause: time_ms.and_then(|time_ms| Pause::at(&self.ctx, &self.tables, time_ms)),
            log_first: self.tables.trims.visible().first_offset,
            log_end: self.ctx.log.readable().next_offset,
            expired: Vec::new(),
            expired_before: self.tables.expiry.visible().before,
        }
    }
}

impl DueStreams {
    fn add(&mut self, tables: &Tables, streams: Vec<Arc<Stream>>) {
        let slowest = Slowest::new(&tables.streams, tables.stream_cursors.visible());
        self.read.extend(streams.iter().map(|stream| (stream.info.id, slowest.of(stream.info.id))));
        self.streams.extend(streams);
    }
}
