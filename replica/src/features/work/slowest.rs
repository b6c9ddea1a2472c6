//! Finds the slowest consumer of a stream that keeps its records until they are read.
//!
//! A consumer can depend on a stream before it has a cursor there:
//!
//! | consumer | stream | kept by |
//! |---|---|---|
//! | a group's member | each partition of the topics that it subscribes to | [`Slowest::of`] |
//! | a group with a commit, even without members | each partition of that topic | [`Slowest::of`] |
//! | a cursor name in all partitions of a topic | a new partition | [`super::growth`] |
//! | a work queue with dead letters | `STREAM/failed` | [`Slowest::of`] |

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap};

use graven_protocol::ErrorCode;
use graven_protocol::topics::{partition_name, split_partition};
use graven_protocol::work::{DEAD_LETTER_PRODUCER, is_dead_letter_stream};

use super::table::StreamCursors;
use crate::effect::Rejection;
use crate::features::list::Tables;
use crate::features::streams::table::{Stream, Streams};
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// Finds the slowest consumers of streams, from a fixed state of the stream and cursor tables.
pub(crate) struct Slowest<'a> {
    streams: &'a Streams,
    cursors: &'a StreamCursors,
    /// For each topic, the consumer groups whose members subscribe to it. Built lazily.
    subscribers: OnceCell<HashMap<String, BTreeSet<&'a str>>>,
    /// A cache of [`Slowest::committers_of`], by topic.
    committers: RefCell<HashMap<String, BTreeSet<&'a str>>>,
}

impl<'a> Slowest<'a> {
    pub(crate) fn new(streams: &'a Streams, cursors: &'a StreamCursors) -> Slowest<'a> {
        Slowest { streams, cursors, subscribers: OnceCell::new(), committers: RefCell::default() }
    }

    /// The offset that all consumers of stream `id` have reached; 0 if the stream has no consumers.
    pub(crate) fn of(&self, id: u64) -> StreamOffset {
        let offset = self.cursors.slowest(id);
        let stream =
            self.streams.latest(id).filter(|stream| stream.is_kept_until_read() && offset > stream.first_offset());
        let is_awaited =
            stream.is_some_and(|stream| !self.awaited_groups(stream).is_empty() || self.awaits_redrive(stream));
        if is_awaited { StreamOffset::ZERO } else { offset }
    }

    fn has_cursor(&self, stream: &Stream, name: &str) -> bool {
        self.cursors.get(&(stream.info.id, name.to_owned())).is_some()
    }

    /// The consumer groups that read the stream's topic, but have no cursor in this stream yet.
    pub(crate) fn awaited_groups(&self, stream: &Stream) -> BTreeSet<&'a str> {
        let topic = topic_of(self.streams, stream);
        let subscribers = self.subscribers.get_or_init(|| self.subscribers_by_topic()).get(topic);
        let mut committers = self.committers.borrow_mut();
        let committers = committers.entry(topic.to_owned()).or_insert_with(|| self.committers_of(topic));

        let groups = subscribers.into_iter().flatten().chain(committers.iter()).copied();
        groups.filter(|group| !self.has_cursor(stream, group)).collect()
    }

    fn subscribers_by_topic(&self) -> HashMap<String, BTreeSet<&'a str>> {
        let mut by_topic = HashMap::<_, BTreeSet<_>>::new();
        for (name, group) in self.cursors.groups().with_members() {
            for topic in group.subscriptions() {
                by_topic.entry(topic).or_default().insert(name.as_str());
            }
        }
        by_topic
    }

    /// The consumer groups that have committed an offset in `topic`. For a group without members, a
    /// cursor that another consumer has taken over does not count. Empty for a topic with a single
    /// partition, where each such group has its cursor.
    fn committers_of(&self, topic: &str) -> BTreeSet<&'a str> {
        let cursors = self.cursors;
        let count = self.streams.latest_named(topic).map_or(0, |first| first.partitions());
        let mut names = BTreeSet::new();
        if count <= 1 {
            return names;
        }

        for partition in (0..count).filter_map(|at| self.streams.latest_named(&partition_name(topic, at))) {
            let id = partition.info.id;
            for (name, row) in cursors.of_stream(id, "") {
                let Some(group) = cursors.groups().get(name) else { continue };
                let is_own = group.is_unclaimed(id) && !row.has_workers;
                if is_own || (group.has_members() && group.offsets.contains_key(&id)) {
                    names.insert(name);
                }
            }
        }
        names
    }

    /// Whether the dead letter stream `letters` must wait for a queue to reprocess its dead
    /// letters. Several work queues can share that stream, and each reprocesses its own dead
    /// letters with a cursor there, skipping the others. If only some of the queues have a cursor
    /// yet, a trim up to those cursors would delete dead letters of the rest.
    fn awaits_redrive(&self, letters: &Stream) -> bool {
        // A queue's dead letters have the producer id `cursor NAME`, or as a fallback `cursor NAME
        // N`.
        let queues =
            || letters.producer_ids().filter_map(|id| id.strip_prefix(DEAD_LETTER_PRODUCER)?.split(' ').next());
        is_dead_letter_stream(&letters.info.name)
            && queues().any(|name| self.has_cursor(letters, name))
            && queues().any(|name| !self.has_cursor(letters, name))
    }
}

/// Checks that `by` may create or advance the cursor `name`.
///
/// If the stream deletes records once they are read, a read-only caller may move only its own
/// cursors. Nor may it become the stream's only consumer, because that would let deletion begin.
pub(crate) fn check_consumer(tables: &Tables, by: &Submitter, stream: u64, name: &str) -> Result<(), Rejection> {
    if by.may_consume || !tables.streams.latest(stream).is_some_and(|row| row.is_kept_until_read()) {
        return Ok(());
    }

    let cursors = tables.stream_cursors.latest();
    let is_allowed = match cursors.get(&(stream, name.to_owned())) {
        Some(cursor) => cursor.owner == by.owner,
        None => cursors.has_consumer(stream),
    };
    if is_allowed {
        return Ok(());
    }

    let message = format!(
        "moving the cursor {name:?} would delete records, because the stream keeps them until they are read; {} needs \
        the role append, or credentials with --read and --cursor",
        by.name
    );
    Err(Rejection::refused(ErrorCode::Forbidden, message))
}

/// The name of the topic that `stream` is a partition of; the stream's own name if it is not a
/// partition.
pub(crate) fn topic_of<'a>(streams: &Streams, stream: &'a Stream) -> &'a str {
    let (topic, partition) = split_partition(&stream.info.name);
    if streams.latest_named(topic).is_some_and(|first| partition < first.partitions()) {
        topic
    } else {
        &stream.info.name
    }
}
