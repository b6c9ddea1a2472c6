//! Requests from clients and from the program that embeds the node.
//!
//! Each request is answered by an [`Effect::Answer`](crate::Effect::Answer) with its id. An answer
//! that depends on uncommitted entries waits until they are committed; see
//! [`Context::hold`](crate::context::Context::hold).

use graven_frame::{Group, GroupHeader, Kind};
use graven_raft::{Index, NodeId};

use crate::append::idempotency_keys::has_key;
use crate::append::pending_replies::ReadWait;
use crate::append::placed::Placed;
use crate::append::proposals::Proposal;
use crate::append::sessions::{Verdict, encode_fence};
use crate::commands::queue::Command;
use crate::context::ControlEntry;
use crate::disk::upload_pin::UploadPin;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::membership::Members;
use crate::membership::change::MemberChange;
use crate::membership::inventory::{Inventory, OnLoss};
use crate::replica::Replica;
use crate::shares::Submitter;

impl Replica {
    /// Queues an append from the embedding program; see [`Replica::append_of`].
    pub fn append(&mut self, request: RequestId, group: Group) {
        self.append_of(0, request, group);
    }

    /// Queues an append from `client`; [`Replica::flush`] proposes it. Clients are served
    /// round-robin, and the appends of one client keep their order.
    pub fn append_of(&mut self, client: u64, request: RequestId, group: Group) {
        let header = group.header();
        if let Some(rejection) = self.ctx.refusal() {
            let answer = match rejection {
                Rejection::DiskFull if has_key(header) => self.result_without_room(header).map(Answer::Appended),
                _ => Err(rejection),
            };
            return self.ctx.answer(request, answer);
        }

        if header.count == 0 || header.session.is_some() != header.sequence.is_some() {
            return self.ctx.answer(request, Err(Rejection::Malformed));
        }

        self.proposals.push(client, Proposal::Append(request, group));
    }

    /// Looks up an earlier attempt of a write while the disk is full. If one is in the log, the
    /// client gets its result instead of a refusal.
    pub(crate) fn result_without_room(&self, header: &GroupHeader) -> Result<Placed, Rejection> {
        // Use the log's last timestamp as the current time. It stands still while the disk is full,
        // so no idempotency key expires meanwhile.
        let now_ms = self.ctx.log.last().timestamp_ms;
        match self.sessions.validate_at(header, u64::MAX, now_ms) {
            Verdict::Duplicate(placed) if placed.index > self.ctx.log.readable().index => Err(Rejection::KeyUndecided),
            Verdict::Duplicate(placed) => Ok(placed),
            Verdict::KeyReused => Err(Rejection::KeyReused),
            _ => Err(Rejection::DiskFull),
        }
    }

    /// Proposes the queued appends, as far as the pipeline allows. Call this method once
    /// after a batch of appends, so that they share a log entry.
    pub fn flush(&mut self, now: Now) {
        self.settle(now);
    }

    /// Requests a new session, within which retried appends are deduplicated. The answer contains
    /// the session's id, and is sent once the session's log entry is committed.
    pub fn open_session(&mut self, now: Now, request: RequestId) {
        self.open_tagged_session(now, request, 0);
    }

    /// Requests a new session whose id contains `tag`. The tag identifies the client, for access
    /// checks and for its share of the session table.
    pub fn open_tagged_session(&mut self, now: Now, request: RequestId, tag: u32) {
        if let Some(rejection) = self.ctx.refusal() {
            return self.ctx.answer(request, Err(rejection));
        }
        // All requests to open a session are queued as client 0 in the fair queue, so that a client
        // that opens many sessions does not delay the appends of other clients.
        self.proposals.push(0, Proposal::Session(request, tag));
        self.settle(now);
    }

    /// Requests a linearizable read. The answer contains an offset that is higher than the offsets
    /// of all appends acknowledged before this call.
    pub fn read_index(&mut self, now: Now, request: RequestId) {
        self.read(now, request, ReadWait::Readable);
    }

    /// Like [`Replica::read_index`], without waiting for this node's disk. At the answer, the node
    /// has all acknowledged entries in memory, but the answer's offset and the visible tables may
    /// lag behind them.
    pub fn confirm_commits(&mut self, now: Now, request: RequestId) {
        self.read(now, request, ReadWait::Committed);
    }

    fn read(&mut self, now: Now, request: RequestId, wait: ReadWait) {
        if self.ctx.is_unready() {
            return self.ctx.answer(request, Err(Rejection::ReadFailed));
        }

        let round = self.ctx.next_round();
        match self.ctx.core.read(now.tick, round) {
            Ok(()) => self.ctx.replies.read(round, request, wait),
            Err(_) => self.ctx.answer(request, Err(Rejection::ReadFailed)),
        }
        self.settle(now);
    }

    /// Tells the leader that readers are waiting for new records on this node. The leader then
    /// sends each new commit index at once. Call this method at least every half second while
    /// readers wait.
    pub fn report_readers(&mut self, now: Now) {
        self.ctx.core.report_readers(now.tick);
        self.settle(now);
    }

    /// Requests a leadership transfer to `to`. The request is answered when the transfer has
    /// succeeded or failed.
    pub fn transfer(&mut self, now: Now, request: RequestId, to: NodeId) {
        self.transfers.begin(&mut self.ctx, now, request, to);
        self.settle(now);
    }

    /// Requests a membership change. The request is answered when the last log entry of the change
    /// is committed.
    pub fn change_members(&mut self, now: Now, request: RequestId, change: &MemberChange) {
        self.request_change(now, request, change, OnLoss::Refuse);
    }

    /// Like [`Replica::change_members`], but proceeds even if data is lost. New voters must
    /// normally first fetch all snapshots, all archive files and the state of an embedded state
    /// machine. This method does not wait for any of these that no running member has.
    pub fn change_members_allowing_loss(&mut self, now: Now, request: RequestId, change: &MemberChange) {
        self.request_change(now, request, change, OnLoss::Proceed);
    }

    fn request_change(&mut self, now: Now, request: RequestId, change: &MemberChange, on_loss: OnLoss) {
        let inventory = Inventory::new(&self.reports, &self.tables);
        if let Some(members) = self.membership_change.request(&mut self.ctx, inventory, now, request, change, on_loss) {
            self.begin_change(now, request, &members);
        }
        self.settle(now);
    }

    pub(crate) fn begin_change(&mut self, now: Now, request: RequestId, next: &Members) {
        match self.propose_members(now, next) {
            Ok(_) if next.is_joint() => self.membership_change.joint = Some(request),
            Ok(index) => self.members_changed(index, request),
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
        }
    }

    pub(crate) fn members_changed(&mut self, index: Index, request: RequestId) {
        self.ctx.replies.on_commit(index, request, Answer::MembersChanged);
    }

    /// Requests to raise the feature level now, without the usual wait after an upgrade. The answer
    /// contains the resulting level, and is sent once the change is committed.
    pub fn finish_upgrade(&mut self, now: Now, request: RequestId) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }

        let next = if self.membership_change.is_asking() {
            Err(Rejection::MembersChanging)
        } else {
            self.feature_levels.finish_upgrade(&self.ctx)
        };
        match next {
            Ok(Some(members)) => match self.propose_members(now, &members) {
                Ok(index) => {
                    let answer = Answer::UpgradeFinished { feature_level: members.feature_level };
                    self.ctx.replies.on_commit(index, request, answer);
                }
                Err(rejection) => self.ctx.answer(request, Err(rejection)),
            },
            Ok(None) => {
                let answer = Answer::UpgradeFinished { feature_level: self.ctx.feature_level() };
                self.ctx.defer_answer(now, request, Ok(answer));
            }
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
        }
        self.settle(now);
    }

    /// Requests the current fence: the lowest fencing token that an append may still carry.
    pub fn fence(&mut self, now: Now, request: RequestId) {
        match self.ctx.not_serving() {
            Some(rejection) => self.ctx.answer(request, Err(rejection)),
            None => self.ctx.defer_answer(now, request, Ok(Answer::Fence { fence: self.sessions.fence() })),
        }
        self.settle(now);
    }

    /// Requests to set the fence, the lowest fencing token that an append may carry. The new value
    /// may be lower than the old value. The request is answered when the change is committed.
    pub fn set_fence(&mut self, now: Now, request: RequestId, fence: u64) {
        if let Some(rejection) = self.ctx.refusal() {
            return self.ctx.answer(request, Err(rejection));
        }

        let index = self.ctx.log.last().index.next();
        self.sessions.set_fence(index, fence);
        match self.propose(now, ControlEntry::new(Kind::Session, encode_fence(fence))) {
            Ok(index) => self.ctx.replies.on_commit(index, request, Answer::Fence { fence }),
            Err(error) => {
                self.sessions.truncate(index);
                self.ctx.answer(request, Err(self.ctx.not_proposed(&error)));
            }
        }
        self.settle(now);
    }

    /// Submits a client's command for a replicated table; see [`crate::commands`]. The request is
    /// answered when the command is committed.
    pub fn submit<C: Command>(&mut self, now: Now, request: RequestId, by: impl Into<Submitter>, command: C) {
        match self.enqueue(now, request, by.into(), command) {
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
            Ok(()) => self.settle(now),
        }
    }

    /// Queues `command`, if leadership and disk space allow it.
    fn enqueue<C: Command>(
        &mut self,
        now: Now,
        request: RequestId,
        by: Submitter,
        command: C,
    ) -> Result<(), Rejection> {
        let refusal = self.ctx.refusal().filter(|why| *why != Rejection::DiskFull || !command.frees_space());
        if let Some(rejection) = refusal {
            return Err(rejection);
        }

        self.ctx.space.admit(command.demand())?;
        self.ctx.space.throttle(&by, command.demand(), now.tick)?;
        command.enqueue(self.proposals.commands.of::<C>(), request, by)
    }

    /// Keeps the entries after the index `after` until they are uploaded to the bucket. They are
    /// deleted anyway if the disk stays out of room, or if the entries that are kept only for the
    /// upload span more than `checkpoints_max` checkpoints.
    pub fn pin_for_upload(&mut self, now: Now, after: Index, checkpoints_max: usize) {
        self.checkpoints.hold = Some(UploadPin { after, checkpoints_max });
        self.settle(now);
    }

    /// Like [`Replica::pin_for_upload`], but called before the replica gets its first input. It
    /// keeps a starting node from deleting entries that are not uploaded to the bucket yet.
    pub fn pin_for_upload_at_startup(&mut self, after: Index, checkpoints_max: usize) {
        self.checkpoints.hold = Some(UploadPin { after, checkpoints_max });
    }

    /// Proposes an entry for one request, which is answered when the entry is committed.
    pub(crate) fn propose_for(&mut self, now: Now, request: RequestId, entry: ControlEntry, answer: Answer) {
        match self.propose(now, entry) {
            Ok(index) => self.ctx.replies.on_commit(index, request, answer),
            Err(error) => self.ctx.answer(request, Err(self.ctx.not_proposed(&error))),
        }
    }
}
