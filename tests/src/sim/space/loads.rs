//! The loads that fill small disks. Each leaves one kind of dead bytes.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::archive::CLEANUP_POLICY;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::scheduled::{Due, Placement};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_protocol::topics::Settings;
use graven_protocol::transactions::PackedRecords;
use graven_raft::Index;
use graven_replica::features::groups::table::{GroupChange, GroupCommand};
use graven_replica::features::keys::commands::KeyRequest;
use graven_replica::features::keys::table::KeyChange;
use graven_replica::features::scheduled::leader::{CreateHidden, Scheduling};
use graven_replica::features::staged::{Action, Claim, ProducerEpoch, StagedBatches};
use graven_replica::features::streams::table::{NewStream, StreamCommand};
use graven_replica::features::topics::commands::TopicCommand;
use graven_replica::features::transactions::{Step, Transaction};
use graven_replica::features::work::table::{CursorChange, CursorCommand};
use graven_replica::workers::copier::Copier;
use graven_replica::{Command, Rejection, Replica, StreamOffset};

use super::{Reply, Urgency};
use crate::check::{Checked, Violation, violated};
use crate::cluster::Cluster;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// Records that their stream's retention trims.
    Trimmed,
    /// Records of dropped streams.
    Dropped,
    /// Old values in a compacted stream.
    Compacted,
    /// Old values of keys, and the checkpoints that have them.
    Keys,
    /// Changes of a consumer group.
    Bookkeeping,
    /// Records that fill the disks before their consumer reads them.
    Queue,
    /// Scheduled records, which are due while the disks are filled.
    Scheduled,
    /// Staged batches, whose transaction ends while the disks are filled.
    Staged,
}

impl Load {
    pub(super) const ALL: [Load; 8] = [
        Load::Trimmed,
        Load::Dropped,
        Load::Compacted,
        Load::Keys,
        Load::Bookkeeping,
        Load::Queue,
        Load::Scheduled,
        Load::Staged,
    ];
}

const RECORD_BYTES: u64 = 6000;
/// The number of requests in one turn of a load.
const TURN: u64 = 20;
const TRANSACTION: &str = "loader";

impl Cluster {
    /// Runs one turn of `load`. Returns the bytes that it has written.
    pub(super) fn write_some(&mut self, load: Load) -> Result<u64, Violation> {
        let records = match load {
            Load::Trimmed | Load::Compacted => self.append_many(load, Urgency::Patient, TURN)?,
            Load::Dropped => {
                let id = self.stream_for(load)?;
                let records = self.append_many(load, Urgency::Patient, TURN)?;
                let _ = self.command(Urgency::Vital, &StreamCommand::Drop(id))?;
                records
            }
            Load::Keys | Load::Bookkeeping => (0..TURN).try_for_each(|_| self.change_table(load)).map(|()| TURN)?,
            Load::Queue => self.while_filled(|_| Ok(()))?,
            Load::Scheduled => self.schedule_and_fill()?,
            Load::Staged => self.stage_and_fill()?,
        };
        Ok(records * RECORD_BYTES)
    }

    fn change_table(&mut self, load: Load) -> Checked {
        let value = self.noise();
        if load == Load::Keys {
            let key = self.rng.below(6);
            return accepted(self.change_key(key, Some(value))?);
        }

        let members = GroupChange::Members(String::new(), value);
        accepted(self.command(Urgency::Vital, &GroupCommand::new("group".to_owned(), members))?)
    }

    /// Puts `key`, or deletes it if there is no `value`.
    pub(super) fn change_key(&mut self, key: u64, value: Option<Vec<u8>>) -> Result<Reply, Violation> {
        let change = KeyChange::new(key.to_string(), value.map(Into::into));
        self.command(Urgency::Patient, &KeyRequest { change, expected: None })
    }

    /// Fills the disks with a queue, runs `work`, and lets the consumer drain the queue. Returns
    /// the number of records.
    fn while_filled(&mut self, work: impl FnOnce(&mut Cluster) -> Checked) -> Result<u64, Violation> {
        let id = self.stream_for(Load::Queue)?;
        let records = self.append_many(Load::Queue, Urgency::Optional, u64::MAX)?;
        work(self)?;

        let end = self.await_leader("the queue", |replica| Some(replica.streams().get(id)?.info.next_offset))?;
        for offset in [end - records.min(end) / 2, end] {
            let advance = CursorChange::Advance { offset: StreamOffset(offset), expected: None, by_admin: false };
            accepted(self.command(Urgency::Vital, &CursorCommand::new(id, "reader".to_owned(), advance))?)?;
        }
        Ok(records + self.append_many(Load::Queue, Urgency::Patient, 1)?)
    }

    fn schedule_and_fill(&mut self) -> Result<u64, Violation> {
        let target = self.stream_for(Load::Scheduled)?;
        self.stream_for(Load::Queue)?;

        for _ in 0..TURN / 2 {
            let mut records = PackedRecords::default();
            records.push(&[], &self.noise());
            let scheduling =
                Scheduling { target, placement: Placement::Stream, due: Due::InMs(500), records, count: 1 };
            let refused = self.transact_one(Urgency::Patient, &Step::Schedule(scheduling))?.err();
            if let Some(create) = refused.as_ref().and_then(CreateHidden::asked_by) {
                accepted(self.command(Urgency::Patient, &create)?)?;
            }
        }

        self.while_filled(|cluster| {
            cluster.await_leader("scheduled records", |replica| {
                let stream = replica.streams().get(target)?;
                (replica.scheduled_for(std::slice::from_ref(stream)).records == 0).then_some(())
            })
        })
    }

    fn stage_and_fill(&mut self) -> Result<u64, Violation> {
        let id = self.stream_for(Load::Staged)?;
        self.stream_for(Load::Queue)?;

        let opened = self.act(&Action::Init { timeout_ms: 900_000, current: None, fresh_id: 1 })?;
        let Some(producer) = opened.as_ref().ok().and_then(|answer| answer.typed::<ProducerEpoch>().ok()) else {
            return accepted(opened).map(|()| 0);
        };
        accepted(self.act(&Action::Begin(producer))?)?;

        for sequence in 0..self.rng.below(4 * TURN) as u32 {
            let batch = self.record(Load::Staged, id, Some(Producer::of_kafka(producer.id, producer.epoch, sequence)));
            let staged =
                self.act(&Action::Stage(vec![batch]))?.ok().and_then(|answer| answer.typed::<StagedBatches>().ok());
            if staged.is_none_or(|staged| staged.offsets[0].is_err()) {
                break;
            }
        }

        self.while_filled(|cluster| {
            if cluster.rng.chance(300) {
                cluster.act(&Action::Abort(producer)).map(drop)
            } else {
                cluster.commit(producer)
            }
        })
    }

    /// Copies the open transaction in small parts, until it has ended.
    fn commit(&mut self, producer: ProducerEpoch) -> Checked {
        let began = self.now_us;
        loop {
            let (leader, from, is_copying) = self.await_leader("a settled leader", |replica| {
                let view = replica.view();
                let is_copying = replica.copies().next().is_some();
                (view.readable_index == view.last_index)
                    .then(|| (replica.id().0, replica.progress_of(TRANSACTION), is_copying))
            })?;
            if from.begun == Index::ZERO {
                return Ok(());
            }

            let mut copier = Copier::with_limits(RECORD_BYTES, RECORD_BYTES, 64);
            let part = self.node(leader).process.as_ref().and_then(|process| copier.read(&process.reader, &from).ok());
            let Some(part) = part else { return violated("P1", format!("n{leader} cannot read {from:?}")) };

            let client = (!is_copying).then(|| (claim(), producer));
            if self.call_once(|replica, now, id| replica.copy(now, id, client, part))?.is_err() {
                self.step_with_chores()?;
            }
            self.check_patience(began, "the end of a commit")?;
        }
    }

    /// Appends up to `count` records to the stream of `load`. Returns how many were accepted.
    pub(super) fn append_many(&mut self, load: Load, urgency: Urgency, count: u64) -> Result<u64, Violation> {
        let id = self.stream_for(load)?;
        for appended in 0..count {
            let append = Step::Append(self.record(load, id, None));
            match self.transact_one(urgency, &append)? {
                Err(Rejection::DiskFull) => return Ok(appended),
                reply => accepted(reply)?,
            }
        }
        Ok(count)
    }

    /// The id of the stream that `load` writes to. Creates the stream if necessary.
    fn stream_for(&mut self, load: Load) -> Result<u64, Violation> {
        let name = format!("{load:?}");
        let find = |replica: &Replica| replica.streams().named(&name).map(|stream| stream.info.id);
        let settled =
            |replica: &Replica| (replica.view().readable_index == replica.view().last_index).then(|| find(replica));
        if let Some(id) = self.await_leader("a settled leader", settled)? {
            return Ok(id);
        }

        let retention = match load {
            Load::Queue => StreamRetention { keep: Keep::UntilRead, keep_bytes: None },
            Load::Compacted | Load::Dropped => StreamRetention::default(),
            _ => StreamRetention { keep: Keep::Forever, keep_bytes: Some(2 * RECORD_BYTES) },
        };
        let compacts = (load == Load::Compacted).then(|| (CLEANUP_POLICY.to_owned(), "compact".to_owned()));
        let new = NewStream { name: name.clone(), retention, ..NewStream::default() };
        accepted(self.command(Urgency::Patient, &TopicCommand::Create(new, 1, Settings::from_iter(compacts)))?)?;
        self.await_leader("a new stream", find)
    }

    fn record(&mut self, load: Load, stream: u64, producer: Option<Producer>) -> Group {
        let mut meta = StreamHead { name: format!("{load:?}"), producer, ..StreamHead::default() }.encode();
        meta.extend(
            RecordFields { key: Some(vec![self.rng.below(8) as u8].into()), ..RecordFields::default() }.encode(0),
        );

        let mut builder = GroupBuilder::new();
        // So few bytes are within every bound.
        let _ = builder.push(&meta, &self.noise());
        builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | stream), ..GroupHeaderSpec::default() })
    }

    /// The payload of a record, which the archive cannot compress.
    pub(super) fn noise(&mut self) -> Vec<u8> {
        (0..RECORD_BYTES / 8).flat_map(|_| self.rng.draw().to_le_bytes()).collect()
    }

    fn command(&mut self, urgency: Urgency, command: &(impl Command + Clone)) -> Result<Reply, Violation> {
        self.call(urgency, |replica, now, id| replica.submit(now, id, "", command.clone()))
    }

    fn transact_one(&mut self, urgency: Urgency, step: &Step) -> Result<Reply, Violation> {
        self.call(urgency, |replica, _, id| {
            replica.transact(9, id, "".into(), Transaction::new(vec![(1, step.clone())], None))
        })
    }

    fn act(&mut self, action: &Action) -> Result<Reply, Violation> {
        self.call(Urgency::Vital, |replica, now, id| replica.stage(now, id, claim(), action.clone()))
    }
}

fn claim() -> Claim {
    Claim { id: TRANSACTION.to_owned(), by: "".into(), is_restricted: false }
}

pub(super) fn accepted(reply: Reply) -> Checked {
    reply.map(drop).or_else(|rejection| violated("answers", format!("a valid request is refused with {rejection:?}")))
}
