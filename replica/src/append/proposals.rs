//! The leader's queue of appends and session requests.
//!
//! Appends that arrive while the leader's last write is in flight are queued, and form the next log
//! entries when that write completes. So a single append on an idle disk is written immediately,
//! and a thousand concurrent ones share a sync. [`super::group_commit`] decides whether appends
//! wait longer to share an entry, and [`super::append_window`] limits the bytes in flight.

use graven_frame::Group;
use graven_raft::Tick;

use super::append_window::AppendWindow;
use super::draft::{Added, AppendTables, Draft};
use super::fair_queue::FairQueue;
use super::group_commit::GroupCommit;
use super::key_shares::KeyShares;
use crate::commands::Queues;
use crate::context::Context;
use crate::effect::{Answer, RequestId};
use crate::staged;
use crate::transactions::validate::Queued;

/// Size limit of an entry that batches several appends. It is a quarter of the bytes that may be in
/// flight to a follower, so that several entries can be pipelined.
const FRAME_BYTES: usize = 256 << 10;
/// Limit on the total size of the log entries in one disk write. Larger writes would delay the next
/// appends more than necessary.
const ROUND_BYTES: usize = 1 << 20;
/// Limit on the bytes that are proposed but not yet committed and durable on this node. The limit
/// is reached when followers or the local disk are slow.
///
/// The limit equals four disk writes of maximum size, which is enough to keep all followers busy. A
/// higher limit would cost memory and reserved disk space: on a disk that fills up, a trim entry
/// must still fit after these bytes.
const TAIL_BYTES_MAX: usize = 4 << 20;
/// A stricter limit on the uncommitted bytes, which applies before the leader proposes an append
/// larger than [`TAIL_BYTES_MAX`]. A disk that does not report itself full has room for one such
/// append, but not for that append plus the usual amount of uncommitted bytes.
const TAIL_BEFORE_LARGE_BYTES: usize = 64 << 10;

/// A request that may become part of a log entry.
#[derive(Debug)]
pub(crate) enum Proposal {
    Append(RequestId, Group),
    /// A request to open a session. The number is the client's tag, which becomes part of the
    /// session id.
    Session(RequestId, u32),
    Transaction(RequestId, Box<Queued>),
    Staged(RequestId, Box<staged::validate::Queued>),
}

impl Proposal {
    fn request(self) -> RequestId {
        let (Proposal::Append(request, _)
        | Proposal::Session(request, _)
        | Proposal::Transaction(request, _)
        | Proposal::Staged(request, _)) = self;
        request
    }
}

/// Requests that are not in the log yet. The queue has no limit of its own; the replica's caller
/// bounds the total size.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: FairQueue<Proposal>,
    /// Queued commands for the replicated tables. They get log entries of their own, in the same
    /// disk write as the appends.
    pub(crate) commands: Queues,
    group_commit: GroupCommit,
    pub(crate) key_shares: KeyShares,
    pub(crate) window: AppendWindow,
}

impl ProposalQueue {
    pub(crate) fn push(&mut self, client: u64, proposal: Proposal) {
        let bytes = match &proposal {
            Proposal::Append(_, group) => {
                self.window.arrives(client);
                group.body().len()
            }
            Proposal::Session(..) => 0,
            Proposal::Transaction(_, queued) => {
                self.window.arrives(client);
                queued.transaction.len_bytes()
            }
            Proposal::Staged(_, queued) => {
                self.window.arrives(client);
                queued.len_bytes()
            }
        };
        self.queue.push(client, proposal, bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len() + self.commands.len()
    }

    pub(crate) fn committed(&mut self, now: Tick, index: u64) {
        self.group_commit.committed(now, index, self.len());
    }

    pub(crate) fn deposed(&mut self) {
        self.window.forget();
        self.group_commit = GroupCommit::default();
    }

    pub(crate) fn drain_requests(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain())
    }

    /// Removes all queued requests because the disk is full. Only the commands that may use the
    /// disk's reserved space stay queued.
    pub(crate) fn drain_without_room(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain_without_room())
    }

    /// Whether the queued requests should wait for more requests to share their disk write. This
    /// method also updates the group-commit timers, so call it before
    /// [`ProposalQueue::may_propose`].
    pub(crate) fn gathers(&mut self, now: Tick) -> bool {
        self.window.update(now);
        let waiting = self.len();
        self.group_commit.count(now, waiting);
        // If the queued appends already fill a log entry, waiting for more appends gains nothing.
        waiting > 0 && self.queue.bytes() < self.frame_bytes(now) && self.group_commit.holds()
    }

    /// The time at which the queued requests are proposed even if no further request arrives.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        let paused_until = self.window.paused_until().filter(|_| self.queue.len() > 0);
        paused_until.into_iter().chain(self.group_commit.deadline().filter(|_| self.len() > 0)).min()
    }

    fn frame_bytes(&self, now: Tick) -> usize {
        self.round_bytes(now).min(FRAME_BYTES)
    }

    fn round_bytes(&self, now: Tick) -> usize {
        self.window.limit(now).map_or(ROUND_BYTES, |limit| limit.min(ROUND_BYTES))
    }

    /// Whether the next queued request may join the current disk write. The write has `proposed`
    /// bytes so far, of which `appended` are from appends.
    pub(crate) fn is_next_due(&self, ctx: &Context, now: Tick, proposed: usize, appended: usize) -> bool {
        proposed < self.round_bytes(now)
            && self.queue.ahead().is_some_and(|next| self.window.is_due(now, next, appended))
            && (appended == 0 || !self.is_next_large())
            && self.may_propose(ctx, now, proposed)
    }

    fn is_next_large(&self) -> bool {
        self.queue.ahead().is_some_and(|next| next.bytes > TAIL_BYTES_MAX)
    }

    /// Whether leadership, disk and flow control allow another entry. `proposed` is the size of the
    /// current disk write so far.
    pub(crate) fn may_propose(&self, ctx: &Context, now: Tick, proposed: usize) -> bool {
        let writing = proposed == 0 && ctx.disk.is_writing();
        let max_bytes = if self.is_next_large() { proposed + TAIL_BEFORE_LARGE_BYTES } else { TAIL_BYTES_MAX };
        let tail_max = self.window.limit_for(now, self.queue.ahead()).map_or(max_bytes, |limit| limit.min(max_bytes));
        let keeps_pace = !ctx.disk.is_backed_up() && ctx.core.free_disks_keep_up();
        ctx.leads() && !writing && ctx.log.tail_bytes() < tail_max && keeps_pace
    }

    /// Removes and returns the next queued request if it is a transaction or a staged batch. Such a
    /// request gets a log entry of its own.
    pub(crate) fn next_transaction(&mut self) -> Option<Proposal> {
        let (Proposal::Transaction(..) | Proposal::Staged(..)) = self.queue.front()? else { return None };
        self.queue.pop()
    }

    /// Builds the next entry from queued proposals, with the timestamp `timestamp_ms`. Validates
    /// appends against the sessions, streams and locks, including uncommitted changes, and updates
    /// the sessions and streams.
    pub(crate) fn next_entry(
        &mut self,
        ctx: &Context,
        tables: &mut AppendTables<'_>,
        now: Tick,
        timestamp_ms: u64,
    ) -> Draft {
        let client = self.queue.ahead().map_or(0, |next| next.client);
        let mut draft = Draft::new(ctx, client, timestamp_ms);

        if let Some(&Proposal::Session(request, tag)) = self.queue.front() {
            self.queue.pop();
            draft.open_session(ctx, tables.sessions, request, tag);
        } else {
            self.gather(ctx, tables, &mut draft, self.frame_bytes(now));
        }
        draft
    }

    /// Moves queued appends into `draft`, in order, until the next one would exceed `max_bytes`.
    fn gather(&mut self, ctx: &Context, tables: &mut AppendTables<'_>, draft: &mut Draft, max_bytes: usize) {
        while let Some(Proposal::Append(_, group)) = self.queue.front()
            && draft.has_room_for(group, max_bytes)
        {
            let client = self.queue.ahead().map_or(0, |next| next.client);
            let Some(Proposal::Append(request, group)) = self.queue.pop() else { return };

            match draft.add(ctx, tables, &mut self.key_shares, client, &group) {
                Ok(Added::New(placed)) => draft.replies.push((request, Answer::Appended(placed))),
                Ok(Added::Duplicate(placed)) => draft.unlogged.push((request, Ok(Answer::Appended(placed)))),
                Err(rejection) => draft.unlogged.push((request, Err(rejection))),
            }
        }
    }

    /// Tells flow control and group commit about the entry just proposed at `index`. The entry's
    /// bytes are charged to `client`.
    pub(crate) fn proposed(&mut self, index: u64, client: u64, bytes: usize, appends: usize, now: Tick) {
        self.window.proposed(index, client, bytes, now);
        self.group_commit.closed(index, appends);
    }

    /// Records that the log entry at `index` contains table commands. `requests` is the number of
    /// client requests behind those commands.
    pub(crate) fn proposed_commands(&mut self, index: u64, requests: usize) {
        if requests > 0 {
            self.group_commit.closed(index, requests);
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{FEATURE_LARGE_META, GroupBuilder, GroupHeaderSpec, Kind, MAX_META_BYTES};
    use graven_protocol::record_meta::LARGE_META_LEVEL;
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::{START, TestNode};

    #[test]
    fn large_metadata_needs_its_feature_level_and_marks_its_entry() {
        for (level, features) in [(LARGE_META_LEVEL - 1, &[0][..]), (LARGE_META_LEVEL, &[FEATURE_LARGE_META, 0])] {
            let mut node = TestNode::start_at_level(&SimDisk::new(1), 1, START, level);
            for size in [MAX_META_BYTES + 1, MAX_META_BYTES] {
                let mut builder = GroupBuilder::new();
                builder.push(&vec![1; size], b"").expect("within the format's limits");
                node.replica.append(RequestId(1), builder.finish(GroupHeaderSpec::default()));
                node.replica.flush(node.now);
                node.settle();
                node.pass(10);
            }
            let entries = node.written.iter().filter(|entry| entry.kind == Kind::Records);
            assert_eq!(entries.map(|entry| entry.required_features).collect::<Vec<_>>(), features, "level {level}");
        }
    }
}
