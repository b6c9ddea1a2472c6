//! Lists the *holds*: the reasons why data stays on this node's disk, each with its size.
//!
//! The reasons come from the code that frees space: [`LiveRecords`] says who keeps a record,
//! [`Slowest`] which cursor keeps it, and `trims/stop.rs` what has stopped retention. The sizes
//! come from the [disk](crate::archive::footprint), and are summed up by topic.
//!
//! | step | needs | takes |
//! |---|---|---|
//! | [`Replica::hold_inputs`] | the replica | constant time |
//! | `HoldSurvey::of` | the tables | time in proportion to the streams and their cursors |
//! | [`HoldSurvey::run`] | the disk | a bounded number of reads |

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use graven_protocol::space::Hold;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::topics::split_partition;
use graven_raft::NodeId;

use super::reasons::Reason;
use crate::archive::RecordReader;
use crate::archive::footprint::{self, Dead, Piece, Place};
use crate::archive::live::{Keeper, LiveRecords};
use crate::archive::table::{ArchiveFile, FileList};
use crate::background::Deferred;
use crate::effect::Rejection;
use crate::id_map::IdMap;
use crate::replica::Replica;
use crate::scheduled::target_of;
use crate::snapshots::files::needed_by_snapshot;
use crate::streams::table::Stream;
use crate::tables::Tables;
use crate::trims::stop::RetentionStop;
use crate::work::slowest::Slowest;

const HOLDS_MAX: usize = 20;

/// What the holds depend on, besides the tables and the disk.
#[derive(Debug, Clone)]
pub struct HoldInputs {
    pub(super) retention_stop: Option<RetentionStop>,
    /// Whether the disks are so full that the leader accepts only trims and drops.
    pub(super) is_full: bool,
    pub(super) has_state_machine: bool,
    /// The name of each follower that is catching up, and the entry after which it needs the log.
    followers: Vec<(String, u64)>,
    /// The entry after which the log may not be in the bucket; `None` without a bucket.
    uploaded: Option<u64>,
    /// The size of the archive's files that are on this disk.
    archive_bytes: u64,
    checkpoint_bytes: u64,
    /// The size of deleted segments that readers still map.
    unlinked_bytes: u64,
}

/// A copy of all state that decides the holds, which another thread can [run](HoldSurvey::run).
#[derive(Debug)]
pub struct HoldSurvey {
    inputs: HoldInputs,
    streams: Vec<Arc<Stream>>,
    last_id: u64,
    first_offset: u64,
    expired_before: u64,
    list: Arc<FileList>,
    /// The slowest consumer of each stream that keeps its records until they are read.
    consumers: IdMap<Consumer>,
    /// The name of each snapshot, and the size of its files.
    snapshots: Vec<(String, u64)>,
    /// The snapshot with the lowest offset, and that offset.
    oldest_snapshot: Option<(String, u64)>,
    /// The oldest unfinished transaction, and its first entry.
    transaction: Option<(String, u64)>,
}

#[derive(Debug)]
struct Consumer {
    offset: u64,
    /// `None` if the consumer has no cursor in the stream yet.
    cursor: Option<String>,
}

impl Replica {
    /// The inputs of a [`HoldSurvey`] that are not in the tables.
    #[must_use]
    pub fn hold_inputs(&self) -> HoldInputs {
        let follower = |(node, index): (NodeId, u64)| Some((self.members()?.by_id(node.0)?.name.clone(), index));
        HoldInputs {
            retention_stop: self.retention_stop().cloned(),
            is_full: self.ctx.no_room() == Some(Rejection::DiskFull),
            has_state_machine: self.ctx.config.state_machine,
            followers: self.pins.iter().filter_map(follower).collect(),
            uploaded: self.checkpoints.hold.map(|hold| hold.after),
            archive_bytes: self.ctx.space.archive_bytes,
            checkpoint_bytes: self.checkpoints.bytes_on_disk(),
            unlinked_bytes: self.ctx.space.disk.unlinked,
        }
    }

    /// Prepares a listing of the holds. Takes time in proportion to the number of streams.
    #[must_use]
    pub fn hold_survey(&self) -> HoldSurvey {
        self.deferred_hold_survey()()
    }

    /// Like [`Replica::hold_survey`], but leaves the work that grows with the streams to the
    /// caller.
    #[must_use]
    pub fn deferred_hold_survey(&self) -> Deferred<HoldSurvey> {
        let inputs = self.hold_inputs();
        let tables = self.tables.share();
        Box::new(move || HoldSurvey::of(&tables, inputs))
    }

    /// The largest holds that the tables show. Streams count as if nothing were compressed, and as
    /// if the log were never trimmed.
    #[deprecated(note = "use `hold_survey`, which measures the disk")]
    #[must_use]
    pub fn holds(&self) -> Vec<Hold> {
        let survey = self.hold_survey();
        let mut sums = Sums::new(&survey);
        for stream in survey.streams.iter().filter(|stream| !stream.info.is_dropped) {
            sums.add(sums.reason_in(stream, stream.info.next_offset), stream.kept_bytes() as f64);
        }
        sums.into_holds()
    }
}

impl HoldSurvey {
    pub(crate) fn of(tables: &Tables, inputs: HoldInputs) -> HoldSurvey {
        let cursors = tables.stream_cursors.visible();
        let slowest = Slowest::new(&tables.streams, cursors);
        let consumer = |id: u64| {
            let offset = slowest.of(id);
            let cursor = cursors.of_stream(id, "").find(|(_, cursor)| cursor.offset() == offset);
            (id, Consumer { offset, cursor: cursor.map(|(name, _)| name.to_owned()) })
        };
        let queues = tables.streams.all().filter(|stream| stream.is_kept_until_read());

        let snapshots = tables.snapshots.visible().iter().map(|(name, named)| {
            (name.to_owned(), [named.current, named.offered].iter().flatten().map(|snapshot| snapshot.bytes).sum())
        });
        let ids = tables.transactional_ids.latest();

        HoldSurvey {
            inputs,
            streams: tables.streams.all().cloned().collect(),
            last_id: tables.streams.last_id(),
            first_offset: tables.trims.visible().first_offset,
            expired_before: tables.expiry.visible().before,
            list: Arc::clone(tables.archive.visible().list()),
            consumers: queues.map(|stream| consumer(stream.info.id)).collect(),
            snapshots: snapshots.collect(),
            oldest_snapshot: needed_by_snapshot(tables),
            transaction: ids.holder().map(|(id, _)| id.to_owned()).zip(ids.first_needed()),
        }
    }

    /// The largest holds, largest first. A stop of retention is listed even if it is small. Blocks
    /// on the disk.
    #[must_use]
    pub fn run(&self, records: &RecordReader) -> Vec<Hold> {
        let live = LiveRecords::returned_by(&self.streams, self.last_id)
            .trimmed(self.first_offset)
            .keeping(self.oldest_snapshot.as_ref().map_or(u64::MAX, |(_, offset)| *offset))
            .expiring(self.expired_before);

        let mut sums = Sums::new(self);
        let front = self.list.front.max(self.first_offset);
        footprint::of_log(records.log(), &live, front, &mut |piece| sums.add_piece(piece));
        footprint::of_files(records, &self.local_files(), &live, Dead::WithLive, &mut |piece| sums.add_piece(piece));
        sums.into_holds()
    }

    /// The archive files on this disk. A node drops only uploaded files, and the oldest first.
    fn local_files(&self) -> Vec<&ArchiveFile> {
        let mut files = Vec::new();
        let mut bytes = 0;
        for file in self.list.newest_first() {
            bytes += file.bytes;
            if bytes <= self.inputs.archive_bytes || self.list.home_of(file).is_none() {
                files.push(file);
            }
        }
        files
    }
}

/// The bytes that each reason keeps.
struct Sums<'a> {
    survey: &'a HoldSurvey,
    streams: IdMap<&'a Stream>,
    /// The number of partitions of each topic that has several.
    partitions: HashMap<&'a str, u32>,
    bytes: BTreeMap<Reason<'a>, f64>,
}

impl<'a> Sums<'a> {
    /// Begins with the holds whose sizes are known without reading the disk.
    fn new(survey: &'a HoldSurvey) -> Sums<'a> {
        let HoldSurvey { inputs, streams, list, .. } = survey;
        let topics = streams.iter().filter(|stream| stream.partitions() > 1);
        let mut sums = Sums {
            survey,
            streams: streams.iter().map(|stream| (stream.info.id, &**stream)).collect(),
            partitions: topics.map(|topic| (topic.info.name.as_str(), topic.partitions())).collect(),
            bytes: BTreeMap::new(),
        };

        sums.add(Reason::Checkpoints, inputs.checkpoint_bytes as f64);
        sums.add(Reason::Readers, inputs.unlinked_bytes as f64);
        for (name, bytes) in &survey.snapshots {
            sums.add(Reason::Snapshot { name }, *bytes as f64);
        }
        if let Some(stop) = &inputs.retention_stop {
            sums.add(Reason::Retention { name: &stop.name }, 0.0);
        }
        if inputs.uploaded.is_some() {
            let waiting = list.files.iter().filter(|file| list.home_of(file).is_none());
            sums.add(Reason::Bucket, waiting.map(|file| file.bytes as f64).sum());
        }
        sums
    }

    fn add(&mut self, reason: Reason<'a>, bytes: f64) {
        *self.bytes.entry(reason).or_default() += bytes;
    }

    /// Adds `piece` to each reason that would keep it without the others.
    fn add_piece(&mut self, piece: Piece) {
        let mut reasons = self.pins_of(piece);
        match piece.keeper {
            Some(keeper) => reasons.extend(self.reason_of(keeper, piece)),
            None if reasons.is_empty() && !matches!(piece.place, Place::Replaced { .. }) => reasons.push(Reason::Dead),
            None => {}
        }

        for reason in reasons {
            self.add(reason, piece.bytes);
        }
    }

    /// The reasons that keep everything after some point of the log, and so keep `piece`.
    fn pins_of(&self, piece: Piece) -> Vec<Reason<'a>> {
        let HoldSurvey { inputs, oldest_snapshot, transaction, .. } = self.survey;
        let mut reasons = Vec::new();

        if let Place::Log { index } | Place::Replaced { index } = piece.place
            && let Some((id, first)) = transaction
            && index >= *first
        {
            reasons.push(Reason::Transaction { id });
        }

        if let Place::Replaced { index } = piece.place {
            let followers = inputs.followers.iter().filter(|(_, after)| index > *after);
            reasons.extend(followers.map(|(node, _)| Reason::Follower { node }));
            if inputs.uploaded.is_some_and(|after| index > after) {
                reasons.push(Reason::Bucket);
            }
        } else if let Some((name, offset)) = oldest_snapshot
            && piece.keeper.is_some()
            && piece.log_end > *offset
        {
            reasons.push(Reason::Snapshot { name });
        }
        reasons
    }

    /// Why `keeper` has not let go of `piece`; `None` if [`Sums::pins_of`] tells that.
    fn reason_of(&self, keeper: Keeper, piece: Piece) -> Option<Reason<'a>> {
        let stop = self.survey.inputs.retention_stop.as_ref().filter(|stop| piece.log_end <= stop.wanted);
        let overdue = stop.map(|stop| Reason::Retention { name: &stop.name });

        match keeper {
            Keeper::Snapshot => None,
            Keeper::Log => overdue.or(Some(Reason::Log)),
            Keeper::Forks(id) => Some(Reason::Forks { topic: self.topic_of(self.streams.get(&id)?) }),
            Keeper::Stream(id) => {
                let stream = *self.streams.get(&id)?;
                let follows_log = stream.retention() == StreamRetention::default() && !stream.is_hidden();
                overdue.filter(|_| follows_log).or_else(|| Some(self.reason_in(stream, piece.stream_end)))
            }
        }
    }

    /// Why `stream` keeps the record before its offset `end`.
    fn reason_in(&self, stream: &'a Stream, end: u64) -> Reason<'a> {
        if let Some(target) = target_of(&stream.info.name).and_then(|id| self.streams.get(&id)) {
            return Reason::Scheduled { topic: self.topic_of(target) };
        }

        let topic = self.topic_of(stream);
        match self.survey.consumers.get(&stream.info.id) {
            Some(Consumer { offset, cursor: Some(cursor) }) if end > *offset => Reason::Cursor { topic, cursor },
            Some(Consumer { offset, cursor: None }) if end > *offset => Reason::Unread { topic },
            Some(_) if stream.retention().keep == Keep::UntilRead => Reason::Dead,
            _ if stream.is_compacted() => Reason::Compacted { topic },
            _ => Reason::Stream { topic },
        }
    }

    fn topic_of(&self, stream: &'a Stream) -> &'a str {
        let (topic, partition) = split_partition(&stream.info.name);
        if self.partitions.get(topic).is_some_and(|count| partition < *count) { topic } else { &stream.info.name }
    }

    fn into_holds(self) -> Vec<Hold> {
        let mut sums = Vec::from_iter(self.bytes.into_iter().map(|(reason, bytes)| (reason, bytes as u64)));
        sums.sort_by_key(|(_, bytes)| Reverse(*bytes));

        let mut holds = Vec::new();
        for (reason, bytes) in sums {
            if matches!(reason, Reason::Retention { .. }) || (bytes > 0 && holds.len() < HOLDS_MAX) {
                holds.push(reason.hold(bytes, &self.survey.inputs));
            }
        }
        holds
    }
}
