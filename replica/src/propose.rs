//! Turns the leader's queued appends and commands into log entries.

use graven_frame::Kind;
use graven_raft::{Index, ProposeError};

use crate::append::draft::AppendTables;
use crate::append::pending_replies::Ready;
use crate::append::proposals::Proposal;
use crate::clock::{cluster_time, timestamp};
use crate::commands::queue::{Draft, Leader, Queue};
use crate::context::ControlEntry;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::list::AppendChecks;
use crate::replica::Replica;

/// The most entries that one input proposes, so that a crowd of transactions delays no heartbeat.
const ENTRIES_AT_ONCE: u64 = 256;

impl Replica {
    /// Proposes entries for queued requests, if this node leads and the pipeline has room.
    /// Returns whether any entry was proposed.
    pub(crate) fn propose_waiting(&mut self, now: Now) -> bool {
        self.advance_pipeline(now);
        self.refuse_without_room(now);
        if self.ctx.leads()
            && self.ctx.no_room() == Some(Rejection::DiskFull)
            && let Some(time_ms) = cluster_time(&self.ctx, &self.reports, now)
        {
            self.on_disks_full(time_ms);
        }

        if self.ctx.leads() && self.proposals.commands.len() > 0 && self.ctx.no_room() == Some(Rejection::DiskFull) {
            // The disk is full. The commands that are still queued can free disk space, so they may
            // be proposed anyway.
            let time_ms = cluster_time(&self.ctx, &self.reports, now).filter(|_| !self.ctx.disk.is_writing());
            return time_ms.is_some_and(|time_ms| self.propose_commands(now, time_ms, |queue| queue.len() > 0) > 0);
        }

        if self.proposals.is_lingering() || !self.proposals.may_propose(&self.ctx, 0) {
            return false;
        }
        let Some(time_ms) = cluster_time(&self.ctx, &self.reports, now) else { return false };

        // Commands come before appends, which could otherwise keep the window full.
        let mut proposed = self.propose_outage_entries(now, time_ms);
        if self.takes_commands() && !self.ctx.is_below_floor() {
            proposed += self.propose_commands(now, time_ms, |_| true);
        }

        let last_allowed = self.ctx.log.last().index + ENTRIES_AT_ONCE;
        while self.ctx.log.last().index < last_allowed && self.proposals.is_next_due(&self.ctx, proposed) {
            proposed += match self.proposals.next_alone() {
                Some(Proposal::Alone(request, entry)) => self.propose_alone(now, time_ms, request, entry),
                _ => self.propose_one(now),
            };
            self.drain_core(now);
        }
        proposed > 0
    }

    /// Lets the pipeline adapt its window, and gives the followers windows that hold it.
    fn advance_pipeline(&mut self, now: Now) {
        let pipeline = &mut self.proposals.pipeline;
        pipeline.set_disk_room(self.ctx.space.pressure().room);
        pipeline.advance(now.tick, self.ctx.committed);

        let wide_bytes = pipeline.wide_window_bytes().unwrap_or(0) as u64;
        self.ctx.core.set_min_window(self.ctx.config.raft.window_bytes.max(wide_bytes));
    }

    fn refuse_without_room(&mut self, now: Now) {
        if !self.ctx.leads() || self.proposals.len() == 0 {
            return;
        }
        match self.ctx.no_room() {
            None => {}
            Some(Rejection::DiskFull) => {
                // The disk is full, so refuse the queued requests. Treat the refusals like the
                // answers to other queued requests that log nothing: send them once the current log
                // is committed and this node is confirmed as the leader.
                let refused =
                    self.proposals.drain_without_room().map(|request| (request, Err(Rejection::DiskFull))).collect();
                self.ctx.defer_answers(now, self.ctx.log.last().index, refused);
            }
            Some(rejection) => self.ctx.replies.refuse(self.proposals.drain_requests(), &rejection),
        }
    }

    /// Proposes one entry, which either holds queued appends or opens a session. Returns its size
    /// in bytes; 0 if no request needed an entry.
    fn propose_one(&mut self, now: Now) -> usize {
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let mut tables = AppendTables { sessions: &mut self.sessions, rules: AppendChecks::new(&mut self.tables) };
        let mut draft = self.proposals.next_entry(&self.ctx, &mut tables, timestamp_ms);

        let last = self.ctx.log.last();
        if draft.replies.is_empty() {
            self.ctx.defer_answers(now, last.index, draft.unlogged);
            return 0;
        }

        let frame = draft.seal(last.chain);
        let bytes = frame.encoded_len();
        let index = match self.propose_frame(now, frame, None) {
            Ok(index) => index,
            Err(error) => {
                self.sessions.truncate(draft.index());
                self.undo_appends(draft.index());
                self.refuse_all(&error, draft.replies.into_iter().map(|(request, _)| request), draft.unlogged);
                return 0;
            }
        };

        self.stage_timer.closed(index, draft.spec.count, now.tick);
        for (request, answer) in draft.replies {
            self.ctx.replies.on_commit(index, request, answer);
        }
        self.ctx.defer_answers(now, index, draft.unlogged);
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

    /// Proposes the commands that `draft` holds for one table. Returns the index of the log entry
    /// for `draft.body`; `None` if there is no body, or the Raft core refused the entry.
    fn propose_draft(&mut self, now: Now, draft: Draft) -> Option<Index> {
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
        self.ctx.defer_answers(now, last_index, unlogged);
        body_index
    }

    fn queue(&mut self, at: usize, now: Now, time_ms: u64) -> (&mut dyn Queue, Leader<'_>) {
        let counts_idle_time = self.counts_idle_time();
        let Replica { ctx, tables, features, proposals, .. } = self;
        let leader = Leader { ctx, tables, features, now, time_ms, counts_idle_time };
        (&mut *proposals.commands.0[at], leader)
    }

    /// Refuses the client requests in a log entry that the Raft core did not accept. `unlogged`
    /// holds the answers to requests that were checked at the same time but added nothing to the
    /// entry. Those answers become refusals too, because they may depend on the refused entry.
    fn refuse_all(&mut self, error: &ProposeError, requests: impl Iterator<Item = RequestId>, unlogged: Vec<Ready>) {
        let rejection = self.ctx.not_proposed(error);
        self.ctx.replies.refuse(requests.chain(unlogged.into_iter().map(|(request, _)| request)), &rejection);
    }
}
