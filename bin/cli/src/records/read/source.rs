//! Finds the records that `graven read` was asked for, with or without a leader.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::select_all;
use graven_net::client::{Bounds, Client, Consistency, ConsumerBuilder, NamedStream, SubscribeOptions, Subscription};
use graven_node::render::range::From;
use graven_protocol::archive::{Compacted, DescribeCompacted, DescribeLocalCompacted};
use graven_protocol::stream_retention::DescribeLocalStream;

use super::Read;
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{note, warn};

/// Whether the read fails without a leader, or takes one node's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leader {
    Required,
    Optional,
}

/// The log, stream or set of streams to read, as it was when the command began.
pub(super) struct Source<'a> {
    pub(super) client: &'a Client,
    pub(super) args: &'a Read,
    /// The stream or topic, and its id; `None` when the whole log, or all streams with a name
    /// prefix, are read.
    stream: Option<(NamedStream, u64)>,
    /// May begin before the first record that is not trimmed, unless there is no leader.
    pub(super) offsets: Range<u64>,
    /// The node to ask, if `--node` is given or if the cluster has no leader.
    pub(super) node: Option<String>,
    pub(super) has_leader: bool,
}

impl<'a> Source<'a> {
    pub(super) async fn find(
        client: &'a Client,
        args: &'a Read,
        leader: Leader,
        global: &Global,
    ) -> CliResult<Source<'a>> {
        let confirmed = Source::confirmed(client, args);
        if leader == Leader::Required {
            return confirmed.await;
        }
        if let Some(found) = unless_leaderless(confirmed, client, global).await {
            return found;
        }

        let bounds = client.bounds(Consistency::Local, args.node.as_deref()).await?;
        let node = bounds.node;
        let mut offsets = bounds.first_offset..bounds.next_offset;
        let mut stream = None;
        if let Some(named) = named_stream(client, args) {
            let name = named.name();
            let message = format!("no leader answers, and {node} knows no stream {name:?}");
            let details = client.run_at(&node, &DescribeLocalStream(name.to_owned())).await?;
            let details = details.ok_or_else(|| Failure::new(ErrorCode::Unavailable, message))?;
            if !args.is_set() {
                offsets = details.first_offset..details.info.next_offset;
            }
            stream = Some((named, details.info.id));
        }

        note(
            global,
            format_args!("no leader answers; reading the records that {node} knows to be committed, there may be more"),
        );
        // Read from the node that reported these offsets: without a leader, the other nodes may
        // never learn that those records are committed.
        Ok(Source { client, args, stream, offsets, node: Some(node), has_leader: false })
    }

    /// Looks up the range of existing offsets with a linearizable read, which needs a leader.
    async fn confirmed(client: &'a Client, args: &'a Read) -> CliResult<Source<'a>> {
        let mut source =
            Source { client, args, stream: None, offsets: 0..0, node: args.node.clone(), has_leader: true };
        if let Some(stream) = named_stream(client, args) {
            let found = if args.is_set() { stream.info().await } else { stream.info_of_one_stream().await.map(Some) };
            let info = match found {
                Err(error) if error.code() == ErrorCode::NotFound && args.partition.is_none() => None,
                found => found?,
            };
            let info = info.ok_or_else(|| crate::records::streams::unknown(stream.name()))?;
            source.stream = Some((stream, info.id));
            source.offsets = 0..info.next_offset;
        }
        if source.stream.is_none() || args.is_set() {
            source.offsets = 0..confirmed_bounds(client, args).await?.next_offset;
        }
        Ok(source)
    }

    /// Whether streams are read rather than the whole log.
    pub(super) fn has_streams(&self) -> bool {
        self.stream.is_some() || self.args.is_set()
    }

    pub(super) async fn subscribe(&self, mut options: SubscribeOptions) -> CliResult<Subscription> {
        options.stream_id = self.stream.as_ref().map(|(_, id)| *id);
        Ok(match (&self.stream, &self.args.prefix) {
            (Some((topic, _)), _) if self.args.is_set() => self.client.subscribe_topic(topic.name(), options).await?,
            (Some((stream, _)), _) => stream.subscribe_with(options).await?,
            (None, Some(prefix)) => self.client.subscribe_prefix(prefix, options).await?,
            (None, None) => self.client.subscribe_with(options).await?,
        })
    }

    pub(super) fn consumer(&self) -> ConsumerBuilder {
        match &self.stream {
            Some((topic, _)) if self.args.is_set() => self.client.topic_consumer(topic.name()),
            Some((stream, _)) => stream.consumer(),
            None => self.client.consumer(),
        }
    }

    /// Prints a note if `--from -N` counts offsets that compaction has emptied. Best effort.
    pub(super) async fn note_counted_gaps(&self, global: &Global) {
        if let (From::Last(count @ 2..), Some((stream, _))) = (self.args.from, &self.stream)
            && !self.args.is_set()
            && self.compacted().await.is_some()
        {
            let name = stream.name();
            note(
                global,
                format_args!("--from -{count} counts the gaps of the compacted stream {name:?} too; --topic does not"),
            );
        }
    }

    /// Warns if compaction has advanced past the offset `end`, where the read stopped. Records that
    /// the read should have returned may then have been removed. Best effort.
    pub(super) async fn warn_replaced_beyond(&self, end: u64) {
        if self.compacted().await.is_some_and(|compacted| compacted.end > end) {
            warn("compaction has passed --until, so keys that have later values may be missing");
        }
    }

    /// How far compaction has got; `None` if no stream is compacted, or if that is unknown.
    async fn compacted(&self) -> Option<Compacted> {
        let question = match (&self.stream, &self.args.prefix) {
            (Some((topic, _)), _) if self.args.is_set() => DescribeCompacted::Topic(topic.name().to_owned()),
            (Some((stream, _)), _) => DescribeCompacted::Stream(stream.name().to_owned()),
            (None, prefix) => DescribeCompacted::Prefix(prefix.clone()?),
        };

        let reply = match &self.node {
            Some(node) if !self.has_leader => self.client.run_at(node, &DescribeLocalCompacted(question)).await,
            _ => self.client.run(&question).await,
        };
        reply.ok()?
    }
}

/// The stream or partition to read, or partition 0 of the topic.
fn named_stream(client: &Client, args: &Read) -> Option<NamedStream> {
    match (&args.topic, args.partition) {
        (Some(topic), Some(number)) => Some(client.partition(topic, number)),
        (topic, _) => topic.as_ref().or(args.stream.as_ref()).map(|name| client.stream(name)),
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
