//! The follower: takes entries and the commit index from its term's leader.
//!
//! Two rules keep a follower safe. It acknowledges entries only after they are durable. And it
//! commits only entries that it has matched against the current leader's log, because the leader
//! may still overwrite any later entries (Raft paper 5.3; figure 2, "last new entry").

use crate::candidate::Rival;
use crate::core::Core;
use crate::message::{AppendHead, Message};
use crate::output::{Alarm, Output};
use crate::types::{Entry, EntryKind, Index, LogId, Membership, NodeId, Role, Term, Tick};

/// Result of comparing the entries of an append with the log.
enum Comparison {
    /// The log already holds every entry of the append.
    Held,
    /// The append's entries from `entries[at]` on are not in the log yet.
    New { at: usize },
    /// The append's entry at `index` contradicts an entry that is committed on this node.
    Diverged { index: Index },
}

impl Core {
    /// Handles an append (`AppendEntries`) from a leader: `head` is the append's header, and
    /// `entries` is the metadata of its entries.
    ///
    /// A resulting [`Output::Persist`] refers to these entries by index only, so the driver must
    /// keep their bytes until it has drained the outputs.
    pub fn receive_append(&mut self, now: Tick, from: NodeId, head: AppendHead, entries: Vec<Entry>) {
        self.observe(now);
        if head.term > Term::MAX {
            return self.malformed(from, "a term that no cluster reaches");
        }
        if head.term < self.hard.term {
            // The reply's higher term makes the old leader step down.
            return self.refuse_append(from, &head);
        }
        if head.term > self.hard.term {
            self.become_follower(head.term, None, Some(from));
        }
        if !self.follow(from) {
            return;
        }

        if !well_formed(&head, &entries) {
            return self.malformed(from, "an append whose entries do not follow each other");
        }
        let end = head.prev.index.0 + entries.len() as u64;
        let follows = self.log.term_at(head.prev.index) == Some(head.prev.term);
        if head.prev.index >= self.log.base().index && !follows {
            return self.refuse_append(from, &head);
        }

        // Update the commit index before the entries are persisted, because each disk write also
        // records the commit index.
        self.learn_commit(head.commit);
        match self.compare(&entries) {
            Comparison::Held => {}
            Comparison::New { at } => self.take_entries(entries, at),
            Comparison::Diverged { index } => {
                let theirs =
                    entries.iter().find(|entry| entry.id.index == index).map_or(head.term, |entry| entry.id.term);
                let ours = self.log.term_at(index);
                return self.alarm(Alarm::Diverged { from, index, ours, theirs });
            }
        }
        self.verified = self.verified.max(Index(end).min(self.log.last()));
        self.learn_commit(head.commit);

        // The acknowledged entries may be in any disk write that is still in flight, so the reply
        // waits for all of those writes.
        self.send_after_persist(
            from,
            Message::AppendReply {
                term: self.hard.term,
                request: head.request,
                epoch: head.epoch,
                success: true,
                matched: self.verified,
                last: self.log.last(),
                hint: None,
            },
        );
    }

    /// Compares `entries` with the log. Entries that were already compacted away are skipped: they
    /// are committed, so they cannot differ.
    fn compare(&self, entries: &[Entry]) -> Comparison {
        for (at, entry) in entries.iter().enumerate() {
            let LogId { term, index } = entry.id;
            if index < self.log.base().index {
                continue;
            }
            match self.log.term_at(index) {
                Some(held) if held == term => {}
                Some(held) if held != term && index <= self.commit => return Comparison::Diverged { index },
                _ => return Comparison::New { at },
            }
        }
        Comparison::Held
    }

    /// Appends `entries[at..]` to the log, after truncating any conflicting entries (Raft paper
    /// 5.3).
    fn take_entries(&mut self, entries: Vec<Entry>, at: usize) {
        let from = entries[at].id.index;
        if from <= self.log.last() {
            debug_assert!(from > self.verified, "a leader never replaces verified entries");
            self.truncate(from);
        }
        for entry in entries.into_iter().skip(at) {
            self.log.append(entry.id.term, entry.meta.membership);
        }
        self.persist_entries(from);
    }

    fn refuse_append(&mut self, from: NodeId, head: &AppendHead) {
        let hint = self.log.conflict_hint(head.prev.index, head.prev.term);
        let reply = Message::AppendReply {
            term: self.hard.term,
            request: head.request,
            epoch: head.epoch,
            success: false,
            matched: Index(0),
            last: self.log.last(),
            hint: Some(hint),
        };
        self.send(from, reply);
    }

    /// Accepts `from` as the leader of the current term: ends a candidacy and restarts the election
    /// timer, even if the message itself is refused afterwards. Returns `false` if another node
    /// leads this term.
    pub(crate) fn follow(&mut self, from: NodeId) -> bool {
        let other = self.role == Role::Leader || self.leader.is_some_and(|leader| leader != from);
        if other {
            self.alarm(Alarm::TwoLeaders { term: self.hard.term, other: from });
            return false;
        }

        if self.role != Role::Follower || self.leader.is_none() {
            self.become_follower(self.hard.term, None, Some(from));
        }
        self.heard_leader = Some(self.now);
        self.handicap.on_leader(self.now);
        self.rival = Rival::default();
        self.restart_election_timer();
        true
    }

    pub(crate) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        if self.follow(from) {
            self.learn_commit(commit);
            let reply = self.heartbeat_reply(round);
            self.send(from, reply);
        }
    }

    pub(crate) fn heartbeat_reply(&self, round: u64) -> Message {
        Message::HeartbeatReply {
            term: self.hard.term,
            round,
            last: self.log.last(),
            verified: self.verified,
            disk_full: self.space.full,
        }
    }

    pub(crate) fn on_commit(&mut self, from: NodeId, commit: Index) {
        if self.follow(from) {
            self.learn_commit(commit);
        }
    }

    fn learn_commit(&mut self, leader_commit: Index) {
        let commit = leader_commit.min(self.verified);
        if commit > self.commit {
            self.set_commit(commit);
        }
    }

    /// Handles a leader's offer of a checkpoint that ends with the entry `base`. If this node
    /// already has that entry, it reports success without fetching the checkpoint.
    pub(crate) fn on_install(&mut self, from: NodeId, base: LogId) {
        if !self.follow(from) {
            return;
        }
        if self.log.base().index >= base.index || self.log.term_at(base.index) == Some(base.term) {
            return self.send(from, Message::InstallReply { term: self.hard.term, base, ok: true });
        }
        self.outputs.push_back(Output::InstallOffered { from, base });
    }

    /// Answers a leader's offer of a checkpoint ([`Output::InstallOffered`]). `ok` says whether the
    /// checkpoint is installed durably.
    pub fn answer_install(&mut self, now: Tick, to: NodeId, base: LogId, ok: bool) {
        self.observe(now);
        self.send(to, Message::InstallReply { term: self.hard.term, base, ok });
    }

    /// Reports that a checkpoint is durably installed on this node (Raft paper 7). `base` is the
    /// last entry that the checkpoint covers. `memberships` lists the membership entries up to
    /// `base`, in ascending order.
    ///
    /// | this node's log         | effect |
    /// |-------------------------|---|
    /// | begins at or after base | none: the log is newer |
    /// | holds base              | entries after base stay, with their memberships |
    /// | ends before base        | the log is emptied and continues after base |
    /// | differs at base         | emptied too; [`Alarm::Diverged`] instead if base is committed |
    pub fn installed(&mut self, now: Tick, base: LogId, memberships: Vec<(Index, Membership)>) {
        self.observe(now);
        if base.index <= self.log.base().index {
            return;
        }
        if self.role == Role::Leader {
            return self.malformed(self.config.id, "an install on a leader");
        }

        // The checkpoint may change the members. Votes that were too few among the old members must
        // not become a quorum of the new ones, because that term may have a leader already.
        self.withdraw_candidacy();

        let held = self.log.term_at(base.index);
        if held != Some(base.term) {
            if base.index <= self.commit {
                let theirs = base.term;
                return self.alarm(Alarm::Diverged { from: self.config.id, index: base.index, ours: held, theirs });
            }

            let from = self.log.base().index.next();
            if self.log.last() >= from {
                self.outputs.push_back(Output::Truncated { from });
            }
            self.log.reset(base, memberships);
            self.durable = base.index;
            for pending in &mut self.pending {
                pending.covers = base.index;
            }
            // The log was replaced, so it must be matched against the leader's log again. The match
            // will succeed at the entry `base`, because that entry is committed.
            self.verified = Index(0);
        }

        if base.index > self.commit {
            self.set_commit(base.index);
        }
        self.applied = self.applied.max(base.index);
        self.log.trim(base.index);
    }
}

/// Whether an append is consistent: its indexes follow `head.prev` without a gap, and its terms
/// neither decrease nor exceed the leader's term.
fn well_formed(head: &AppendHead, entries: &[Entry]) -> bool {
    let mut before = head.prev;
    for entry in entries {
        let follows = Some(entry.id.index.0) == before.index.0.checked_add(1) && entry.id.term >= before.term;
        let is_membership = entry.meta.kind == EntryKind::Membership;
        if !follows || entry.id.term > head.term || is_membership != entry.meta.membership.is_some() {
            return false;
        }
        before = entry.id;
    }
    head.prev.term <= head.term
}
