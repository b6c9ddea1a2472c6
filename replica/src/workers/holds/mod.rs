//! Lists the *holds*: the reasons why data stays on this node's disk, each with its size.
//!
//! The reasons come from the code that frees space: `LiveRecords` says who keeps a record,
//! `Slowest` which cursor keeps it, and `retention/stop.rs` what has stopped retention. The sizes
//! come from the disk, and are summed up by topic.
//!
//! | step | needs | takes |
//! |---|---|---|
//! | [`Replica::hold_inputs`] | the replica | constant time |
//! | `HoldSurvey::of` | the tables | time in proportion to the streams and their cursors |
//! | [`HoldSurvey::run`] | the disk | a bounded number of reads |

mod reasons;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use graven_protocol::space::Hold;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::topics::split_partition;
use graven_raft::{Index, NodeId};

use self::reasons::{Overlap, Reason, unlisted};
use crate::background::Deferred;
use crate::effect::Rejection;
use crate::features::archive::table::{ArchiveFile, FileList};
use crate::features::list::Tables;
use crate::features::retention::stop::{RetentionStop, next_stop};
use crate::features::snapshots::files::needed_by_snapshot;
use crate::features::streams::schedule::target_of;
use crate::features::streams::table::Stream;
use crate::features::work::slowest::Slowest;
use crate::features::work::table::StreamCursors;
use crate::id_map::IdMap;
use crate::offsets::{LogOffset, StreamOffset};
use crate::replica::Replica;
use crate::workers::archive::footprint::{self, Dead, Piece, Place};
use crate::workers::archive::live::{LiveReason, LiveRecords};
use crate::workers::archive::reader::RecordReader;

const HOLDS_MAX: usize = 20;
/// How many of a stream's slowest consumers are reported as reasons why its data stays on the disk.
const CONSUMERS_MAX: usize = 4;
/// The same bytes may stay on the disk for two reasons (an [`Overlap`]). The report warns of the
/// second reason only if it applies to at least this percentage of the bytes.
const OVERLAP_PERCENT_MIN: u64 = 10;

/// The replica's in-memory state, as an input to the report on why data stays on the disk. The
/// report's other inputs come from the tables and from the disk.
#[derive(Debug, Clone)]
pub struct HoldInputs {
    pub(super) retention_stop: Option<RetentionStop>,
    /// Whether the disks are so full that the leader accepts only trims and drops.
    pub(super) is_full: bool,
    pub(super) takes_tombstones: bool,
    /// Whether so little room is left that the log should be archived early.
    has_disk_pressure: bool,
    pub(super) has_state_machine: bool,
    /// The name of each follower that is catching up, and the entry after which it needs the log.
    followers: Vec<(String, Index)>,
    /// The index up to which the log is known to need no upload to the bucket; `None` without a
    /// bucket.
    uploaded: Option<Index>,
    /// The size of the archive's files that are on this disk.
    archive_bytes: u64,
    checkpoint_bytes: u64,
    /// The size of deleted segments that readers still map.
    unlinked_bytes: u64,
}

/// A copy of the state that explains why data stays on the disk. Another thread can build the
/// report from this copy, with [`HoldSurvey::run`].
#[derive(Debug)]
pub struct HoldSurvey {
    inputs: HoldInputs,
    streams: Vec<Arc<Stream>>,
    last_id: u64,
    first_offset: LogOffset,
    expired_before: LogOffset,
    list: Arc<FileList>,
    /// The size of the newest archive files that stay on the disk after their upload.
    local_bytes: u64,
    /// The slowest consumers of each stream that keeps its records until they are read.
    consumers: IdMap<Vec<Consumer>>,
    /// The log offset at which retention would be blocked again if its current obstacle were
    /// removed. See [`next_stop`].
    next_stop: Option<LogOffset>,
    /// The name of each snapshot, and the size of its files.
    snapshots: Vec<(String, u64)>,
    /// The snapshot with the lowest offset, and that offset.
    oldest_snapshot: Option<(String, LogOffset)>,
    /// The oldest unfinished transaction, and its first entry.
    transaction: Option<(String, Index)>,
}

#[derive(Debug)]
struct Consumer {
    offset: StreamOffset,
    kind: ConsumerKind,
}

#[derive(Debug)]
enum ConsumerKind {
    Cursor(String),
    /// A Kafka group without members.
    IdleGroup(String),
    /// Any other consumer that has no cursor in the stream yet.
    Awaited,
}

impl Consumer {
    /// The slowest consumers of `stream`, the slowest first.
    fn slowest_of(stream: &Stream, slowest: &Slowest<'_>, cursors: &StreamCursors) -> Vec<Consumer> {
        let id = stream.info.id;
        // Deleting a group frees nothing in a stream that waits for its first consumer.
        if !cursors.has_consumer(id) {
            return vec![Consumer { offset: StreamOffset::ZERO, kind: ConsumerKind::Awaited }];
        }

        let mut consumers = Vec::new();
        for (name, row) in cursors.of_stream(id, "") {
            let is_idle = cursors.is_of_idle_group(id, name, row);
            let kind = if is_idle { ConsumerKind::IdleGroup } else { ConsumerKind::Cursor };
            consumers.push(Consumer { offset: row.offset(), kind: kind(name.to_owned()) });
        }
        for name in slowest.awaited_groups(stream) {
            if cursors.groups().get(name).is_some_and(|group| !group.has_members()) {
                consumers.push(Consumer { offset: StreamOffset::ZERO, kind: ConsumerKind::IdleGroup(name.to_owned()) });
            }
        }

        let offset = slowest.of(id);
        if consumers.iter().all(|known| known.offset != offset) {
            consumers.push(Consumer { offset, kind: ConsumerKind::Awaited });
        }

        consumers.sort_by_key(|known| known.offset);
        consumers.truncate(CONSUMERS_MAX);
        consumers
    }
}

impl Replica {
    /// Captures the state outside the tables that explains why data stays on the disk. The result
    /// becomes part of a `HoldSurvey`.
    #[must_use]
    pub fn hold_inputs(&self) -> HoldInputs {
        let follower = |(node, index): (NodeId, Index)| Some((self.members()?.by_id(node.0)?.name.clone(), index));
        HoldInputs {
            retention_stop: self.retention_stop().cloned(),
            is_full: self.ctx.no_room() == Some(Rejection::DiskFull),
            takes_tombstones: self.ctx.space.takes_tombstones(),
            has_disk_pressure: self.ctx.space.has_disk_pressure(),
            has_state_machine: self.ctx.keeps_log_for_machine(),
            followers: self.pins.iter().filter_map(follower).collect(),
            uploaded: self.checkpoints.hold.map(|hold| hold.after),
            archive_bytes: self.ctx.space.archive_bytes,
            checkpoint_bytes: self.checkpoints.bytes_on_disk(),
            unlinked_bytes: self.ctx.space.disk.unlinked,
        }
    }

    /// Captures the state that is needed to list the holds (the reasons why data stays on the
    /// disk). Takes time in proportion to the number of streams.
    #[must_use]
    pub fn hold_survey(&self) -> HoldSurvey {
        self.deferred_hold_survey()()
    }

    /// Returns a closure that captures the state needed to report why data stays on the disk.
    /// Unlike [`Replica::hold_survey`], this call is fast: the streams are visited only when the
    /// closure runs.
    #[must_use]
    pub fn deferred_hold_survey(&self) -> Deferred<HoldSurvey> {
        let inputs = self.hold_inputs();
        let tables = self.tables.share();
        Box::new(move || HoldSurvey::of(&tables, inputs))
    }
}

impl HoldSurvey {
    pub(crate) fn of(tables: &Tables, inputs: HoldInputs) -> HoldSurvey {
        let cursors = tables.stream_cursors.visible();
        let slowest = Slowest::new(&tables.streams, cursors);
        let consumers = |stream: &Stream| (stream.info.id, Consumer::slowest_of(stream, &slowest, cursors));
        let queues = tables.streams.all().filter(|stream| stream.is_kept_until_read());

        let snapshots = tables.snapshots.visible().iter().map(|(name, named)| {
            (name.to_owned(), [named.current, named.offered].iter().flatten().map(|snapshot| snapshot.bytes).sum())
        });
        let ids = tables.transactional_ids.latest();
        let next_stop = inputs.retention_stop.as_ref().and_then(|stop| next_stop(tables, stop));

        HoldSurvey {
            inputs,
            streams: tables.streams.all().cloned().collect(),
            last_id: tables.streams.last_id(),
            first_offset: tables.trims.visible().first_offset,
            expired_before: tables.expiry.visible().before,
            list: Arc::clone(tables.archive.visible().list()),
            local_bytes: u64::MAX,
            consumers: queues.map(|stream| consumers(stream)).collect(),
            next_stop,
            snapshots: snapshots.collect(),
            oldest_snapshot: needed_by_snapshot(tables),
            transaction: ids.holder().map(|(id, _)| id.to_owned()).zip(ids.first_needed()),
        }
    }

    /// Limits the total size of the archive files that stay on the disk after their upload to the
    /// bucket. The newest files stay. By default there is no limit, and all files stay.
    #[must_use]
    pub fn with_local_bytes(self, local_bytes: u64) -> HoldSurvey {
        HoldSurvey { local_bytes, ..self }
    }

    /// Lists the reasons why data stays on the disk, each with its measured size. Returns the
    /// largest in descending order, followed by the sum of the others. A topic or snapshot that
    /// blocks retention is listed even if its size is small. Blocks on the disk.
    #[must_use]
    pub fn run(&self, records: &RecordReader) -> Vec<Hold> {
        let live = LiveRecords::returned_by(&self.streams, self.last_id)
            .trimmed(self.first_offset)
            .keeping(self.oldest_snapshot.as_ref().map_or(LogOffset::MAX, |(_, offset)| *offset))
            .expiring(self.expired_before);

        let mut sums = Sums::new(self);
        let front = self.list.front().max(self.first_offset);
        let mut visit = |piece: Piece| sums.add_piece(piece, &live);
        footprint::of_log(records.log(), &live, front, &mut visit);
        footprint::of_files(records, &self.local_files().kept, &live, Dead::WithLive, &mut visit);
        sums.into_holds()
    }

    /// Infers which archive files are on this disk. A node evicts only uploaded files, oldest
    /// first.
    fn local_files(&self) -> LocalFiles<'_> {
        let mut files = LocalFiles { kept: Vec::new(), waiting_bytes: 0 };
        let mut bytes = 0;
        for file in self.list.newest_first() {
            bytes += file.bytes;
            let is_uploaded = self.list.home_of(file).is_some();
            if !is_uploaded && bytes > self.local_bytes {
                files.waiting_bytes += file.bytes;
            } else if !is_uploaded || bytes <= self.inputs.archive_bytes {
                files.kept.push(file);
            }
        }
        files
    }
}

/// The archive files on a node's disk.
struct LocalFiles<'a> {
    /// The files that the node keeps on its disk even when the bucket has a copy.
    kept: Vec<&'a ArchiveFile>,
    /// The size of the files that stay only until they are uploaded.
    waiting_bytes: u64,
}

/// Adds up the disk usage by `Reason`: why the data cannot be deleted yet.
struct Sums<'a> {
    survey: &'a HoldSurvey,
    streams: IdMap<&'a Stream>,
    /// The number of partitions of each topic that has several.
    partitions: HashMap<&'a str, u32>,
    /// Whether the log's segments stay on the disk only because uploads to the bucket lag.
    /// Otherwise their records would be archived, uploaded and deleted from the disk.
    awaits_uploads: bool,
    bytes: BTreeMap<Reason<'a>, f64>,
    /// For each reason why data stays on the disk: how much of that data would stay anyway, for
    /// each second reason.
    overlaps: BTreeMap<Reason<'a>, BTreeMap<Overlap, f64>>,
}

impl<'a> Sums<'a> {
    /// Creates the totals of disk usage, and adds the sizes that are known without reading the
    /// disk.
    fn new(survey: &'a HoldSurvey) -> Sums<'a> {
        let HoldSurvey { inputs, streams, .. } = survey;
        let waiting_bytes = survey.local_files().waiting_bytes;
        let topics = streams.iter().filter(|stream| stream.partitions() > 1);
        let mut sums = Sums {
            survey,
            streams: streams.iter().map(|stream| (stream.info.id, &**stream)).collect(),
            partitions: topics.map(|topic| (topic.info.name.as_str(), topic.partitions())).collect(),
            awaits_uploads: waiting_bytes > 0 && inputs.has_disk_pressure,
            bytes: BTreeMap::new(),
            overlaps: BTreeMap::new(),
        };

        sums.add(Reason::Bucket, waiting_bytes as f64);
        sums.add(Reason::Checkpoints, inputs.checkpoint_bytes as f64);
        sums.add(Reason::Readers, inputs.unlinked_bytes as f64);
        for (name, bytes) in &survey.snapshots {
            sums.add(Reason::Snapshot { name }, *bytes as f64);
        }
        if let Some(stop) = &inputs.retention_stop {
            sums.add(Reason::Retention { name: &stop.name }, 0.0);
        }
        sums
    }

    fn add(&mut self, reason: Reason<'a>, bytes: f64) {
        *self.bytes.entry(reason).or_default() += bytes;
    }

    /// Counts `piece`, a portion of the log or archive, towards each reason why it stays on the
    /// disk. If there are several reasons, each gets the full size.
    fn add_piece(&mut self, piece: Piece, live: &LiveRecords) {
        let mut reasons = self.pins_of(piece);
        match piece.keeper {
            Some(keeper) => reasons.extend(self.reasons_of(keeper, piece)),
            None if reasons.is_empty() && !matches!(piece.place, Place::Replaced { .. }) => reasons.push(Reason::Dead),
            None => {}
        }

        let is_inherited =
            matches!(piece.keeper, Some(LiveReason::Stream(id)) if live.is_inherited(id, piece.stream_end));
        let is_stopped_again = self.survey.next_stop.is_some_and(|offset| piece.log_end > offset);
        let is_after_snapshot = reasons.iter().any(|reason| matches!(reason, Reason::Snapshot { .. }));
        let owners = reasons.iter().filter(|reason| reason.owns_records()).count();

        for reason in reasons {
            let overlap = match reason {
                Reason::Retention { .. } => is_stopped_again.then_some(Overlap::Stops),
                Reason::Snapshot { .. } => (owners > 0).then_some(Overlap::Records),
                _ if !reason.owns_records() => None,
                _ if owners > 1 => Some(Overlap::Consumers),
                _ if is_inherited => Some(Overlap::Forks),
                _ => is_after_snapshot.then_some(Overlap::Snapshot),
            };

            self.add(reason, piece.bytes);
            if let Some(overlap) = overlap {
                *self.overlaps.entry(reason).or_default().entry(overlap).or_default() += piece.bytes;
            }
        }
    }

    /// Lists what prevents the deletion of `piece`, a portion of the log or archive. Considers only
    /// what needs the whole log after some point: a transaction, a follower, the bucket or a
    /// snapshot.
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

    /// Lists why the live records in `piece`, a portion of the log or archive, stay on the disk.
    /// `keeper` says who needs the records. The list is empty for a snapshot, which
    /// [`Sums::pins_of`] reports.
    fn reasons_of(&self, keeper: LiveReason, piece: Piece) -> Vec<Reason<'a>> {
        if self.awaits_uploads && matches!(piece.place, Place::Log { .. }) {
            return vec![Reason::Bucket];
        }

        let stop = self.survey.inputs.retention_stop.as_ref().filter(|stop| piece.log_end <= stop.wanted);
        let overdue = stop.map(|stop| Reason::Retention { name: &stop.name });

        match keeper {
            LiveReason::Snapshot => Vec::new(),
            LiveReason::Log => vec![overdue.unwrap_or(Reason::Log)],
            LiveReason::Forks(id) => {
                let Some(&source) = self.streams.get(&id) else { return Vec::new() };
                vec![Reason::Forks { topic: self.topic_of(source) }]
            }
            LiveReason::Stream(id) => {
                let Some(&stream) = self.streams.get(&id) else { return Vec::new() };
                let follows_log = stream.retention() == StreamRetention::default() && !stream.is_hidden();
                match overdue {
                    Some(reason) if follows_log => vec![reason],
                    _ => self.reasons_in(stream, piece.stream_end),
                }
            }
        }
    }

    /// The reasons why `stream` keeps the record just before the stream offset `end`.
    fn reasons_in(&self, stream: &'a Stream, end: StreamOffset) -> Vec<Reason<'a>> {
        if let Some(target) = target_of(&stream.info.name).and_then(|id| self.streams.get(&id)) {
            return vec![Reason::Scheduled { topic: self.topic_of(target) }];
        }

        let topic = self.topic_of(stream);
        let survey: &'a HoldSurvey = self.survey;
        let consumers = survey.consumers.get(&stream.info.id);
        let mut reasons = Vec::new();
        for consumer in consumers.into_iter().flatten().filter(|consumer| end > consumer.offset) {
            reasons.push(match &consumer.kind {
                ConsumerKind::Cursor(cursor) => Reason::Cursor { topic, cursor },
                ConsumerKind::IdleGroup(group) => Reason::IdleGroup { topic, group },
                ConsumerKind::Awaited => Reason::Unread { topic },
            });
        }

        if reasons.is_empty() {
            reasons.push(match consumers {
                Some(_) if stream.retention().keep == Keep::UntilRead => Reason::Dead,
                _ if stream.is_compacted() => Reason::Compacted { topic },
                _ => Reason::Stream { topic },
            });
        }
        reasons
    }

    /// The name of a fork that inherits records of `topic`.
    fn fork_of(&self, topic: &str) -> Option<&'a str> {
        let survey: &'a HoldSurvey = self.survey;
        let is_in_topic = |id: u64| self.streams.get(&id).is_some_and(|&source| self.topic_of(source) == topic);
        let mut streams = survey.streams.iter().filter(|stream| !stream.info.is_dropped);
        let fork = streams.find(|stream| stream.sources().iter().any(|source| is_in_topic(source.id)))?;
        Some(fork.info.name.as_str())
    }

    fn topic_of(&self, stream: &'a Stream) -> &'a str {
        let (topic, partition) = split_partition(&stream.info.name);
        if self.partitions.get(topic).is_some_and(|count| partition < *count) { topic } else { &stream.info.name }
    }

    fn into_holds(self) -> Vec<Hold> {
        let mut sums = Vec::from_iter(self.bytes.iter().map(|(reason, bytes)| (*reason, *bytes as u64)));
        sums.sort_by_key(|(_, bytes)| Reverse(*bytes));

        let mut holds = Vec::new();
        let mut smaller = Vec::new();
        for (reason, bytes) in sums {
            if matches!(reason, Reason::Retention { .. }) || (bytes > 0 && holds.len() < HOLDS_MAX) {
                holds.push(self.hold(reason, bytes));
            } else if bytes > 0 {
                smaller.push(bytes);
            }
        }

        if !smaller.is_empty() {
            holds.push(unlisted(smaller.len(), smaller.iter().sum()));
        }
        holds
    }

    fn hold(&self, reason: Reason<'a>, bytes: u64) -> Hold {
        let mut hold = reason.hold(bytes, &self.survey.inputs);
        if let Reason::Forks { topic } = reason
            && let Some(fork) = self.fork_of(topic)
        {
            hold.name = format!("{}, such as {fork}", hold.name);
        }

        for (overlap, &shared_bytes) in self.overlaps.get(&reason).into_iter().flatten() {
            let percent = (shared_bytes * 100.0 / bytes.max(1) as f64).round().min(100.0) as u64;
            if percent >= OVERLAP_PERCENT_MIN {
                hold.remedy.push_str(&overlap.warning(percent));
            }
        }
        hold
    }
}
