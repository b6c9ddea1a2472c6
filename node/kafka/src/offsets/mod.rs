//! `ListOffsets` and `DeleteRecords`: a partition's first and end offsets, and the lookup of
//! offsets by time.

pub(crate) mod by_time;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use graven_net::tls::Access;
use graven_node::handle::{Partition, TimeQuery};
use graven_protocol::stream_retention::TrimStream;

use self::by_time::TimedOffset;
use super::errors::{Code, Error};
use super::wire::{Decoded, Reader, Writer};
use crate::connection::session::Session;
use crate::topics::settings::deletes;

/// The special timestamp values with which `ListOffsets` asks for a partition's end, its first
/// offset, and its highest timestamp.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const HIGHEST: i64 = -3;
/// How long a request for a partition's end offset waits for the partition's open transactions.
const SETTLE_MAX: Duration = Duration::from_secs(5);
/// The name suffix of the topics from which Kafka Streams restores its state.
const CHANGELOG_SUFFIX: &str = "-changelog";

/// The `ListOffsets` result for one partition.
#[derive(Debug, Clone, Copy)]
enum OffsetResult {
    At(TimedOffset),
    /// The end offset of the stream with this id, once its open transactions have finished. In
    /// Kafka, the end offset includes the records of open transactions. An application that
    /// restores its state up to the end offset must therefore see the outcome of those
    /// transactions.
    End(u64),
}

pub(crate) async fn list(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let _replica = from.i32()?;
    let reads_uncommitted = from.since(2, Reader::i8)?.unwrap_or(0) == 0;
    let deadline = Instant::now() + by_time::SCAN_TIME_MAX;

    let mut topics = Vec::new();
    let mut lookup = session.lookup();
    let mut awaited = BTreeMap::new();
    for (name, partitions) in from.topics(|from| from.since(4, Reader::i32).and_then(|_leader_epoch| from.i64()))? {
        let mut found = Vec::new();
        for (number, timestamp) in partitions {
            let find = async {
                let partition = lookup.find_current(name, number, Access::Read).await?;
                if timestamp == LATEST && reads_uncommitted {
                    // Kafka Streams reads a changelog's end offset to restore state, and must then
                    // wait for all open transactions. It also reads the offset during a rebalance.
                    // Waiting would then deadlock, because its own transaction ends only after the
                    // rebalance.
                    let restores_state =
                        name.ends_with(CHANGELOG_SUFFIX) && !session.port.coordinator.is_assigning_for(name);
                    awaited.insert(partition.stream.info.id, restores_state);
                    return Ok(OffsetResult::End(partition.stream.info.id));
                }
                offset_at(session, &partition, timestamp, deadline).await.map(OffsetResult::At)
            };
            found.push((number, find.await));
        }
        topics.push((name, found));
    }

    let ends = if awaited.is_empty() {
        Ok(BTreeMap::new())
    } else {
        session.port.node.settled_ends(awaited, (Instant::now() + SETTLE_MAX).into()).await
    };
    let unsettled = if to.version >= 5 { Code::OffsetNotAvailable } else { Code::LeaderNotAvailable };
    let end = |id| {
        let end =
            ends.as_ref().map_err(|_| Code::NotLeaderOrFollower)?.get(&id).ok_or(Code::UnknownTopicOrPartition)?;
        end.map(TimedOffset::untimed).ok_or(unsettled)
    };

    to.throttle_since(2).topics(topics, |to, found| {
        let found = found.and_then(|found| match found {
            OffsetResult::At(found) => Ok(found),
            OffsetResult::End(id) => end(id),
        });
        let TimedOffset { timestamp_ms, offset } = found.unwrap_or(TimedOffset::NONE);
        to.code(&found).i64(timestamp_ms).i64(offset).since(4, |to| to.i32(-1))
    });
    Ok(())
}

/// The timestamp and the offset that answer a request for `timestamp`.
async fn offset_at(
    session: &Session,
    partition: &Partition,
    timestamp: i64,
    deadline: Instant,
) -> Result<TimedOffset, Code> {
    let query = match timestamp {
        LATEST => return Ok(TimedOffset::untimed(partition.stream.next_offset())),
        EARLIEST => {
            let first = session.service.first_offset(partition).await.map_err(Error::of_read)?;
            return Ok(TimedOffset::untimed(first));
        }
        HIGHEST => TimeQuery::Highest,
        0.. => TimeQuery::Since(timestamp),
        _ => return Err(Code::UnsupportedVersion),
    };

    let reads = session.port.node.stream_reads();
    let old = session.port.inspections.surveys.advance(&reads, partition, deadline).await?;
    by_time::find(&reads, partition, query, old, deadline).await
}

pub(crate) async fn delete_records(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut topics = Vec::new();
    let mut lookup = session.lookup();
    for (name, partitions) in from.topics(Reader::i64)? {
        let mut trimmed = Vec::new();
        for (number, before) in partitions {
            let trim = async { trim(session, &lookup.find_current(name, number, Access::Write).await?, before).await };
            trimmed.push((number, trim.await));
        }
        topics.push((name, trimmed));
    }

    to.throttle_since(0).topics(topics, |to, first| to.i64(first.unwrap_or(-1)).code(&first));
    Ok(())
}

/// Trims a partition for `DeleteRecords`. Returns the partition's new first offset.
async fn trim(session: &Session, Partition { topic, stream }: &Partition, before: i64) -> Result<i64, Code> {
    if !deletes(topic.settings()) {
        return Err(Code::PolicyViolation);
    }
    let before = if before == LATEST { Ok(stream.info.next_offset) } else { u64::try_from(before) };
    let trim = TrimStream { id: stream.info.id, before: before.map_err(|_| Code::OffsetOutOfRange)? };
    Ok(session.service.run(&trim).await.map_err(Error::of_read)? as i64)
}
