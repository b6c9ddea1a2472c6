//! Finds the records that `graven read` was asked for, with or without a leader.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::select_all;
use graven_net::client::{Bounds, Client, Consistency, Item, NamedStream, Start, SubscribeOptions, Subscription};
use graven_node::render::RecordId;
use graven_protocol::archive::{DescribeCompacted, DescribeLocalCompacted};
use graven_protocol::positions::{CheckPosition, ReadSource};
use graven_protocol::stream_retention::DescribeLocalStream;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::topic_work::{CountPartitions, checked_partition};
use graven_protocol::topics::partition_name;

use super::{Read, subscribe, wait};
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{note, warn};
use crate::records::cursors::topic::note_other_partitions;

/// The log, stream or set of streams to read, as it was when the command began.
pub(super) struct Source<'a> {
    client: &'a Client,
    args: &'a Read,
    /// The stream or topic, and its id; `None` when the whole log, or all streams with a name
    /// prefix, are read.
    pub(super) stream: Option<(NamedStream, u64)>,
    pub(super) offsets: Range<u64>,
    /// Whether `offsets` begins at the first record that is not trimmed. If false, the range may
    /// include trimmed records.
    pub(super) knows_first: bool,
    /// The node to ask, if `--node` is given or if the cluster has no leader.
    node: Option<String>,
    pub(super) has_leader: bool,
}

impl<'a> Source<'a> {
    pub(super) async fn find(client: &'a Client, args: &'a Read, global: &Global) -> CliResult<Source<'a>> {
        let confirmed = Source::confirmed(client, args);
        if args.linearizable || args.strict {
            return confirmed.await;
        }
        if let Some(found) = unless_leaderless(confirmed, client, global).await {
            return found;
        }

        let bounds = client.bounds(Consistency::Local, args.node.as_deref()).await?;
        let node = bounds.node;
        let mut offsets = log_offsets(args, bounds.first_offset..bounds.next_offset);
        let mut stream = None;
        if let Some(name) = args.stream.as_ref().or(args.topic.as_ref()) {
            let unknown =
                |why: &str| Failure::new(ErrorCode::Unavailable, format!("no leader answers, and {node} {why}"));
            let details = match client.run_at(&node, &DescribeLocalStream(name.clone())).await {
                Err(error) if error.failure().is_node_too_old() => {
                    return Err(unknown("is of a version that needs one to find a stream"));
                }
                found => found?.ok_or_else(|| unknown(&format!("knows no stream {name:?}")))?,
            };
            if !args.is_set() {
                offsets = details.first_offset..details.info.next_offset;
            }
            stream = Some((client.stream(name), details.info.id));
        }

        note(
            global,
            format_args!("no leader answers; reading the records that {node} knows to be committed, there may be more"),
        );
        // Read from the node that reported these offsets: without a leader, the other nodes may
        // never learn that those records are committed.
        Ok(Source { client, args, stream, offsets, knows_first: !args.is_set(), node: Some(node), has_leader: false })
    }

    /// Looks up the range of existing offsets with a linearizable read, which needs a leader.
    pub(super) async fn confirmed(client: &'a Client, args: &'a Read) -> CliResult<Source<'a>> {
        let node = args.node.clone();
        let mut source =
            Source { client, args, stream: None, offsets: 0..0, knows_first: false, node, has_leader: true };
        if let Some(name) = args.stream.as_ref().or(args.topic.as_ref()) {
            let stream = client.stream(name);
            let info = stream.info().await?.ok_or_else(|| crate::records::streams::unknown(name))?;
            source.stream = Some((stream, info.id));
            source.offsets = 0..info.next_offset;
        }
        if args.stream.is_none() {
            let bounds = confirmed_bounds(client, args).await?;
            source.offsets = log_offsets(args, bounds.first_offset..bounds.next_offset);
            source.knows_first = !args.is_set();
        }
        Ok(source)
    }

    /// Warns if the stream is only partition 0 of a topic. Best effort, and only with a leader.
    pub(super) async fn note_partitions(&self, global: &Global) {
        let Some((stream, _)) = self.stream.as_ref().filter(|_| !self.knows_first) else { return };
        let _ = tokio::time::timeout(LEADER_PATIENCE, note_other_partitions(self.client, stream.name(), global)).await;
    }

    /// Warns if a read from a time begins at the offset `from`, right after trimmed records. Their
    /// times are gone with them, so it is unknown whether the read has missed any. Best effort.
    pub(super) async fn note_trimmed_before(&self, from: u64, global: &Global) {
        let first = match &self.stream {
            _ if from == 0 || self.args.is_set() => return,
            Some((stream, _)) if !self.knows_first => {
                let Ok(Ok(Some(details))) = tokio::time::timeout(LEADER_PATIENCE, stream.details()).await else {
                    return;
                };
                details.first_offset
            }
            _ => self.offsets.start,
        };

        if from <= first {
            note(
                global,
                format_args!("the records before offset {first} were trimmed, and some may be later than --from"),
            );
        }
    }

    /// Whether streams are read rather than the whole log. Nodes report compaction only for
    /// streams.
    pub(super) fn can_check_compaction(&self) -> bool {
        self.stream.is_some() || self.args.is_set()
    }

    /// Warns if compaction has advanced past the offset `end`, where the read stopped. Records that
    /// the read should have returned may then have been removed. Best effort.
    pub(super) async fn warn_replaced_beyond(&self, end: u64) {
        let Read { stream, topic, prefix, .. } = self.args;
        let question = match (stream, topic, prefix) {
            (Some(name), ..) => DescribeCompacted::Stream(name.clone()),
            (_, Some(name), _) => DescribeCompacted::Topic(name.clone()),
            (.., Some(prefix)) => DescribeCompacted::Prefix(prefix.clone()),
            _ => return,
        };

        let reply = match &self.node {
            Some(node) if !self.has_leader => self.client.run_at(node, &DescribeLocalCompacted(question)).await,
            _ => self.client.run(&question).await,
        };
        if let Ok(Some(compacted)) = reply
            && compacted.end > end
        {
            warn("compaction has passed --until, so keys that have later values may be missing");
        }
    }

    /// Opens the subscription. For a topic, `offsets` may give the start offset of each partition.
    pub(super) async fn subscribe(
        &self,
        mut options: SubscribeOptions,
        offsets: Vec<u64>,
        global: &Global,
    ) -> CliResult<Subscription> {
        options.node.clone_from(&self.node);
        // A read that waits for new records outlasts the outage, so it only begins at that node.
        if self.args.node.is_none() && self.args.follow && !self.args.ends_at_present() {
            options.unpin_once_open();
        }
        options.stream_id = self.stream.as_ref().map(|(_, id)| *id);
        Ok(match (&self.stream, &self.args.prefix) {
            (Some((topic, _)), _) if self.args.is_set() => {
                self.client.subscribe_partitions(topic.name(), offsets, options).await?
            }
            (Some((stream, _)), _) => stream.subscribe_with(options).await?,
            (None, Some(prefix)) => self.client.subscribe_prefix(prefix, options).await?,
            (None, None) => subscribe(self.client, options, global.timeout).await?,
        })
    }

    /// Opens a read of no records, so that polling an idle stream counts as use for its time to
    /// live. Best effort.
    pub(super) async fn read_nothing(&self, global: &Global) {
        if self.stream.is_some() && self.has_leader {
            let mut options = SubscribeOptions::new(Start::Offset(self.offsets.end));
            options.until = Some(self.offsets.end);
            options.skip_trimmed = true;
            let _ = tokio::time::timeout(LEADER_PATIENCE, self.subscribe(options, Vec::new(), global)).await;
        }
    }

    /// Asks a node to confirm that `id` identifies a record of the log or streams being read. Works
    /// even if that record has been trimmed.
    pub(super) async fn check_id(&self, id: RecordId, global: &Global) -> CliResult {
        let source = match (&self.stream, &self.args.prefix) {
            (Some((topic, id)), _) if self.args.is_set() => {
                ReadSource::Set(StreamSet::Topic { name: topic.name().to_owned(), id: *id, offsets: Vec::new() })
            }
            (Some((_, id)), _) => ReadSource::Stream(*id),
            (None, Some(prefix)) => ReadSource::Set(StreamSet::Prefix(prefix.clone())),
            (None, None) => ReadSource::Log,
        };

        let check = CheckPosition { source, offset: id.offset, timestamp_ms: id.timestamp };
        let checked = match &self.node {
            Some(node) => self.client.run_at(node, &check).await,
            None => self.client.run(&check).await,
        };
        match checked {
            Err(error) if error.failure().is_node_too_old() => self.check_id_at_older_node(id, global).await,
            checked => Ok(checked?),
        }
    }

    /// Fallback for a node too old to support [`CheckPosition`]: reads the record at the offset of
    /// `id`, and compares its timestamp with that of `id`.
    async fn check_id_at_older_node(&self, id: RecordId, global: &Global) -> CliResult {
        if id.offset >= self.offsets.end {
            return Ok(id.check(None)?);
        }
        let mut options = SubscribeOptions::new(Start::Offset(id.offset));
        options.until = Some(id.offset + 1);
        options.skip_trimmed = true;
        let mut subscription = self.subscribe(options, Vec::new(), global).await?;

        loop {
            match wait(subscription.next(), Some(global.timeout), None).await?.transpose()? {
                Some(Item::Records(records)) => {
                    return Ok(id.check(records.iter().next().map(|record| record.timestamp))?);
                }
                Some(Item::Trimmed { .. }) => return self.check_skipped(id, global).await,
                Some(_) => {}
                None if self.args.is_set() => return self.check_skipped(id, global).await,
                None => return Ok(id.check(None)?),
            }
        }
    }

    /// Checks a record id whose record cannot be read, because it is trimmed, compacted or in
    /// another stream. Fails if a record at or before the id's offset has a later timestamp than
    /// the id. A restore can cause that, because offsets are then used again. The read would skip
    /// such a record.
    async fn check_skipped(&self, id: RecordId, global: &Global) -> CliResult {
        let mut options = SubscribeOptions::new(Start::Time(id.timestamp.saturating_add(1)));
        options.until = Some(id.offset + 1);
        options.skip_trimmed = true;

        let mut subscription = self.subscribe(options, Vec::new(), global).await?;
        while let Some(item) = wait(subscription.next(), Some(global.timeout), None).await?.transpose()? {
            if let Item::Records(records) = item
                && records.iter().any(|record| record.offset <= id.offset && record.timestamp > id.timestamp)
            {
                return Ok(id.check(None)?);
            }
        }
        Ok(())
    }
}

/// The bounds of the log, with every acknowledged record. If the node of `--node` lags, they come
/// from another node: the read may need only older records, or can wait for the newer ones.
async fn confirmed_bounds(client: &Client, args: &Read) -> CliResult<Bounds> {
    let elsewhere = async {
        tokio::time::sleep(LEADER_PATIENCE / 3).await;
        client.bounds(Consistency::Linearizable, None).await
    };
    tokio::select! {
        bounds = client.bounds(Consistency::Linearizable, args.node.as_deref()) => Ok(bounds?),
        Ok(bounds) = elsewhere, if args.node.is_some() && !args.linearizable => Ok(bounds),
    }
}

/// The range of log offsets to read, given the log's `bounds`. For a set of streams the range
/// starts at 0, because streams may retain records that have expired from the log.
fn log_offsets(args: &Read, bounds: Range<u64>) -> Range<u64> {
    if args.is_set() { 0..bounds.end } else { bounds }
}

/// The name of the stream that stores a topic's partition. If there is no leader, the partition
/// number is not validated.
pub(super) async fn partition(client: &Client, topic: &str, number: u32, global: &Global) -> CliResult<String> {
    let count = CountPartitions(topic.to_owned());
    match tokio::time::timeout(LEADER_PATIENCE.min(global.timeout), client.run(&count)).await {
        Ok(Ok(partitions)) => Ok(checked_partition(topic, number, partitions)?),
        Ok(Err(error)) if !matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Timeout) => Err(error.into()),
        _ => Ok(partition_name(topic, number)),
    }
}

/// Runs the lookup `confirmed`; `None` if it is unavailable because no leader answers. While a
/// leader answers, the failure has another cause, such as a node that lags, and is reported.
async fn unless_leaderless<T>(
    confirmed: impl Future<Output = CliResult<T>>,
    client: &Client,
    global: &Global,
) -> Option<CliResult<T>> {
    let leaderless = async {
        while leader_answers(client, global).await {
            tokio::time::sleep(LEADER_PATIENCE).await;
        }
    };
    let found = tokio::select! {
        found = confirmed => found,
        () = leaderless => return None,
    };

    let is_unavailable = matches!(&found, Err(Failure::Error(error)) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout));
    (!is_unavailable || leader_answers(client, global).await).then_some(found)
}

/// Whether a leader confirms a read at any node within [`LEADER_PATIENCE`]. All nodes are asked,
/// because the leader's own disk may hang.
async fn leader_answers(client: &Client, global: &Global) -> bool {
    let patience = LEADER_PATIENCE.min(global.timeout);
    let ask = async |node: Option<String>| {
        if node.is_some() {
            tokio::time::sleep(patience / 3).await;
        }
        while client.bounds(Consistency::Linearizable, node.as_deref()).await.is_err() {
            tokio::time::sleep(patience / 10).await;
        }
    };

    let nodes = client.nodes().into_iter().map(Some).chain([None]);
    tokio::time::timeout(patience, select_all(nodes.map(|node| Box::pin(ask(node))))).await.is_ok()
}

/// How long to wait for a leader before reading one node's local records instead. An election takes
/// under a second, so after this long a majority is probably down.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);
