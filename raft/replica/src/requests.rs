//! Requests from clients and from the program that embeds the node.
//!
//! Each request is answered by an [`Effect::Answer`] with its id. An answer that depends on
//! uncommitted entries waits until they are committed; see
//! [`Context::hold`](crate::context::Context::hold).

use graven_frame::{Group, GroupHeader, Kind};
use graven_net::protocol::locks::LOCKS_LEVEL;
use graven_raft::{NodeId, ProposeError};

use crate::append::idempotency_keys::{KEYS_LEVEL, has_key};
use crate::append::pending_replies::Ready;
use crate::append::proposals::Proposal;
use crate::append::sessions::{FENCE_LEVEL, Verdict, encode_fence};
use crate::context::ControlEntry;
use crate::effect::{Answer, Effect, Now, Rejection, RequestId};
use crate::membership::Members;
use crate::membership::change::MemberChange;
use crate::replica::Replica;
use crate::tables::cursors::{Move, encode_moves};
use crate::tables::keys::{self, KeyRequest, encode_changes};
use crate::tables::retention::{cluster_time, timestamp};
use crate::tables::snapshot_catalogue::{SnapshotCommand, SnapshotMeta, is_name};
use crate::tables::snapshot_files::{NAMES_LEVEL, needed_by_snapshot};
use crate::tables::table::LogTable as _;
use crate::tables::tokens::{TOKENS_LEVEL, Token, TokenCommand};
use crate::tables::trims::encode_trim;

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
                Rejection::DiskFull if has_key(header) => self.answer_without_room(header),
                _ => Err(rejection),
            };
            return self.ctx.answer(request, answer);
        }
        if header.count == 0 || header.session.is_some() != header.sequence.is_some() {
            return self.ctx.answer(request, Err(Rejection::Malformed));
        }
        if has_key(header) && self.ctx.feature_level() < KEYS_LEVEL {
            return self.ctx.answer(request, Err(Rejection::Level { needed: KEYS_LEVEL }));
        }
        self.proposals.push(client, Proposal::Append(request, group));
    }

    /// Answers an append with an idempotency key when the disk is full: an earlier attempt may
    /// already be in the log.
    fn answer_without_room(&self, header: &GroupHeader) -> Result<Answer, Rejection> {
        // The log's clock, which stands still while no entry can be written.
        let now_ms = self.ctx.log.last().timestamp_ms;
        match self.sessions.judge_at(header, u64::MAX, now_ms) {
            Verdict::Duplicate(placed) if placed.index > self.ctx.log.readable().index => Err(Rejection::KeyUndecided),
            Verdict::Duplicate(placed) => Ok(Answer::Appended(placed)),
            Verdict::KeyReused => Err(Rejection::KeyReused),
            _ => Err(Rejection::DiskFull),
        }
    }

    /// Proposes the queued appends if the disk is free. Call it once after a batch of appends, so
    /// that they share an entry.
    pub fn flush(&mut self, now: Now) {
        self.settle(now);
    }

    /// Requests a new session.
    pub fn open_session(&mut self, now: Now, request: RequestId) {
        if let Some(rejection) = self.ctx.refusal() {
            return self.ctx.answer(request, Err(rejection));
        }
        // All session requests share queue 0, so a client that opens many sessions does not delay
        // the appends of others.
        self.proposals.push(0, Proposal::Session(request));
        self.settle(now);
    }

    /// Requests a linearizable read. The answer's offset is past every append acknowledged before
    /// this call.
    pub fn read_index(&mut self, now: Now, request: RequestId) {
        let round = self.ctx.next_round();
        match self.ctx.core.read(now.tick, round) {
            Ok(()) => self.ctx.replies.read(round, request),
            Err(_) => self.ctx.answer(request, Err(Rejection::ReadFailed)),
        }
        self.settle(now);
    }

    /// Tells the leader that readers wait on this node, so that it sends new commit indexes
    /// immediately. Call it at least every half second while they wait.
    pub fn tell_of_readers(&mut self, now: Now) {
        self.ctx.core.report_readers(now.tick);
        self.settle(now);
    }

    /// Requests a leader transfer to `to`.
    pub fn transfer(&mut self, now: Now, request: RequestId, to: NodeId) {
        self.transfers.begin(&mut self.ctx, now, request, to);
        self.settle(now);
    }

    /// Requests a membership change.
    pub fn change_members(&mut self, now: Now, request: RequestId, change: &MemberChange) {
        if let Some(members) = self.membership_change.request(&mut self.ctx, now, request, change) {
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

    pub(crate) fn members_changed(&mut self, index: u64, request: RequestId) {
        self.ctx.replies.on_commit(index, request, Answer::MembersChanged);
    }

    /// Requests to raise the feature level immediately. Answered with the level in force once it is
    /// committed.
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
                self.ctx.hold_one(now, request, Ok(answer));
            }
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
        }
        self.settle(now);
    }

    /// Requests the current fence: the highest fencing token used so far.
    pub fn fence(&mut self, now: Now, request: RequestId) {
        match self.ctx.not_serving() {
            Some(rejection) => self.ctx.answer(request, Err(rejection)),
            None => self.ctx.hold_one(now, request, Ok(Answer::Fence { fence: self.sessions.fence() })),
        }
        self.settle(now);
    }

    /// Requests to set the fence, also to a lower value. Answered when it is committed.
    pub fn set_fence(&mut self, now: Now, request: RequestId, fence: u64) {
        let level = (self.ctx.feature_level() < FENCE_LEVEL).then_some(Rejection::Level { needed: FENCE_LEVEL });
        if let Some(rejection) = self.ctx.refusal().or(level) {
            return self.ctx.answer(request, Err(rejection));
        }
        let index = self.ctx.log.last().index + 1;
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

    /// Requests to add an access token. Answered when it is committed.
    pub fn add_token(&mut self, now: Now, request: RequestId, name: String, token: Token) {
        let tokens = self.tables.tokens.latest();
        let rejection = match tokens.get(&name) {
            // A retry of a request whose answer was lost.
            Some(found) if *found == token && self.ctx.leads() => {
                self.ctx.hold_one(now, request, Ok(Answer::TokenChanged));
                return self.settle(now);
            }
            Some(_) => Some(Rejection::TokenExists),
            None => (tokens.is_full() || !is_name(&name)).then_some(Rejection::TokenRefused),
        };
        self.change_tokens(now, request, rejection, &TokenCommand::Add(name, token));
    }

    /// Requests to revoke an access token. Answered when it is committed.
    pub fn revoke_token(&mut self, now: Now, request: RequestId, name: String) {
        let rejection = self.tables.tokens.latest().get(&name).is_none().then_some(Rejection::NoSuchToken);
        self.change_tokens(now, request, rejection, &TokenCommand::Revoke(name));
    }

    fn change_tokens(&mut self, now: Now, request: RequestId, rejection: Option<Rejection>, command: &TokenCommand) {
        let level = (self.ctx.feature_level() < TOKENS_LEVEL).then_some(Rejection::Level { needed: TOKENS_LEVEL });
        if let Some(refusal) = self.ctx.refusal().or(level) {
            self.ctx.answer(request, Err(refusal));
        } else if let Some(rejection) = rejection {
            self.ctx.hold_one(now, request, Err(rejection));
        } else {
            self.propose_for(now, request, ControlEntry::new(Kind::Session, command.encode()), Answer::TokenChanged);
        }
        self.settle(now);
    }

    /// Requests to trim all records before offset `before`. Answered with the first offset when the
    /// trim is committed.
    pub fn trim(&mut self, now: Now, request: RequestId, before: u64) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        let next_offset = self.ctx.log.last().next_offset;
        let first_offset = self.tables.trims.latest().first_offset;
        if before > next_offset {
            self.ctx.hold_one(now, request, Err(Rejection::TrimBeyond { next_offset }));
        } else if let Some((name, offset)) = needed_by_snapshot(&self.tables).filter(|(_, offset)| before > *offset) {
            self.ctx.hold_one(now, request, Err(Rejection::NeededBySnapshot { name, offset }));
        } else if before <= first_offset {
            self.ctx.hold_one(now, request, Ok(Answer::Trimmed { first_offset }));
        } else {
            let entry = ControlEntry::new(Kind::Trim, encode_trim(before));
            self.propose_for(now, request, entry, Answer::Trimmed { first_offset: before });
        }
        self.settle(now);
    }

    /// Requests to move or delete a cursor. Answered when it is committed. Requests that arrive
    /// during a disk write share one entry.
    pub fn move_cursor(&mut self, now: Now, request: RequestId, wanted: Move) {
        let level = (self.ctx.feature_level() < NAMES_LEVEL).then_some(Rejection::Level { needed: NAMES_LEVEL });
        let refused = self.ctx.refusal().or(level);
        match refused.map_or_else(|| self.proposals.cursors.push(request, wanted), Err) {
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
            Ok(()) => self.settle(now),
        }
    }

    /// Requests a key change for the client `owner`; the key may be bound to one of its leases.
    /// Answered with the new revision when it is committed. Requests that arrive during a disk
    /// write share one entry.
    pub fn change_key(&mut self, now: Now, request: RequestId, owner: &str, wanted: KeyRequest) {
        let needed = if wanted.change.lease.is_some() { LOCKS_LEVEL } else { keys::KEYS_LEVEL };
        let level = (self.ctx.feature_level() < needed).then_some(Rejection::Level { needed });
        let refused = self.ctx.refusal().or(level);
        match refused.map_or_else(|| self.proposals.keys.push(request, owner, wanted), Err) {
            Err(rejection) => self.ctx.answer(request, Err(rejection)),
            Ok(()) => self.settle(now),
        }
    }

    /// Whether a snapshot of `name` at `offset` may be uploaded. Checked before the upload, and
    /// again after it.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn may_offer(&self, name: &str, offset: u64) -> Result<(), Rejection> {
        self.snapshot_files.may_offer(&self.ctx, &self.tables, name, offset)
    }

    /// Offers a snapshot whose file is durable on this node. Answered when a majority of the voters
    /// stores the file and the name refers to it.
    pub fn offer(&mut self, now: Now, request: RequestId, name: String, snapshot: SnapshotMeta) {
        let command = SnapshotCommand::Offer(name.clone(), snapshot).encode();
        let offered = self.may_offer(&name, snapshot.offset).and_then(|()| {
            let entry = ControlEntry::new(Kind::Snapshot, command);
            self.propose(now, entry).map_err(|error| self.ctx.not_proposed(&error))
        });
        match offered {
            Ok(_) => self.snapshot_files.offered(&mut self.reports, snapshot.id, name, request),
            Err(rejection) => {
                self.ctx.effects.push_back(Effect::DeleteSnapshot(snapshot.id));
                self.ctx.answer(request, Err(rejection));
            }
        }
        self.settle(now);
    }

    /// Requests to delete a named snapshot. Answered when it is committed.
    pub fn drop_snapshot(&mut self, now: Now, request: RequestId, name: &str) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        if self.tables.snapshots.latest().get(name).is_none() {
            self.ctx.hold_one(now, request, Err(Rejection::NoSuchSnapshot));
        } else {
            let entry = ControlEntry::new(Kind::Snapshot, SnapshotCommand::Drop(name.to_owned()).encode());
            self.propose_for(now, request, entry, Answer::SnapshotDropped);
        }
        self.settle(now);
    }

    /// Proposes an entry for one request, which is answered when the entry is committed.
    fn propose_for(&mut self, now: Now, request: RequestId, entry: ControlEntry, answer: Answer) {
        match self.propose(now, entry) {
            Ok(index) => self.ctx.replies.on_commit(index, request, answer),
            Err(error) => self.ctx.answer(request, Err(self.ctx.not_proposed(&error))),
        }
    }

    /// Proposes entries for queued requests, if this node leads and its last write is complete.
    /// Returns whether it proposed any.
    pub(crate) fn propose_waiting(&mut self, now: Now) -> bool {
        self.refuse_without_room(now);
        if self.proposals.gathers(now.tick) || !self.proposals.may_propose(&self.ctx, now.tick, 0) {
            return false;
        }
        let Some(time_ms) = cluster_time(&self.ctx, &self.reports, now) else { return false };
        // Must come first: time without a leader must not count as idle time for anything validated
        // or timestamped below.
        let counted = self.propose_time(now, time_ms);
        // Control entries go into the same write as appends: otherwise one kind would delay the
        // other by a write each time.
        let moved = counted + self.propose_moves(now) + self.propose_locks(now) + self.propose_keys(now);
        let moved = moved + self.propose_streams(now);
        let mut proposed = moved;
        while self.proposals.is_next_due(&self.ctx, now.tick, proposed, proposed - moved) {
            proposed += self.propose_one(now);
            self.drain_core(now);
        }
        proposed > 0
    }

    /// Refuses queued requests if there is no disk space for them.
    fn refuse_without_room(&mut self, now: Now) {
        if !self.ctx.leads() || self.proposals.len() == 0 {
            return;
        }
        match self.ctx.no_room() {
            None => {}
            Some(Rejection::DiskFull) => {
                // These answers still wait for the entries that are already in the log.
                let refused =
                    self.proposals.drain_requests().map(|request| (request, Err(Rejection::DiskFull))).collect();
                self.ctx.hold(now, self.ctx.log.last().index, refused);
            }
            Some(rejection) => self.ctx.replies.refuse(self.proposals.drain_requests(), &rejection),
        }
    }

    /// Proposes one entry with queued appends or one session. Returns its size; 0 if no request
    /// needs an entry.
    fn propose_one(&mut self, now: Now) -> usize {
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let mut draft = {
            let tables = (&mut self.sessions, &mut self.tables.streams, self.tables.locks.latest());
            self.proposals.next_entry(&self.ctx, tables, now.tick, timestamp_ms)
        };
        let last = self.ctx.log.last();
        if draft.replies.is_empty() {
            self.ctx.hold(now, last.index, draft.judged);
            return 0;
        }
        let frame = draft.seal(last.chain);
        let (bytes, records) = (frame.encoded_len(), draft.spec.count);
        let index = match self.propose_frame(now, frame, None) {
            Ok(index) => index,
            Err(error) => {
                self.sessions.truncate(draft.spec.index);
                self.tables.streams.truncate(draft.spec.index);
                self.refuse_all(&error, draft.replies.into_iter().map(|(request, _)| request), draft.judged);
                return 0;
            }
        };
        self.proposals.proposed(index, (draft.client, bytes), draft.replies.len(), now.tick);
        self.stage_timer.closed(index, records, now.tick);
        for (request, answer) in draft.replies {
            self.ctx.replies.on_commit(index, request, answer);
        }
        self.ctx.hold(now, index, draft.judged);
        bytes
    }

    /// Proposes one entry with the queued cursor changes. Returns its size; 0 if none needs an
    /// entry.
    fn propose_moves(&mut self, now: Now) -> usize {
        if self.proposals.cursors.len() == 0 {
            return 0;
        }
        let next_offset = self.ctx.log.last().next_offset;
        let draft = self.proposals.cursors.next_entry(self.tables.cursors.latest(), next_offset);
        let body = (!draft.moves.is_empty()).then(|| encode_moves(&draft.moves));
        self.propose_shared(now, body, draft.replies, draft.judged)
    }

    /// Proposes one entry with the queued key changes. Returns its size; 0 if none needs an entry.
    fn propose_keys(&mut self, now: Now) -> usize {
        let has_orphans = self.leases.has_orphans && self.ctx.no_room().is_none();
        if self.proposals.keys.len() == 0 && !has_orphans {
            return 0;
        }
        let (keys, locks) = (self.tables.keys.latest(), self.tables.locks.latest());
        let draft = self.proposals.keys.next_entry(keys, locks, has_orphans);
        let (body, has_more) = (encode_changes(&draft.changes), draft.has_more_orphans);
        let body = (!draft.changes.is_empty()).then_some(body);
        let is_empty = body.is_none();
        let bytes = self.propose_shared(now, body, draft.replies, draft.judged);
        if has_orphans && (bytes > 0 || is_empty) {
            self.leases.has_orphans = has_more;
        }
        bytes
    }

    /// Proposes an entry that several requests share. `replies` are sent when it is committed;
    /// `judged` are answers that need no entry, and wait only for the entries before. Returns the
    /// entry's size.
    fn propose_shared(
        &mut self,
        now: Now,
        body: Option<Vec<u8>>,
        replies: Vec<(RequestId, Answer)>,
        judged: Vec<Ready>,
    ) -> usize {
        let Some(body) = body else {
            self.ctx.hold(now, self.ctx.log.last().index, judged);
            return 0;
        };
        let bytes = body.len();
        match self.propose(now, ControlEntry::new(Kind::Cursor, body)) {
            Ok(index) => {
                for (request, answer) in replies {
                    self.ctx.replies.on_commit(index, request, answer);
                }
                self.ctx.hold(now, index, judged);
                bytes
            }
            Err(error) => {
                self.refuse_all(&error, replies.into_iter().map(|(request, _)| request), judged);
                0
            }
        }
    }

    /// Refuses all requests of an entry that the core did not accept, including those in `judged`.
    fn refuse_all(&mut self, error: &ProposeError, requests: impl Iterator<Item = RequestId>, judged: Vec<Ready>) {
        let rejection = self.ctx.not_proposed(error);
        self.ctx.replies.refuse(requests.chain(judged.into_iter().map(|(request, _)| request)), &rejection);
    }
}
