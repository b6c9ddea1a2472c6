//! The leader's queue of appends and session requests.
//!
//! A single append to an idle cluster is proposed immediately. Under load, [`super::pipeline`]
//! spaces the entries and limits the bytes in flight, and appends that queue meanwhile share an
//! entry. The leader does not wait for its own disk, because the followers can commit without it.

use graven_frame::Group;
use graven_raft::Tick;

use super::draft::{Added, AppendTables, EntryDraft};
use super::fair_queue::FairQueue;
use super::key_shares::KeyShares;
use super::pipeline::{NARROW_BYTES_MAX, Pipeline};
use crate::commands::Queues;
use crate::context::Context;
use crate::effect::{Answer, RequestId};
use crate::features::list::OwnEntry;

/// Size limit of an entry that batches several appends. It equals the size of one message to a
/// follower, so that the follower can sync one entry while the next ones arrive.
const FRAME_BYTES: usize = 256 << 10;
/// An append larger than [`NARROW_BYTES_MAX`] is proposed only while fewer than this many bytes are
/// uncommitted. A disk that does not report itself full has room for one such append, but not for
/// a window of uncommitted entries as well.
const TAIL_BEFORE_LARGE_BYTES: usize = 64 << 10;

/// A request that may become part of a log entry.
#[derive(Debug)]
pub(crate) enum Proposal {
    Append(RequestId, Group),
    /// A request to open a session. The `u32` becomes part of the session id, and marks the
    /// session's owner. It is a hash of a restricted client's name, and 0 for other clients.
    Session(RequestId, u32),
    Alone(RequestId, OwnEntry),
}

impl Proposal {
    fn request(self) -> RequestId {
        let (Proposal::Append(request, _) | Proposal::Session(request, _) | Proposal::Alone(request, _)) = self;
        request
    }
}

/// Requests that are not in the log yet. The queue has no limit of its own; the replica's caller
/// bounds the total size.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: FairQueue<Proposal>,
    /// Queued commands for the replicated tables. They get log entries of their own.
    pub(crate) commands: Queues,
    pub(crate) key_shares: KeyShares,
    pub(crate) pipeline: Pipeline,
}

impl ProposalQueue {
    pub(crate) fn push(&mut self, client: u64, proposal: Proposal) {
        let bytes = match &proposal {
            Proposal::Append(_, group) => group.body().len(),
            Proposal::Session(..) => 0,
            Proposal::Alone(_, entry) => entry.len_bytes(),
        };
        self.queue.push(client, proposal, bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len() + self.commands.len()
    }

    pub(crate) fn deposed(&mut self) {
        self.pipeline = Pipeline::default();
    }

    pub(crate) fn drain_requests(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain())
    }

    /// Removes all queued requests because the disk is full. Only the commands that may use the
    /// disk's reserved space stay queued.
    pub(crate) fn drain_without_room(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain_without_room())
    }

    /// Whether the queued requests wait for more requests to share their entry.
    pub(crate) fn is_lingering(&self) -> bool {
        self.deadline().is_some()
    }

    /// The time at which the queued requests stop waiting for more; `None` if they do not wait.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        // If the queued appends already fill a log entry, waiting for more appends gains nothing.
        if self.len() == 0 || self.queue.bytes() >= FRAME_BYTES {
            return None;
        }
        self.pipeline.next_entry_at(self.queue.bytes())
    }

    /// Whether a request is queued, and [may be proposed](ProposalQueue::may_propose).
    pub(crate) fn is_next_due(&self, ctx: &Context, proposed: usize) -> bool {
        self.queue.ahead().is_some() && self.may_propose(ctx, proposed)
    }

    /// Whether leadership and flow control allow another entry. `proposed` is the size of the
    /// entries that were proposed for the same input.
    pub(crate) fn may_propose(&self, ctx: &Context, proposed: usize) -> bool {
        // The tail has all entries that are uncommitted or not synced here. Its limit bounds the
        // memory and the disk jobs of a leader whose disk pauses. Before a very large append, the
        // tail must be almost empty, so that both fit on the disk.
        let is_next_large = self.queue.ahead().is_some_and(|next| next.bytes > NARROW_BYTES_MAX);
        let usual_max = self.pipeline.wide_window_bytes().unwrap_or(NARROW_BYTES_MAX);
        let tail_max = if is_next_large { proposed + TAIL_BEFORE_LARGE_BYTES } else { usual_max };

        ctx.leads() && ctx.core.free_disks_keep_up() && self.pipeline.has_room() && ctx.log.tail_bytes() < tail_max
    }

    /// Removes and returns the next queued request if it gets a log entry of its own.
    pub(crate) fn next_alone(&mut self) -> Option<Proposal> {
        let Proposal::Alone(..) = self.queue.front()? else { return None };
        self.queue.pop()
    }

    /// Builds the next entry from queued proposals, with the timestamp `timestamp_ms`. Validates
    /// each append against `tables`, which include uncommitted changes. Adds the accepted appends
    /// to `tables`.
    pub(crate) fn next_entry(&mut self, ctx: &Context, tables: &mut AppendTables<'_>, timestamp_ms: u64) -> EntryDraft {
        let mut draft = EntryDraft::new(ctx, timestamp_ms);

        if let Some(&Proposal::Session(request, tag)) = self.queue.front() {
            self.queue.pop();
            draft.open_session(ctx, tables.sessions, request, tag);
        } else {
            self.gather(ctx, tables, &mut draft);
        }
        draft
    }

    /// Moves queued appends into `draft`, in order, until the next one would exceed
    /// [`FRAME_BYTES`].
    fn gather(&mut self, ctx: &Context, tables: &mut AppendTables<'_>, draft: &mut EntryDraft) {
        while let Some(Proposal::Append(_, group)) = self.queue.front()
            && draft.has_room_for(group, FRAME_BYTES)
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
}

#[cfg(test)]
mod tests {
    use graven_frame::{FEATURE_LARGE_META, GroupBuilder, GroupHeaderSpec, Kind, MAX_META_BYTES};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::{START, TestNode};

    /// An idle leader. Its entries stay in flight until it is settled, because its disk waits.
    fn leader() -> TestNode {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        node.pass(10);
        node
    }

    /// Lets 10 us pass, and queues a small append for each caller. Returns the number of entries
    /// that the leader proposes at once.
    fn arrive(node: &mut TestNode, callers: u64) -> u64 {
        let before = node.replica.view().last_index;
        node.now.tick = node.now.tick.after(10);
        for caller in 0..callers {
            let mut builder = GroupBuilder::new();
            builder.push(b"", &[1; 64]).expect("small");
            node.replica.append(RequestId(caller), builder.finish(GroupHeaderSpec::default()));
        }

        node.replica.flush(node.now);
        node.replica.view().last_index - before
    }

    fn records_of_entries(mut node: TestNode) -> Vec<u32> {
        node.settle();
        node.written.iter().filter(|entry| entry.kind == Kind::Records).map(|entry| entry.count).collect()
    }

    #[test]
    fn callers_that_arrive_just_after_the_first_share_the_second_entry_at_once() {
        let mut node = leader();
        assert_eq!(arrive(&mut node, 1), 1);
        assert_eq!(arrive(&mut node, 63), 1);
        assert_eq!(records_of_entries(node), [1, 63]);
    }

    #[test]
    fn an_entry_waits_for_the_spacing_behind_a_heavier_one() {
        let mut node = leader();
        assert_eq!(arrive(&mut node, 40), 1);
        assert_eq!(arrive(&mut node, 20), 0);

        node.now.tick = node.now.tick.after(1000);
        assert_eq!(arrive(&mut node, 4), 1);
        assert_eq!(records_of_entries(node), [40, 24]);
    }

    #[test]
    fn callers_that_trickle_in_within_one_spacing_make_few_entries() {
        let mut node = leader();
        let entries: u64 = (0..90).map(|_| arrive(&mut node, 1)).sum();
        assert!((5..=7).contains(&entries), "{entries} entries");
    }

    #[test]
    fn large_metadata_marks_its_entry() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        for size in [MAX_META_BYTES + 1, MAX_META_BYTES] {
            let mut builder = GroupBuilder::new();
            builder.push(&vec![1; size], b"").expect("within the format's limits");
            node.replica.append(RequestId(1), builder.finish(GroupHeaderSpec::default()));
            node.replica.flush(node.now);
            node.settle();
            node.pass(10);
        }

        let entries = node.written.iter().filter(|entry| entry.kind == Kind::Records);
        assert_eq!(entries.map(|entry| entry.required_features).collect::<Vec<_>>(), [FEATURE_LARGE_META, 0]);
    }
}
