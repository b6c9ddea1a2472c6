//! Turns the leader's queued appends and commands into log entries.

use graven_frame::Kind;
use graven_protocol::levels::{IDLE_TIME_LEVEL, OUTAGE_LEVEL, OUTAGE_PARTS_LEVEL};
use graven_raft::ProposeError;

use crate::append::draft::AppendTables;
use crate::append::pending_replies::Ready;
use crate::append::proposals::Proposal;
use crate::commands::queue::{Draft, Leader, Queue};
use crate::context::ControlEntry;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::streams::table::encode_excluded;
use crate::features::topics::producers::ProducerValidator;
use crate::features::work::table::encode_outage;
use crate::idle_time::parts::OutagePart;
use crate::replica::Replica;
use crate::tables::Tables;
use crate::trims::retention::{cluster_time, timestamp};

impl Replica {
    /// Proposes entries for queued requests, if this node leads and its last disk write is
    /// complete. Returns whether any entry was proposed.
    pub(crate) fn propose_waiting(&mut self, now: Now) -> bool {
        self.proposals.pipeline.advance(now.tick, self.ctx.committed.min(self.ctx.disk.durable));
        self.refuse_without_room(now);
        if self.ctx.leads()
            && self.ctx.no_room() == Some(Rejection::DiskFull)
            && let Some(time_ms) = cluster_time(&self.ctx, &self.reports, now)
        {
            self.idle_time.pause(time_ms);
        }

        if self.ctx.leads() && self.proposals.commands.len() > 0 && self.ctx.no_room() == Some(Rejection::DiskFull) {
            // The disk is full. The commands that are still queued can free disk space, so they may
            // be proposed anyway.
            let time_ms = cluster_time(&self.ctx, &self.reports, now).filter(|_| !self.ctx.disk.is_writing());
            return time_ms.is_some_and(|time_ms| self.propose_commands(now, time_ms, |queue| queue.len() > 0) > 0);
        }

        if self.proposals.gathers() || !self.proposals.may_propose(&self.ctx, 0) {
            return false;
        }
        let Some(time_ms) = cluster_time(&self.ctx, &self.reports, now) else { return false };

        // First propose the entries that postpone expiry times by the outage before this leader's
        // election. The requests below must be checked against the postponed expiry times.
        let time_bytes = self.propose_outage_part(now, time_ms)
            + self.propose_time(now, time_ms)
            + self.propose_outage(now, time_ms);

        // Table commands share a disk write with the appends. Otherwise commands and appends would
        // have to wait for each other's writes.
        let mut command_bytes = time_bytes;
        if !self.tables.outages.latest().concerns_cursors() {
            command_bytes += self.propose_commands(now, time_ms, |_| true);
        }

        let mut proposed = command_bytes;
        while self.proposals.is_next_due(&self.ctx, proposed, proposed - command_bytes) {
            proposed += match self.proposals.next_transaction() {
                Some(Proposal::Transaction(request, queued)) => {
                    self.propose_transaction(now, time_ms, request, *queued)
                }
                Some(Proposal::Staged(request, queued)) => self.propose_staged(now, time_ms, request, *queued),
                _ => self.propose_one(now),
            };
            self.drain_core(now);
        }
        proposed > 0
    }

    fn refuse_without_room(&mut self, now: Now) {
        if !self.ctx.leads() || self.proposals.len() == 0 {
            return;
        }
        match self.ctx.no_room() {
            None => {}
            Some(Rejection::DiskFull) => {
                // Refuse the queued requests because the disk is full, but send the refusals only
                // once the entries already in the log are committed.
                let refused =
                    self.proposals.drain_without_room().map(|request| (request, Err(Rejection::DiskFull))).collect();
                self.ctx.hold(now, self.ctx.log.last().index, refused);
            }
            Some(rejection) => self.ctx.replies.refuse(self.proposals.drain_requests(), &rejection),
        }
    }

    /// Proposes one entry, which either holds queued appends or opens a session. Returns its size
    /// in bytes; 0 if no request needed an entry.
    fn propose_one(&mut self, now: Now) -> usize {
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let mut tables = AppendTables {
            sessions: &mut self.sessions,
            streams: &mut self.tables.streams,
            locks: self.tables.locks.latest(),
            producers: ProducerValidator::new(self.tables.producers.latest()),
            transactional_ids: self.tables.transactional_ids.latest(),
        };
        let mut draft = self.proposals.next_entry(&self.ctx, &mut tables, timestamp_ms);

        let last = self.ctx.log.last();
        if draft.replies.is_empty() {
            self.ctx.hold(now, last.index, draft.unlogged);
            return 0;
        }

        let frame = draft.seal(last.chain);
        let bytes = frame.encoded_len();
        let index = match self.propose_frame(now, frame, None) {
            Ok(index) => index,
            Err(error) => {
                self.sessions.truncate(draft.spec.index);
                self.tables.streams.undo_from(draft.spec.index);
                self.refuse_all(&error, draft.replies.into_iter().map(|(request, _)| request), draft.unlogged);
                return 0;
            }
        };

        self.stage_timer.closed(index, draft.spec.count, now.tick);
        for (request, answer) in draft.replies {
            self.ctx.replies.on_commit(index, request, answer);
        }
        self.ctx.hold(now, index, draft.unlogged);
        bytes
    }

    /// Proposes at most one entry for each table with queued commands. Returns the total size in
    /// bytes.
    fn propose_commands(&mut self, now: Now, time_ms: u64, is_due: fn(&dyn Queue) -> bool) -> usize {
        let mut bytes = 0;
        for at in 0..self.proposals.commands.0.len() {
            let (queue, mut leader) = self.queue(at, now, time_ms);
            if !is_due(queue) {
                continue;
            }

            let draft = queue.draft(&mut leader);
            if draft.is_empty() {
                queue.finish(&mut leader, None);
                continue;
            }

            let body_len = draft.body.as_ref().map_or(0, Vec::len);
            let index = self.propose_draft(now, draft);
            if index.is_some() {
                bytes += body_len;
            }

            let (queue, mut leader) = self.queue(at, now, time_ms);
            queue.finish(&mut leader, index);
        }
        bytes
    }

    /// Proposes the commands of one table. Returns the index of the entry with the draft's
    /// body; `None` if there is no body, or the Raft core refused it.
    fn propose_draft(&mut self, now: Now, draft: Draft) -> Option<u64> {
        let Draft { body, sequel, uses_reserve, replies, deferred, unlogged } = draft;
        let kind = if uses_reserve { Kind::RESERVE_COMMAND } else { Kind::COMMAND };

        let mut body_index = None;
        if let Some(body) = body {
            match self.propose(now, ControlEntry::new(kind, body)) {
                Ok(index) => body_index = Some(index),
                Err(error) => {
                    self.refuse_all(&error, replies.into_iter().map(|(request, _)| request).chain(deferred), unlogged);
                    return None;
                }
            }
        }
        if let Some(sequel) = sequel {
            let followed = self.propose(now, ControlEntry::new(kind, sequel));
            debug_assert!(followed.is_ok(), "the core has accepted one entry and refuses the next");
        }

        let last_index = self.ctx.log.last().index;
        for (request, answer) in replies {
            self.ctx.replies.on_commit(last_index, request, answer);
        }
        self.ctx.hold(now, last_index, unlogged);
        body_index
    }

    fn queue(&mut self, at: usize, now: Now, time_ms: u64) -> (&mut dyn Queue, Leader<'_>) {
        let Replica { ctx, tables, leases, idle_time, proposals, .. } = self;
        let counts_idle_time = idle_time.is_counted(tables);
        let leader = Leader { ctx, tables, leases, now, time_ms, counts_idle_time };
        (&mut *proposals.commands.0[at], leader)
    }

    /// Proposes the first or the next part of an outage that concerns many rows. Returns the
    /// entry's size, or 0 if no part is due.
    fn propose_outage_part(&mut self, now: Now, time_ms: u64) -> usize {
        let new = self.idle_time.unlogged(time_ms).filter(|_| self.ctx.feature_level() >= OUTAGE_PARTS_LEVEL);
        let first = new.and_then(|outage| OutagePart::first(&self.tables, outage));
        let Some(part) = first.or_else(|| OutagePart::next(&self.tables, time_ms)) else { return 0 };
        if self.ctx.no_room().is_some() {
            return 0;
        }

        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let body = part.encode();
        let bytes = body.len();
        let Ok(index) = self.propose(now, ControlEntry::new(Kind::COMMAND, body)) else { return 0 };

        if let Some(ms) = part.first_ms() {
            self.sessions.exclude_time(index, ms, timestamp_ms);
            self.idle_time.counted();
            self.idle_time.outage_since = None;
        }
        bytes
    }

    /// Proposes a log entry that postpones expiry times by the outage before this leader's
    /// election, or an entry with only a timestamp; see [`crate::idle_time`]. Returns the entry's
    /// size, or 0 if no entry is due.
    fn propose_time(&mut self, now: Now, time_ms: u64) -> usize {
        let last = self.ctx.log.last();
        let has_keys = !self.sessions.keys().is_empty();
        let due = self.idle_time.due(time_ms, last.timestamp_ms, self.next_end(last.timestamp_ms), has_keys);
        let Some(excluded) = due.filter(|_| self.ctx.feature_level() >= IDLE_TIME_LEVEL) else {
            self.idle_time.counted();
            return 0;
        };
        if self.ctx.no_room().is_some() {
            return 0;
        }

        let index = last.index + 1;
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        self.sessions.exclude_time(index, excluded, timestamp_ms);
        let body = encode_excluded(excluded);
        let bytes = body.len();
        if self.propose(now, ControlEntry::new(Kind::COMMAND, body)).is_err() {
            self.sessions.truncate(index);
            return 0;
        }
        self.idle_time.counted();
        bytes
    }

    /// The earliest expiry time that an outage would postpone: that of a stream, a consumer group,
    /// a replay or a transactional id. `last_ms` is the log's last timestamp.
    fn next_end(&self, last_ms: u64) -> Option<u64> {
        let Tables { streams, stream_cursors, transactional_ids: ids, .. } = &self.tables;
        let others =
            [stream_cursors.latest().groups().next_end(), streams.next_replay_end(last_ms), ids.latest().next_end()];
        let others = others.into_iter().flatten().filter(|_| self.ctx.feature_level() >= OUTAGE_LEVEL);
        others.chain(streams.next_end()).min()
    }

    /// Proposes a log entry that postpones the expiry of consumer groups, replays and workers'
    /// leases by the length of the last outage. Returns the entry's size, or 0 if no entry is due.
    fn propose_outage(&mut self, now: Now, time_ms: u64) -> usize {
        if self.ctx.feature_level() < OUTAGE_LEVEL {
            // The cluster's feature level is too low to record outages, so treat all time until the
            // level is raised as one outage.
            self.idle_time.outage_since = Some(0);
            return 0;
        }

        let Some(since) = self.idle_time.outage_since.filter(|_| self.ctx.no_room().is_none()) else { return 0 };
        let mut bytes = 0;
        if time_ms > since && self.tables.needs_outage(since) {
            let body = encode_outage(time_ms - since, time_ms);
            bytes = body.len();
            if self.propose(now, ControlEntry::new(Kind::COMMAND, body)).is_err() {
                return 0;
            }
        }
        self.idle_time.outage_since = None;
        bytes
    }

    /// Refuses the client requests in a log entry that the Raft core did not accept. `unlogged`
    /// holds the answers to requests that were checked at the same time but added nothing to the
    /// entry. Those answers become refusals too, because they may depend on the refused entry.
    fn refuse_all(&mut self, error: &ProposeError, requests: impl Iterator<Item = RequestId>, unlogged: Vec<Ready>) {
        let rejection = self.ctx.not_proposed(error);
        self.ctx.replies.refuse(requests.chain(unlogged.into_iter().map(|(request, _)| request)), &rejection);
    }
}
