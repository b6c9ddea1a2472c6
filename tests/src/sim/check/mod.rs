//! The checkers, one file each. Their inputs are plain values, so that unit tests can pass invalid
//! histories.
//!
//! | property | file |
//! |---|---|
//! | at most one leader per term, one vote per node | [`elections`] |
//! | a leader only appends to its log | [`append_only`] |
//! | equal index and term means equal logs up to there | [`matching`] |
//! | a later leader has every committed entry | [`completeness`] |
//! | committed and readable entries are the same on all nodes | [`agreement`] |
//! | P1: an acknowledged append is synced on a majority | [`durability`] |
//! | P2, P3: records keep their bytes and offsets; groups stay complete | [`records`] |
//! | P3: offsets are dense | [`offsets`] |
//! | P4: a reader receives each record once, in order | [`subscriptions`] |
//! | P7: an append is committed once, a refused one never | [`exactly_once`] |
//! | P8: a linearizable read sees all appends acknowledged before it | [`reads`] |
//! | P8: the history of appends and reads is linearizable | [`linearizability`] |
//! | P10: the reason of a refusal matches the committed log | [`refusals`] |
//! | P11: memory stays within its bounds | [`bounds`] |
//! | P2, P4: the log begins at the committed trim; only archived records go earlier | [`trims`] |
//! | P1, P2: named snapshots are on a majority, no later record is trimmed | [`named_snapshots`] |
//! | P1, P2, P8: cursors match the committed moves | [`cursors`] |
//! | P1, P2, P8: keys match the committed changes | [`keys`] |
//! | one holder of a lock at a time, with increasing fences | [`locks`] |
//! | P1, P2, P4, P7, P10: streams have dense offsets and valid appends only | [`streams`] |
//! | work queues lose no record, and respect leases and holds | [`work`] |
//! | an ordered queue has one valid hold, and finishes its records in order | [`work::order`] |
//! | P3, P7, P10: transactions are whole, committed once, and keep their conditions | [`bank`] |
//! | P1, P7, P10: Kafka's transactions are whole, and aborted ones never appear | [`staged`] |
//! | P1, P3, P7: scheduled records are appended once, and not early | [`scheduled`] |
//! | quorums of consecutive memberships overlap; one change at a time | [`membership`] |
//! | a divergent tail costs at most one refusal more than it has terms | [`repair`] |
//! | records never use the segment reserved for votes and control entries | [`reserve`] |
//! | a process waits for a disk that hangs for some seconds | [`stalls`] |
//! | without faults all requests are completed; a healthy leader keeps its term | [`liveness`] |

pub mod agreement;
pub mod append_only;
pub mod bank;
pub mod bounds;
pub mod completeness;
pub mod cursors;
pub mod durability;
pub mod elections;
pub mod exactly_once;
pub mod keys;
pub mod linearizability;
pub mod liveness;
pub mod locks;
pub mod matching;
pub mod membership;
pub mod named_snapshots;
pub mod offsets;
pub mod reads;
pub mod records;
pub mod refusals;
pub mod repair;
pub mod reserve;
pub mod retention;
pub mod scheduled;
pub mod staged;
pub mod stalls;
pub mod streams;
pub mod subscriptions;
pub mod trims;
pub mod work;

use std::ops::Range;

use graven_frame::{Frame, Group, Kind};
use graven_raft::AppendHead;
use graven_replica::features::archive::table::FileId;
use graven_replica::membership::change::MemberChange;
use graven_replica::membership::{Member, Members};
use graven_replica::{DiskJob, FileOp, Rejection};
use graven_wal::LogBase;
use linearizability::{History, Read};
use membership::Maker;

/// A violated property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the property.
    pub property: &'static str,
    /// The evidence.
    pub detail: String,
}

/// Result of a check.
pub type Checked = Result<(), Violation>;

/// Reports that `property` does not hold.
pub(crate) fn violated(property: &'static str, detail: String) -> Checked {
    Err(Violation { property, detail })
}

/// All checkers of a run.
#[derive(Debug)]
pub struct Checkers {
    /// The current step, which is the clock of the recorded history.
    pub step: u64,
    elections: elections::Elections,
    append_only: append_only::AppendOnly,
    matching: matching::Matching,
    completeness: completeness::Completeness,
    agreement: agreement::Agreement,
    /// Synced content of the disks.
    pub durability: durability::Durability,
    offsets: offsets::Offsets,
    records: records::Records,
    subscriptions: subscriptions::Subscriptions,
    exactly_once: exactly_once::ExactlyOnce,
    reads: reads::Reads,
    history: History,
    refusals: refusals::Refusals,
    changes: membership::Changes,
    repair: repair::Repair,
    trims: trims::Trims,
    /// Named snapshots.
    pub named_snapshots: named_snapshots::NamedSnapshots,
    /// Named cursors.
    pub cursors: cursors::Cursors,
    /// Keys with values.
    pub keys: keys::Keys,
    /// Locks.
    pub locks: locks::Locks,
    /// Streams.
    pub streams: streams::Streams,
    #[allow(missing_docs, reason = "named after its module")]
    pub work: work::Work,
    /// Transactions.
    pub bank: bank::Bank,
    /// Kafka's transactions.
    pub staged: staged::Staged,
    /// The scheduled records.
    pub scheduled: scheduled::Scheduled,
    voters: u64,
    /// Length of the log when the cluster was founded from a survivor. The old cluster had the
    /// snapshots that these entries name.
    inherited: u64,
    /// Committed membership changes.
    pub membership_changes: u64,
}

impl Checkers {
    /// Checkers of a cluster of `nodes` nodes with `readers` subscribers.
    #[must_use]
    pub fn new(nodes: u64, readers: usize) -> Checkers {
        Checkers {
            step: 0,
            elections: elections::Elections::default(),
            append_only: append_only::AppendOnly::new(nodes),
            matching: matching::Matching::new(nodes),
            completeness: completeness::Completeness::default(),
            agreement: agreement::Agreement::new(nodes),
            durability: durability::Durability::new(nodes),
            offsets: offsets::Offsets::default(),
            records: records::Records::default(),
            subscriptions: subscriptions::Subscriptions::new(readers),
            exactly_once: exactly_once::ExactlyOnce::default(),
            reads: reads::Reads::default(),
            history: History::default(),
            refusals: refusals::Refusals::default(),
            changes: membership::Changes::new(nodes),
            repair: repair::Repair::default(),
            trims: trims::Trims::default(),
            named_snapshots: named_snapshots::NamedSnapshots::default(),
            cursors: cursors::Cursors::default(),
            keys: keys::Keys::default(),
            locks: locks::Locks::default(),
            streams: streams::Streams::default(),
            work: work::Work::default(),
            bank: bank::Bank::default(),
            staged: staged::Staged::default(),
            scheduled: scheduled::Scheduled::default(),
            voters: nodes,
            inherited: 0,
            membership_changes: 0,
        }
    }

    /// The committed entries up to `base`, after which the files of `node` begin.
    fn before(&self, node: u64, base: &LogBase) -> Result<Vec<Frame>, Violation> {
        let fail = |detail| Err(Violation { property: "P2", detail });
        let Some(before) = self.agreement.log().get(..base.index as usize) else {
            return fail(format!("the log of node {node} begins after entry {}, which is not committed", base.index));
        };
        if before.last().is_some_and(|last| last.header().chain != base.chain) {
            return fail(format!(
                "the log of node {node} begins after an entry {} that is not the committed one",
                base.index
            ));
        }
        self.trims.holds(node, base.next_offset)?;
        Ok(before.to_vec())
    }

    /// Notes that `node` is about to replace its log by a checkpoint that ends with `base`.
    ///
    /// # Errors
    /// The violated property.
    pub fn installing(&mut self, node: u64, base: &LogBase) -> Checked {
        let before = self.before(node, base)?;
        self.matching.restarted(node, &before)?;
        self.changes.restarted(node, membership::memberships_in(&before));
        Ok(())
    }

    /// Notes that the disk `jobs` of `node` were interrupted, so that any part of them may be
    /// durable.
    pub(crate) fn interrupted<'a>(&mut self, node: u64, jobs: impl IntoIterator<Item = &'a DiskJob>) {
        for job in jobs {
            if let Some(first) = job.frames.first() {
                self.durability.doubted(node, first.header().index);
            }

            // The next start may complete the install, and drop the entries of a divergent log.
            if let Some(FileOp::Install(checkpoint)) = &job.file_op {
                let log = self.agreement.log();
                self.durability.diverges(node, &log[..log.len().min(checkpoint.base.index as usize)]);
            }
        }
    }

    /// Notes that `node` founds a new cluster with a log that begins with `frames`. Its files begin
    /// after the first `base` frames, and its commit index is `commit`.
    ///
    /// # Errors
    /// The violated property.
    pub fn inherits(&mut self, node: u64, frames: &[Frame], base: u64, commit: u64) -> Checked {
        self.inherited = frames.len() as u64;
        frames.iter().for_each(|frame| self.durability.synced(node, frame));
        self.matching.restarted(node, frames)?;
        self.changes.restarted(node, membership::memberships_in(frames));
        if let Some(last) = frames[..base as usize].last() {
            self.trims.inherits(last.next_offset());
        }
        self.committed(node, 0, commit)
    }

    /// Notes that `node` lost the end of its log, and still has `frames` after `base`.
    ///
    /// # Errors
    /// The files do not begin after a committed entry.
    pub fn lost_end(&mut self, node: u64, base: &LogBase, frames: &[Frame]) -> Checked {
        let mut left = self.before(node, base)?;
        left.extend(frames.iter().cloned());
        self.durability.lost_end(node, &left);
        Ok(())
    }

    /// Notes that `node` has durably installed a checkpoint that ends with `base`.
    ///
    /// # Errors
    /// The violated property.
    pub fn installed(&mut self, node: u64, base: &LogBase) -> Checked {
        let before = self.before(node, base)?;
        before.iter().for_each(|frame| self.durability.synced(node, frame));
        Ok(())
    }

    /// Checks the first offset that `node` reports at the readable index `readable`.
    ///
    /// # Errors
    /// The violated property.
    pub fn begins(&self, node: u64, readable: u64, first: u64) -> Checked {
        self.trims.shows(node, readable, first)
    }

    /// Checks that the files of `node`, which begin at offset `first`, lack only trimmed records.
    ///
    /// # Errors
    /// The violated property.
    pub fn holds(&self, node: u64, first: u64) -> Checked {
        self.trims.holds(node, first)
    }

    /// Checks the answer `first` to a trim up to `before`.
    ///
    /// # Errors
    /// The violated property.
    pub fn trimmed(&self, before: u64, first: u64) -> Checked {
        self.trims.answered(before, first)
    }

    /// Checks a message to subscriber `reader`: the records `from` up to `to` were trimmed.
    ///
    /// # Errors
    /// The violated property.
    pub fn told_trimmed(&mut self, reader: usize, from: u64, to: u64) -> Checked {
        let first = if self.are_trimmed(from..to).is_ok() { to } else { self.trims.first_offset() };
        self.subscriptions.trimmed(reader, (from, to), first)
    }

    /// Checks that a trim of the log has removed each of these records, or that neither its stream
    /// nor a fork has it any more.
    ///
    /// # Errors
    /// The violated property.
    pub fn are_trimmed(&self, offsets: Range<u64>) -> Checked {
        match (offsets.start.max(self.trims.first_offset())..offsets.end).find(|it| !self.streams.is_dead(*it)) {
            Some(live) => violated("P2", format!("the records {offsets:?} are called trimmed, but {live} is live")),
            None => Ok(()),
        }
    }

    /// Checks a frame for a reader of old records that needs the offset `next`. Returns the
    /// reader's next offset.
    ///
    /// # Errors
    /// The violated property.
    pub fn old_read(&self, next: u64, frame: &Frame) -> Result<u64, Violation> {
        let header = frame.header();
        let stamp = |it: &Frame| (it.header().term, it.header().timestamp_ms, it.header().chain);
        let is_next = (header.base_offset..header.next_offset()).contains(&next);
        if !is_next || self.agreement.entry(header.index).map(stamp) != Some(stamp(frame)) {
            violated("P4", format!("a reader at offset {next} gets {header:?}"))?;
        }
        for record in frame.records() {
            match record {
                Ok((offset, record)) => self.records.holds_in(frame, offset, &record.meta(), &record.payload())?,
                Err(error) => violated("P4", format!("a reader at offset {next} gets an invalid frame: {error}"))?,
            }
        }
        Ok(header.next_offset())
    }

    /// The files of the committed step of the archive with this number.
    #[must_use]
    pub fn archived_files(&self, serial: u64) -> Vec<FileId> {
        self.trims.files_of(serial)
    }

    /// Checks what `node` found at its start: `frames` after `base`, and the commit index `commit`.
    ///
    /// # Errors
    /// The violated property.
    pub fn started(&mut self, node: u64, base: &LogBase, frames: &[Frame], commit: u64) -> Checked {
        let mut before = self.before(node, base)?;
        before.extend(frames.iter().cloned());
        let frames = before.as_slice();
        self.durability.recovered(node, frames)?;
        self.matching.restarted(node, frames)?;
        self.agreement.restarted(node);
        self.append_only.deposed(node);
        self.changes.restarted(node, membership::memberships_in(frames));
        // The first entry is committed from the start, because every log begins with it.
        if commit > self.agreement.log().len().max(1) as u64 {
            return violated(
                "state-machine safety",
                format!("node {node} has the commit index {commit}, but no node committed that entry"),
            );
        }
        self.committed(node, 0, commit)
    }

    /// Checks `frame`, which `node` writes in place of all entries from its index on. `maker` is
    /// present if the node is the leader that proposed it.
    ///
    /// # Errors
    /// The violated property.
    pub fn writing(&mut self, node: u64, frame: &Frame, maker: Option<Maker>) -> Checked {
        let header = frame.header();
        self.append_only.writing(node, header.index, header.term)?;
        self.agreement.overwriting(node, frame)?;
        // Entries that are committed in this step are passed to the checkers only after it.
        let committed = (self.agreement.log().len() as u64).max(maker.map_or(0, |maker| maker.commit));
        if membership::begins_a_cluster(frame) {
            // Quorums of the old cluster do not count in the new one.
            self.changes.restarted(node, Vec::new());
        }
        self.changes.writing(node, header.index, membership::membership_in(frame).as_ref(), committed, maker)?;
        self.matching.writing(node, frame)
    }

    /// Counts a refused append of `leader`. `follower` is the node and the number of its process.
    ///
    /// # Errors
    /// The violated property.
    pub fn append_refused(&mut self, follower: (u64, u64), leader: u64, head: &AppendHead) -> Checked {
        let (theirs, leaders) = (self.matching.log(follower.0), self.matching.log(leader));
        self.repair.refused(follower, head.term.0, (head.epoch, head.prev.index.0), theirs, leaders)
    }

    /// Notes that `node` does not lead.
    pub fn deposed(&mut self, node: u64) {
        self.append_only.deposed(node);
    }

    /// Checks the election of `node` in `term`.
    ///
    /// # Errors
    /// The violated property.
    pub fn elected(&mut self, node: u64, term: u64) -> Checked {
        self.elections.elected(node, term)?;
        self.append_only.elected(node, term, self.matching.log(node).len() as u64);
        self.completeness.elected(node, term, self.matching.log(node))
    }

    /// Checks the vote of `voter` for `candidate` in `term`.
    ///
    /// # Errors
    /// The violated property.
    pub fn voted(&mut self, voter: u64, term: u64, candidate: u64) -> Checked {
        self.elections.voted(voter, term, candidate)
    }

    /// The highest term in which any node has voted, or 0.
    pub fn last_voted_term(&self) -> u64 {
        self.elections.last_voted_term()
    }

    /// Checks the new commit index of `node`, whose term is `term`.
    ///
    /// # Errors
    /// The violated property.
    pub fn committed(&mut self, node: u64, term: u64, commit: u64) -> Checked {
        let log = self.matching.log(node);
        let news = self.agreement.committed(node, commit, log)?;
        if news.is_empty() {
            return Ok(());
        }
        for index in news.clone() {
            let frame = &log[index as usize - 1];
            self.offsets.committed(frame)?;
            self.records.committed(frame);
            self.exactly_once.committed(frame, &mut self.history)?;
            self.refusals.committed(frame);
            self.trims.committed(frame)?;
            self.streams.front = self.trims.archived;
            if index <= self.inherited {
                self.named_snapshots.inherits(frame, self.voters);
            }
            self.named_snapshots.committed(frame)?;
            self.cursors.committed(frame)?;
            self.keys.committed(frame)?;
            frame.commands().unwrap_or_default().iter().try_for_each(|command| self.keys.committed(command))?;
            self.bank.committed(frame)?;
            self.staged.committed(frame)?;
            self.scheduled.committed(frame)?;
            self.locks.committed(frame)?;
            self.streams.committed(frame)?;
            self.membership_changes += u64::from(index > 1 && frame.header().kind == Kind::Membership);
        }
        let last = &log[news.end as usize - 2];
        self.completeness.committed(term, last);
        Ok(())
    }

    /// Checks the new readable index of `node`, an entry that ends before `next_offset`.
    ///
    /// # Errors
    /// The violated property.
    pub fn readable(&mut self, node: u64, readable: u64, next_offset: u64) -> Checked {
        self.agreement.readable(node, readable, next_offset)?;
        match self.agreement.entry(readable) {
            Some(frame) => self.durability.exposed(node, readable, frame.header().chain),
            None => Ok(()),
        }
    }

    /// Checks an acknowledged change of members.
    ///
    /// # Errors
    /// No committed entry contains it.
    pub fn members_changed(&self, change: &MemberChange) -> Checked {
        let votes = |members: &Members, name: &str| members.by_name(name).is_some_and(Member::votes);
        let granted = |members: &Members| match change {
            MemberChange::Add(new) => members.by_id(new.id).is_some(),
            MemberChange::Promote { name } => votes(members, name),
            MemberChange::Remove { name } => members.by_name(name).is_none(),
            MemberChange::Replace { old, new } => members.by_name(old).is_none() && votes(members, new),
            _ => false,
        };
        let frames = self.agreement.log().iter().filter(|frame| frame.header().kind == Kind::Membership);
        let mut committed = frames.filter_map(|frame| Members::decode(&frame.body().concat()).ok());
        if committed.any(|members| granted(&members)) {
            return Ok(());
        }
        violated("P1", format!("{change:?} was acknowledged, but no committed entry grants it"))
    }

    /// Checks an append that `leader` acknowledged: `group` at offset `first`, in the entry at
    /// `index`.
    ///
    /// # Errors
    /// The violated property.
    pub fn acknowledged(&mut self, leader: u64, index: u64, first: u64, group: &Group) -> Checked {
        let Some(frame) = self.agreement.entry(index) else {
            return violated("P1", format!("append acknowledged at index {index}, which is not committed"));
        };
        self.durability.acknowledged(index, frame.header().chain, self.changes.in_force(leader))?;
        self.records.acknowledged(first, group)?;
        self.exactly_once.acknowledged(group.header(), first)?;
        self.reads.acknowledged(first + u64::from(group.header().count));
        if let Some(key) = key_of(group) {
            self.history.append_answered(key, self.step);
        }
        Ok(())
    }

    /// Notes that a client sends an append, possibly again.
    pub fn called(&mut self, group: &Group) {
        if let Some(key) = key_of(group) {
            self.history.append_called(key, self.step, u64::from(group.header().count));
        }
    }

    /// Checks the refusal of an append that reached its node at `asked`. After a conflict or a
    /// fence the append must never be committed.
    ///
    /// # Errors
    /// The violated property.
    pub fn refused(&mut self, group: &Group, rejection: Rejection, asked: Asked) -> Checked {
        let header = group.header();
        match rejection {
            Rejection::Conflict { next_offset } => {
                self.exactly_once.refused(header)?;
                self.refusals.conflict(header, next_offset)?;
                // The refusal contains the length of the log, so it counts as a read.
                self.read_answered(asked, next_offset)
            }
            Rejection::Fenced { fence } => {
                self.exactly_once.refused(header)?;
                self.refusals.fenced(header, fence)
            }
            Rejection::Gap { expected } => self.refusals.gap(header, expected, asked.sequence),
            _ => Ok(()),
        }
    }

    /// Checks an opened session.
    ///
    /// # Errors
    /// The violated property.
    pub fn session_opened(&mut self, session: u64) -> Checked {
        let opens = |frame: &Frame| {
            let nonce = || frame.body().concat().get(8..) == Some(&session.to_le_bytes()[..]);
            frame.header().kind == Kind::Session && nonce()
        };
        if self.agreement.log().iter().rev().any(opens) {
            return Ok(());
        }
        violated("P1", format!("session {session}: acknowledged, but no committed entry opens it"))
    }

    /// The state that a linearizable read which begins now must see.
    #[must_use]
    pub fn read_began(&self) -> Asked {
        Asked { step: self.step, floor: self.reads.floor(), sequence: 0 }
    }

    /// The state that a refusal of `group` must reflect, if the append reaches a node now.
    #[must_use]
    pub fn append_began(&self, group: &Group) -> Asked {
        let sequence = group.header().session.map_or(0, |session| self.exactly_once.last_acknowledged(session));
        Asked { sequence, ..self.read_began() }
    }

    /// Checks the answer to a read that reached its node at `asked`.
    ///
    /// # Errors
    /// The violated property.
    pub fn read_answered(&mut self, asked: Asked, next_offset: u64) -> Checked {
        self.reads.answered(asked.floor, next_offset, self.records.len())?;
        self.history.read(Read { called: asked.step, answered: self.step, length: next_offset });
        Ok(())
    }

    /// Checks at the end of a run that the history of all requests is linearizable.
    ///
    /// # Errors
    /// The violated property.
    pub fn linearizable(&self) -> Checked {
        self.history.check()
    }

    /// Checks a frame that subscriber `reader` received.
    ///
    /// # Errors
    /// The violated property.
    pub fn delivered(&mut self, reader: usize, frame: &Frame) -> Checked {
        self.subscriptions.delivered(reader, frame, &self.records)
    }

    /// Checks a message to subscriber `reader`: it has all records before `told`. `next_offset` is
    /// the readable end of the sending node.
    ///
    /// # Errors
    /// The violated property.
    pub fn caught_up(&mut self, reader: usize, told: u64, next_offset: u64) -> Checked {
        self.subscriptions.caught_up(reader, told, next_offset)
    }

    /// The next offset of subscriber `reader`.
    #[must_use]
    pub fn reader_next(&self, reader: usize) -> u64 {
        self.subscriptions.next(reader)
    }

    /// Number of checked reads and delivered records.
    #[must_use]
    pub fn reads_checked(&self) -> u64 {
        self.reads.checked + self.subscriptions.checked
    }

    /// The committed log, from index 1 on.
    #[must_use]
    pub fn log(&self) -> &[Frame] {
        self.agreement.log()
    }

    /// Number of committed records.
    #[must_use]
    pub fn committed_records(&self) -> u64 {
        self.records.len()
    }

    /// Compares the files of `node`, from index `first` on, with the committed entries at the end
    /// of a run.
    ///
    /// # Errors
    /// The violated property.
    pub fn read_back(&self, node: u64, first: u64, frames: &[Frame]) -> Checked {
        self.agreement.read_back(node, first, frames)
    }
}

/// The state when a request reached its node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Asked {
    /// The step.
    pub step: u64,
    /// The highest log length in any earlier answer.
    pub floor: u64,
    /// For an append: the highest acknowledged sequence number of its session.
    pub sequence: u64,
}

fn key_of(group: &Group) -> Option<(u64, u64)> {
    Some((group.header().session?, group.header().sequence?))
}

/// Whether an entry trims the whole log. Entries of this kind also trim streams on a full disk,
/// change the archive, and record a state machine.
pub(crate) fn trims_log(frame: &Frame) -> bool {
    frame.header().kind == Kind::Trim
        && frame.body().concat().starts_with(&1u32.to_le_bytes())
        && !records_machine(frame)
}

/// Whether an entry records that the cluster has a state machine.
pub(crate) fn records_machine(frame: &Frame) -> bool {
    frame.header().kind == Kind::Trim && frame.body().concat()[..] == [1, 0, 0, 0, 2, 0, 0, 0, 1]
}

#[cfg(test)]
pub(crate) mod testing {
    //! Frames for invalid histories.

    use graven_frame::{Body, Chain, Frame, Group, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};

    pub(crate) fn group(session: u64, sequence: u64, payloads: &[&str]) -> Group {
        let mut builder = GroupBuilder::new();
        for payload in payloads {
            builder.push(&[], payload.as_bytes()).expect("within the size limits");
        }
        let session = (session > 0).then_some(session);
        let sequence = session.map(|_| sequence);
        builder.finish(GroupHeaderSpec { session, sequence, ..GroupHeaderSpec::default() })
    }

    pub(crate) fn frame(prev: Option<&Frame>, term: u64, groups: &[Group]) -> Frame {
        let chunks = groups.iter().flat_map(|group| group.body().chunks().to_vec()).collect();
        let body = Body::from_chunks(chunks);
        let crc = body.crc();
        let spec = HeaderSpec {
            kind: if groups.is_empty() { Kind::Noop } else { Kind::Records },
            term,
            index: prev.map_or(1, |frame| frame.header().index + 1),
            base_offset: prev.map_or(0, Frame::next_offset),
            count: groups.iter().map(|group| group.header().count).sum(),
            timestamp_ms: 0,
        };
        Frame::seal(spec, prev.map_or(Chain::START, |frame| frame.header().chain), body, crc)
    }
}
