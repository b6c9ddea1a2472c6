//! `DescribeCluster`, `DescribeQuorum`, `DescribeLogDirs` and `DescribeProducers`: the requests
//! with which consoles and exporters inspect a cluster.
//!
//! Every caller may see the nodes, as in `graven status`, and each caller sees the topics that it
//! may read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use graven_net::task;
use graven_net::tls::Access;
use graven_node::handle::LastAnswer;
use graven_protocol::ClusterStatus;
use graven_replica::features::streams::table::Stream;

use super::brokers::{await_leader, voters};
use super::metadata::NO_OPERATIONS;
use crate::connection::session::{METADATA_TOPIC, Session, is_topic_name};
use crate::errors::Code;
use crate::offsets::by_time::Surveys;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// Cached results for the requests that inspect the cluster. The cache bounds the load on the nodes
/// and the disk, however many callers ask.
#[derive(Debug, Default)]
pub(crate) struct Inspections {
    pub(crate) surveys: Surveys,
    status: LastAnswer<(), Arc<ClusterStatus>>,
    space: LastAnswer<(), Option<DiskSpace>>,
}

#[derive(Debug, Clone, Copy)]
struct DiskSpace {
    total_bytes: u64,
    free_bytes: u64,
}

pub(crate) async fn cluster(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let has_operations = from.bool()?;
    let endpoints = from.since(1, Reader::i8)?.unwrap_or(BROKERS);
    if endpoints != BROKERS {
        let code = if endpoints == CONTROLLERS { Code::MismatchedEndpointType } else { Code::UnsupportedEndpointType };
        to.throttle_since(0).error(&Err::<(), _>(code.because("graven has only the endpoints of brokers")));
        to.i8(BROKERS).string("").i32(-1).len(0).i32(NO_OPERATIONS);
        return Ok(());
    }

    let node = &session.port.node;
    let cluster = session.port.brokers.cluster(node).await;
    to.throttle_since(0).error(&Ok(())).since(1, |to| to.i8(BROKERS));
    to.string(&format!("{:032x}", node.identity().cluster)).i32(cluster.serving.unwrap_or(-1));
    to.array(&cluster.brokers, |to, broker| {
        to.i32(broker.id).string(&broker.host).i32(broker.port.into()).nullable_string(broker.rack.as_deref())
    });
    to.i32(if has_operations { operations(session) } else { NO_OPERATIONS });
    Ok(())
}

/// The caller's rights to the cluster, with one bit for each of Kafka's ACL operations.
fn operations(session: &Session) -> i32 {
    let create = 1 << 5;
    let describe = 1 << 8;
    let describe_configs = 1 << 10;
    let idempotent_write = 1 << 12;

    let writes = match (session.service.may_write(), &session.service.caller.scope) {
        (Err(_), _) => 0,
        (Ok(()), Some(_)) => idempotent_write,
        (Ok(()), None) => idempotent_write | create,
    };
    describe | describe_configs | writes
}

/// Reports the Raft log as Kafka's metadata log: terms are epochs, and indexes are offsets.
pub(crate) async fn quorum(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = from.topics(|_| Ok(()))?;
    let node = &session.port.node;
    // Accept only a request that names partition 0 of Kafka's metadata topic, exactly once. The
    // answer for a partition lists all nodes, so repeating the partition would inflate the
    // response.
    if topics != [(METADATA_TOPIC, vec![(0, ())])] {
        to.i16(0)
            .topics(topics, |to, ()| to.i16(Code::UnknownTopicOrPartition as i16).i32(0).i32(0).i64(0).len(0).len(0));
        return Ok(());
    }

    await_leader(node).await;
    let status = session.port.inspections.status.get((), FRESH, async { Arc::new(node.cluster_status().await) }).await;
    let leader = status.nodes.iter().find(|member| Some(&member.name) == status.leader.as_ref());
    let number = |number: Option<u64>| number.map_or(-1, u64::cast_signed);
    let voters = voters(&node.members().borrow());
    let replicas = status.nodes.iter().map(|member| (number(member.id) as i32, number(member.durable_index)));
    let (voters, learners): (Vec<_>, Vec<_>) = replicas.partition(|(id, _)| voters.contains(id));

    to.i16(0).topics(topics, |to, ()| {
        to.code(&leader.ok_or(Code::NotLeaderOrFollower)).i32(number(leader.and_then(|leader| leader.id)) as i32);
        to.i32(number(leader.and_then(|leader| leader.term)) as i32)
            .i64(number(leader.and_then(|leader| leader.commit_index)));
        for replicas in [&voters, &learners] {
            // The last fetch time and the last caught-up time of each replica are reported as
            // unknown.
            to.array(replicas, |to, (id, end)| to.i32(*id).i64(*end).since(1, |to| to.i64(-1).i64(-1)));
        }
        to
    });
    Ok(())
}

/// Answers `DescribeLogDirs` with a single directory that holds all partitions. A partition's size
/// is the total size of its retained records.
pub(crate) async fn log_dirs(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let named = from.nullable_array(|from| Ok((from.string()?, from.values(Reader::i32)?)))?;
    let Session { port, service, .. } = session;
    let mut topics = Vec::new();
    // Best effort: if this node cannot catch up, it answers with the sizes that it knows.
    let _ = session.lookup().catch_up().await;

    let sizes =
        |partitions: Vec<Arc<Stream>>| (0..).zip(partitions).map(|(number, stream)| (number, stream.kept_bytes()));
    if let Some(named) = named {
        let mut wanted: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
        for (name, numbers) in named.into_iter().filter(|(name, _)| is_topic_name(name)) {
            wanted.entry(name).or_default().extend(numbers);
        }
        for (name, numbers) in wanted {
            let all = sizes(service.all_partitions(name, Access::Read).await.unwrap_or_default());
            topics.push((name.to_owned(), all.filter(|(number, _)| numbers.contains(number)).collect::<Vec<_>>()));
        }
    } else {
        for topic in service.cached_streams(is_topic_name).await.unwrap_or_default() {
            let name = topic.info.name.clone();
            let all = match topic.partitions() {
                1 => vec![topic],
                _ => service.all_partitions(&name, Access::Read).await.unwrap_or_default(),
            };
            topics.push((name, sizes(all).collect()));
        }
    }
    topics.retain(|(_, partitions)| !partitions.is_empty());

    let space = if to.version >= 4 { disk_space(session).await } else { None };
    // Restricted callers do not see the real path of the data directory.
    let path =
        if service.caller.scope.is_some() { "data".into() } else { port.node.config().data_dir.to_string_lossy() };
    to.throttle_since(0).since(3, |to| to.i16(0)).array([topics], |to, topics| {
        let lag = 0;
        let is_future = false;
        to.i16(0).string(&path).topics(topics, |to, bytes| to.i64(bytes.cast_signed()).i64(lag).bool(is_future));
        let [total, free] = space.map_or([-1; 2], |space| [space.total_bytes, space.free_bytes].map(u64::cast_signed));
        to.since(4, |to| to.i64(total).i64(free))
    });
    Ok(())
}

/// The disk's size and free space; `None` if the disk does not answer in time.
async fn disk_space(session: &Session) -> Option<DiskSpace> {
    let node = session.port.node.clone();
    let ask = async {
        let storage = task::spawn_blocking(move || node.storage());
        let storage = tokio::time::timeout(DISK_TIMEOUT, storage).await.ok()?.ok()?;
        Some(DiskSpace { total_bytes: storage.total_bytes, free_bytes: storage.free_bytes })
    };
    session.port.inspections.space.get((), SPACE_FRESH, ask).await
}

pub(crate) async fn producers(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut topics: ByTopic<'_, Result<u64, Code>> = Vec::new();
    let mut lookup = session.lookup();
    for (name, numbers) in from.array(|from| Ok((from.string()?, from.values(Reader::i32)?)))? {
        let mut streams = Vec::new();
        for number in numbers {
            let found = lookup.find_current(name, number, Access::Read).await;
            streams.push((number, found.map(|partition| partition.stream.info.id).map_err(Code::from)));
        }
        topics.push((name, streams));
    }

    let ids = topics.iter().flat_map(|(_, streams)| streams).filter_map(|(_, id)| id.ok()).collect();
    let mut all = session.port.node.kafka_producers(ids).await;
    to.throttle_since(0).topics(topics, |to, id| {
        // If the request lists a partition more than once, the repetitions get an empty list. This
        // bounds the response size.
        let found = id.and_then(|id| match &mut all {
            Ok(all) => Ok(all.remove(&id)),
            Err(_) => Err(Code::NotLeaderOrFollower),
        });
        to.code(&found).nullable_string(None).array(found.ok().flatten().unwrap_or_default(), |to, producer| {
            to.i64(producer.id.cast_signed()).i32(producer.epoch as i32).i32(producer.last_sequence as i32);
            // Write -1 (unknown) for the last batch's timestamp, the coordinator epoch, and the
            // start offset of an open transaction.
            to.i64(-1).i32(-1).i64(-1)
        })
    });
    Ok(())
}

/// Kafka's codes for endpoint types.
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;
/// How long the status of the cluster is cached.
const FRESH: Duration = Duration::from_millis(250);
/// How long the free disk space is cached. This also limits how often a hung disk can block a
/// thread.
const SPACE_FRESH: Duration = Duration::from_secs(5);
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
