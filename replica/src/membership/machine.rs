//! The record that the cluster has an embedded state machine.
//!
//! A trimmed log is then worthless without the machine's state. The record lets plain daemons and
//! backups know that while no machine runs. The leader writes it as soon as any member runs a
//! machine, and only an administrator clears it. But a cluster with streams does not record a
//! learner's machine, because the record would stop new streams and retention.
//!
//! The entry has the kind `Trim`. Its body has 9 bytes, little-endian: 1 (`u32`), 2 (`u32`), and
//! whether there is a machine (`u8`).

use graven_frame::{Frame, Kind};
use graven_protocol::ErrorCode;
use graven_protocol::levels::MIN_LEVEL;
use graven_raft::Tick;

use crate::codec::Fields;
use crate::codec::TableError::{self, Malformed};
use crate::context::ControlEntry;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::replica::Replica;
use crate::tables::table::Table;
use crate::tables::tags;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MachineRecord {
    #[default]
    Absent = 0,
    Present = 1,
}

impl MachineRecord {
    pub(crate) fn is_present(self) -> bool {
        self == MachineRecord::Present
    }

    fn entry(self) -> ControlEntry {
        ControlEntry::new(Kind::RESERVE_COMMAND, [&tags::MACHINE[..], &[self as u8]].concat())
    }
}

impl Table for MachineRecord {
    type Command = MachineRecord;
    const KIND: Kind = Kind::RESERVE_COMMAND;
    const SECTION: Option<u32> = Some(17);

    #[inline]
    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Kind::RESERVE_COMMAND && is_machine_record(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<MachineRecord> {
        match frame.body().concat().strip_prefix(&tags::MACHINE)? {
            [0] => Some(MachineRecord::Absent),
            [1] => Some(MachineRecord::Present),
            _ => None,
        }
    }

    fn apply(&mut self, next: &MachineRecord) {
        *self = *next;
    }

    fn encode(&self) -> Option<Vec<u8>> {
        self.is_present().then(|| vec![1])
    }

    fn decode(from: &mut Fields<'_>) -> Result<MachineRecord, TableError> {
        match from.bytes(1) {
            Some([1]) => Ok(MachineRecord::Present),
            _ => Err(Malformed),
        }
    }
}

impl Replica {
    /// Whether this node's log records that the cluster has a state machine; `None` if its stored
    /// feature level is too low for such a record.
    #[must_use]
    pub fn records_machine(&self) -> Option<bool> {
        (self.ctx.feature_level() >= MIN_LEVEL).then(|| self.tables.machine.latest().is_present())
    }

    /// Fails on a leader whose cluster has a state machine that no member runs. Only a running
    /// machine keeps the records that it has not saved, so the log must not be shortened meanwhile.
    ///
    /// # Errors
    /// Only plain daemons run.
    pub fn check_machine_runs(&self) -> Result<(), Rejection> {
        if self.ctx.leads() && self.ctx.awaits_machine {
            let message = "the cluster's state machine may need these records, and no member runs it; start the \
                embedding program, or give its state up with `graven member forget-machine`";
            return Err(Rejection::refused(ErrorCode::Conflict, message));
        }
        Ok(())
    }

    pub(crate) fn note_machines(&mut self, now: Tick) {
        let is_recorded = self.tables.machine.latest().is_present();
        self.ctx.awaits_machine = is_recorded && self.reports.running_machines(&self.ctx, now).next().is_none();
    }

    /// Requests to clear the record that the cluster has a state machine. Is refused while a member
    /// runs a machine.
    pub fn forget_machine(&mut self, now: Now, request: RequestId) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }

        let running = self.reports.running_machines(&self.ctx, now.tick).next();
        if let Some(node) = running {
            let member = self.ctx.members.newest().and_then(|members| members.by_id(node.0));
            let name = member.map_or("a member", |member| &member.name);
            let message = format!("{name} runs a state machine; run `graven start` in its place, or remove it");
            self.ctx.defer_answer(now, request, Err(Rejection::refused(ErrorCode::Conflict, message)));
        } else if self.tables.machine.latest().is_present() {
            self.propose_for(now, request, MachineRecord::Absent.entry(), Answer::MembersChanged);
        } else {
            self.ctx.defer_answer(now, request, Ok(Answer::MembersChanged));
        }
        self.settle(now);
    }

    /// The entry that records a running machine, if this node leads and the log lacks that record.
    pub(crate) fn next_machine_record(&self, now: Tick) -> Option<ControlEntry> {
        let counts = |node| self.ctx.core.membership().is_voter(node) || !self.tables.has_streams();
        let is_due = self.ctx.leads()
            && self.records_machine() == Some(false)
            && self.reports.running_machines(&self.ctx, now).any(counts)
            && self.ctx.not_serving().is_none();
        is_due.then(|| MachineRecord::Present.entry())
    }
}

pub(crate) fn is_machine_record(body: &[u8]) -> bool {
    body.starts_with(&tags::MACHINE)
}

#[cfg(test)]
mod tests {
    use graven_raft::{Index, Message, NodeId, Report};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::append::sessions::Sessions;
    use crate::disk::checkpoint::{State, encode_state};
    use crate::features::list::Tables;
    use crate::membership::Members;
    use crate::replicate::follower_report::MachineState;
    use crate::testing::{START, TestNode};

    /// A plain daemon that leads, and has heard that n2 runs a machine.
    fn leader_beside_machine(disk: &SimDisk) -> TestNode {
        let mut leader = TestNode::start(disk, 3, START);
        let report = Report { wall_ms: START.wall_ms, snapshot: 0, held: vec![MachineState::Missing.encode()] };
        let message = Message::Report { term: leader.replica.view().term, report };
        leader.replica.receive(leader.now, NodeId(2), message);
        leader.settle();
        leader
    }

    #[test]
    fn a_daemon_records_the_machine_of_a_follower_until_it_is_cleared() {
        let disk = SimDisk::new(1);
        leader_beside_machine(&disk).stop();

        let mut leader = TestNode::open(&disk, START);
        assert_eq!(leader.replica.records_machine(), Some(true));
        assert!(leader.replica.ctx.keeps_log_for_machine());

        leader.replica.forget_machine(leader.now, RequestId(1));
        leader.settle();
        assert!(!leader.replica.ctx.keeps_log_for_machine());
        assert_eq!(leader.replica.records_machine(), Some(false));
    }

    #[test]
    fn the_entry_and_the_checkpoint_keep_their_bytes() {
        assert_eq!(MachineRecord::Present.entry().body[..], [1, 0, 0, 0, 2, 0, 0, 0, 1]);

        let golden = include_bytes!("../disk/golden/state-level-15");
        let mut tables = Tables::default();
        tables.machine.change(|record| *record = MachineRecord::Present);
        let members = Members { feature_level: MIN_LEVEL, ..Members::default() };
        let state = encode_state(Index(1), &members, &Sessions::default(), &tables, 0);
        assert_eq!(state.as_deref(), Some(&golden[..]));
        assert!(State::decode(golden).expect("well formed").tables.machine.visible().is_present());
    }
}
