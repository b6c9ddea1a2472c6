//! Log replication from the leader to its followers.
//!
//! The core decides which entries may be sent; the driver attaches their bytes and reports how many
//! it sent. Every wait has a deadline. A follower is probed again if it does not answer an append
//! in time, or if it answers heartbeats but acknowledges nothing. A follower that has received the
//! append is only asked for its acknowledgement again, because a slow sync is no loss. Source: Raft
//! paper 5.3; thesis 10.2.1.

use crate::core::Core;
use crate::message::{ConflictHint, Message};
use crate::output::Output;
use crate::progress::{Inflight, ProgressState, RequestedAppend};
use crate::types::{Index, LogId, NodeId, Tick};

/// Delay before retrying an append that did not fit into the connection's send buffer. Long enough
/// for 256 KiB to drain.
const FULL_STREAM_RETRY_US: u64 = 2_000;
/// How long the leader delays a separate commit message, in the hope that an append delivers the
/// new commit index first. The delay applies only to followers at which no clients are reading.
///
/// The delay is long enough that a client that appends in a request-reply loop causes no extra
/// messages. It is short enough that status queries do not show followers lagging.
pub(crate) const COMMIT_DELAY_US: u64 = 5_000;

impl Core {
    /// Reports that the driver has handled the [`Output::Append`] with this `request` and `epoch`.
    /// `last` is the index of the last entry sent, and `bytes` is the total size of the entries
    /// sent. If the driver sent no entries, `last` is the append's `prev.index`.
    pub fn sent(&mut self, now: Tick, to: NodeId, request: u64, last: Index, bytes: u64, epoch: u64) {
        self.observe(now);
        let Some(at) = self.follower_at(to) else {
            return;
        };
        let deadline = self.now.after(self.append_timeout_us(to));
        let follower = &mut self.progress[at];
        let ours = |requested: &RequestedAppend| requested.request == request;
        let Some(requested) = follower.requested.filter(ours).filter(|_| follower.epoch == epoch) else {
            return;
        };

        follower.requested = None;
        let last = last.clamp(requested.prev, self.log.last());
        if last == requested.prev && !requested.empty && follower.state == ProgressState::Replicate {
            follower.paused_until = Some(self.now.after(FULL_STREAM_RETRY_US));
            return;
        }

        follower.commit_sent = follower.commit_sent.max(requested.commit.min(last));
        follower.commit_due = None;
        let matched = follower.matched;
        follower.push_inflight(Inflight { request, last, bytes, sent_at: self.now, deadline, matched });
        if follower.state == ProgressState::Replicate {
            // The follower may have acknowledged entries beyond `last` while the driver was reading
            // this append from disk.
            follower.next = last.next().max(matched.next());
        }

        self.maybe_append(at);
        self.maybe_send_commit(at);
    }

    /// Reports that the connection to `to` is lost, with all messages in flight.
    pub fn unreachable(&mut self, now: Tick, to: NodeId) {
        self.observe(now);
        let pause = self.now.after(self.append_timeout_us(to));
        if let Some(at) = self.follower_at(to)
            && self.progress[at].state != ProgressState::Snapshot
        {
            let follower = &mut self.progress[at];
            follower.become_probe(follower.next);
            follower.probe_with_entries = false;
            follower.paused_until = Some(pause);
        }
    }

    /// Reports that a connection to `to` is established. This call is optional: without it, the
    /// leader probes the follower within [`crate::Config::append_timeout_us`], or at its next
    /// answer to a heartbeat.
    pub fn reachable(&mut self, now: Tick, to: NodeId) {
        self.observe(now);
        if let Some(at) = self.follower_at(to) {
            let follower = &mut self.progress[at];
            if follower.state == ProgressState::Probe {
                follower.forget_inflight();
            }
            follower.paused_until = None;
            self.maybe_append(at);
        }
    }

    /// Sets the flow-control window for the follower `to`, in bytes, for the rest of this term.
    /// Ignored if `to` is not a follower.
    ///
    /// `bytes` is the bandwidth-delay product of the connection, which only the driver can measure.
    /// The window is never smaller than [`crate::Config::window_bytes`].
    ///
    /// A follower that is catching up is normally limited to one append in flight. That limit is
    /// lifted if `bytes` exceeds the maximum size of one append, because the connection would be
    /// mostly idle.
    pub fn set_window(&mut self, to: NodeId, bytes: u64) {
        if let Some(at) = self.follower_at(to) {
            self.progress[at].window_bytes = bytes.max(self.config.window_bytes);
            self.progress[at].path_bytes = bytes;
        }
    }

    /// Changes [`crate::Config::window_bytes`], the least flow-control window of each follower.
    /// Slow disks need a larger one for the same rate.
    pub fn set_min_window(&mut self, bytes: u64) {
        self.config.window_bytes = bytes.max(1);
        for follower in &mut self.progress {
            follower.window_bytes = follower.path_bytes.max(self.config.window_bytes);
        }
    }

    /// Changes how long a leader waits for an append that can carry a new commit index to a
    /// follower without [readers](Core::report_readers). The default is 5 ms.
    pub fn set_commit_delay(&mut self, delay_us: u64) {
        self.commit_delay_us = delay_us;
    }

    /// Offers the checkpoint that ends with `base` to a follower that needs deleted entries
    /// ([`Output::SnapshotNeeded`]).
    ///
    /// Returns whether the follower still needs a checkpoint. If so, repeat the offer later,
    /// because the message may get lost.
    pub fn offer_install(&mut self, now: Tick, to: NodeId, base: LogId) -> bool {
        self.observe(now);
        let waits = self.follower_at(to).is_some_and(|at| self.progress[at].state == ProgressState::Snapshot);
        if waits {
            self.send(to, Message::Install { term: self.hard.term, base });
        }
        waits
    }

    /// Handles a follower's answer to an offered checkpoint. The leader then probes the follower's
    /// log after `base`: at once if the install succeeded, after a pause if it failed.
    pub(crate) fn on_install_reply(&mut self, from: NodeId, base: LogId, ok: bool) {
        let pause = self.now.after(self.append_timeout_us(from));
        if let Some(at) = self.follower_at(from)
            && self.progress[at].state == ProgressState::Snapshot
        {
            let follower = &mut self.progress[at];
            follower.become_probe(base.index.next());
            follower.probe_with_entries = false;
            follower.paused_until = (!ok).then_some(pause);
            self.maybe_append(at);
        }
    }

    pub(crate) fn replicate_all(&mut self) {
        for at in 0..self.progress.len() {
            self.maybe_append(at);
        }
    }

    /// Asks the driver to send an append to the follower `progress[at]`, if flow control allows one
    /// now.
    pub(crate) fn maybe_append(&mut self, at: usize) {
        let window_messages = if self.is_catch_up_limited(at) { 1 } else { self.config.window_messages };
        let last = self.log.last();
        let timeout_us = self.append_timeout_us(self.progress[at].node);
        let follower = &mut self.progress[at];
        if !follower.may_append(self.now, last, window_messages) {
            return;
        }

        let to = follower.node;
        let prev = follower.next.previous();
        let Some(term) = self.log.term_at(prev) else {
            follower.become_snapshot();
            self.outputs.push_back(Output::SnapshotNeeded { to });
            return;
        };

        // Restart the timer that detects a stuck follower, unless this append is a retry after a
        // full send buffer.
        if follower.inflight.is_empty() {
            let is_retry = follower.paused_until.take().is_some();
            if !is_retry {
                follower.advanced_at = self.now;
            }
        }

        let probing = follower.state == ProgressState::Probe;
        let empty = prev == last || (probing && !follower.probe_with_entries);
        let room = follower.window_bytes.saturating_sub(follower.inflight_bytes);
        let request = self.next_request;
        self.next_request += 1;
        follower.requested =
            Some(RequestedAppend { request, prev, empty, commit: self.commit, deadline: self.now.after(timeout_us) });

        let epoch = follower.epoch;
        self.outputs.push_back(Output::Append {
            to,
            prev: LogId { term, index: prev },
            first: prev.next(),
            last: if empty { prev } else { last },
            max_bytes: room.min(u64::from(self.config.max_append_bytes)),
            commit: self.commit,
            request,
            epoch,
            term: self.hard.term,
        });
    }

    /// Sends a follower the new commit index, unless an append is about to deliver that index. The
    /// message goes out immediately if clients are reading at the follower, and otherwise after a
    /// delay. Unlike an empty append, this message needs no reply and no disk write.
    pub(crate) fn maybe_send_commit(&mut self, at: usize) {
        let now = self.now;
        let follower = &mut self.progress[at];
        let commit = self.commit.min(follower.matched);
        if follower.state != ProgressState::Replicate || follower.requested.is_some() || commit <= follower.commit_sent
        {
            follower.commit_due = None;
            return;
        }

        if now >= follower.read_until {
            let due = *follower.commit_due.get_or_insert(now.after(self.commit_delay_us));
            if now < due {
                return;
            }
        }

        follower.commit_due = None;
        follower.commit_sent = commit;
        let to = follower.node;
        self.send(to, Message::Commit { term: self.hard.term, commit });
    }

    /// Handles an acknowledgement that the entries up to `matched` are durable on `from`.
    /// Acknowledgements are cumulative, so a later acknowledgement makes up for a lost one.
    pub(crate) fn on_append_success(&mut self, from: NodeId, epoch: u64, matched: Index) {
        let Some(at) = self.follower_at(from) else {
            return;
        };
        if matched > self.log.last() {
            return self.malformed(from, "an acknowledgement past the end of the leader's log");
        }

        let now = self.now;
        let deadline = now.after(self.append_timeout_us(from));
        let follower = &mut self.progress[at];
        follower.last_acked = matched;
        if follower.epoch != epoch {
            return;
        }

        let grew = follower.on_matched(now, matched);
        follower.paused_until = None;
        // On a slow link, an append waits behind earlier appends. Its timeout restarts with each
        // acknowledgement, so that this wait is not taken for a loss.
        if grew && let Some(oldest) = follower.inflight.front_mut() {
            oldest.deadline = deadline;
        }
        if follower.state == ProgressState::Probe && (matched.next() >= follower.next || grew) {
            follower.become_replicate();
        }
        if grew {
            self.note_stored_by_others();
            self.maybe_commit();
        }

        // Look the follower up again: this node has stepped down if it just committed its own
        // removal.
        let Some(at) = self.follower_at(from) else {
            return;
        };
        self.maybe_append(at);
        self.maybe_send_commit(at);
        self.maybe_send_timeout_now();
    }

    /// Handles an append that failed the follower's consistency check. The leader ignores the
    /// refusal if the append is no longer in flight, because a stale refusal would move `next` back
    /// over entries that are already replicated.
    pub(crate) fn on_append_refused(
        &mut self,
        from: NodeId,
        request: u64,
        epoch: u64,
        last: Index,
        hint: ConflictHint,
    ) {
        let Some(at) = self.follower_at(from) else {
            return;
        };
        let follower = &self.progress[at];
        let sent = follower.inflight.iter().find(|sent| sent.request == request);
        let Some(sent) = sent.filter(|_| follower.epoch == epoch) else {
            return;
        };

        // The follower has lost entries: its log is shorter than the index that it had acknowledged
        // before this append was sent.
        if last < sent.matched {
            self.on_lost_entries(at, last);
        }

        let meet = self.log.prev_after_conflict(hint);
        let follower = &mut self.progress[at];
        follower.become_probe(meet.next());
        follower.probe_with_entries = true;
        self.maybe_append(at);
    }

    /// Probes a follower's log again if the reply to an append is overdue.
    pub(crate) fn tick_follower(&mut self, at: usize) {
        self.maybe_ask_again(at);

        let now = self.now;
        let follower = &mut self.progress[at];
        let requested = follower.requested.is_some_and(|requested| now >= requested.deadline);
        if requested || follower.inflight.front().is_some_and(|sent| now >= sent.deadline) {
            if follower.state == ProgressState::Probe {
                // Probe again without increasing the probe epoch, because the leader ignores
                // replies from earlier epochs. If every timeout began a new epoch, the leader would
                // never accept a reply from a follower whose disk is slower than the timeout.
                follower.forget_inflight();
            } else {
                follower.become_probe(follower.next);
            }
            follower.probe_with_entries = false;
        }

        self.maybe_append(at);
        if self.progress[at].commit_due.is_some() {
            self.maybe_send_commit(at);
        }
        let follower = &mut self.progress[at];
        follower.paused_until = follower.paused_until.filter(|until| now < *until);
    }

    /// Renews the deadlines of a follower that is still syncing an overdue append. Sends it an
    /// empty append, whose answer replaces the acknowledgement if that was lost.
    fn maybe_ask_again(&mut self, at: usize) {
        let follower = &self.progress[at];
        let is_overdue = follower.inflight.front().is_some_and(|sent| self.now >= sent.deadline);
        if !is_overdue || !follower.is_syncing() || !self.is_alive(follower) {
            return;
        }

        let prev = follower.received;
        let Some(term) = self.log.term_at(prev) else { return };
        let to = follower.node;
        let epoch = follower.epoch;
        let deadline = self.now.after(self.append_timeout_us(to));
        self.progress[at].inflight.iter_mut().for_each(|sent| sent.deadline = deadline);

        // This append takes no place in the window, so `sent` ignores it.
        let request = self.next_request;
        self.next_request += 1;
        self.outputs.push_back(Output::Append {
            to,
            prev: LogId { term, index: prev },
            first: prev.next(),
            last: prev,
            max_bytes: 0,
            commit: self.commit,
            request,
            epoch,
            term: self.hard.term,
        });
    }

    /// On a heartbeat reply, probes the follower again if it is stuck or has restarted.
    ///
    /// Stuck means that it is not syncing, and has acknowledged none of its missing entries for two
    /// append timeouts. A restarted follower needs the probe because it commits nothing until an
    /// append has matched its log against the leader's.
    pub(crate) fn watch_progress(&mut self, at: usize, verified: Index) {
        let now = self.now;
        let last = self.log.last();
        let timeout = 2 * self.append_timeout_us(self.progress[at].node);
        let follower = &mut self.progress[at];

        let stuck = follower.matched < last && !follower.is_syncing() && now.since(follower.advanced_at) >= timeout;
        let restarted = verified < follower.matched && follower.inflight.is_empty() && follower.requested.is_none();
        if follower.state == ProgressState::Replicate && (stuck || restarted) {
            follower.become_probe(follower.matched.next());
            follower.advanced_at = now;
            follower.probe_with_entries = false;
        }

        follower.paused_until = None;
        self.maybe_append(at);
    }

    pub(crate) fn read_round_reached(&self, node: NodeId) -> u64 {
        if node == self.config.id {
            return u64::MAX;
        }
        self.follower_at(node).map_or(0, |at| self.progress[at].round)
    }
}
