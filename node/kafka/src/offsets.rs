//! `ListOffsets` and `DeleteRecords`: the two ends of a partition, and offsets by time.

use graven_frame::Frame;
use graven_net::server::{Feed as _, FeedItem, Start, SubscribeRequest};
use graven_net::tls::Access;
use graven_node::handle::{Partition, StreamFeed};
use graven_protocol::stream_retention::TrimStream;
use graven_protocol::streams::StreamStart;

use super::errors::{Code, Error};
use super::session::Session;
use super::settings::{clock, deletes};
use super::wire::{Decoded, Reader, Writer};

/// The "timestamps" that ask for a partition's end, and for its first offset.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

pub(crate) async fn list(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (_replica, _isolation) = (from.i32()?, from.since(2, Reader::i8)?);
    let (mut topics, mut lookup) = (Vec::new(), session.lookup());
    for (name, partitions) in from.topics(|from| from.since(4, Reader::i32).and_then(|_leader_epoch| from.i64()))? {
        let mut found = Vec::new();
        for (number, timestamp) in partitions {
            let find =
                async { offset_at(session, &lookup.find_current(name, number, Access::Read).await?, timestamp).await };
            found.push((number, find.await));
        }
        topics.push((name, found));
    }
    to.throttle_since(2).topics(topics, |to, found| {
        let (timestamp, offset) = found.unwrap_or((-1, -1));
        to.code(&found).i64(timestamp).i64(offset).since(4, |to| to.i32(-1))
    });
    Ok(())
}

/// The timestamp and the offset of the first record that was appended at `timestamp` or later.
async fn offset_at(session: &Session, partition: &Partition, timestamp: i64) -> Result<(i64, i64), Code> {
    let end = partition.stream.info.next_offset;
    let since_ms = match timestamp {
        LATEST => return Ok((-1, end as i64)),
        EARLIEST => return Ok((-1, session.service.first_offset(partition).await.map_err(Error::of_read)? as i64)),
        _ => u64::try_from(timestamp).map_err(|_| Code::UnsupportedVersion)?,
    };
    let (offset, mut feed) = open_feed(session, partition, StreamStart::Time(since_ms)).await?;
    if offset >= end {
        return Ok((-1, -1));
    }
    // The record was trimmed just now, or the disk is slow: the client asks again.
    let frame =
        next_frames(&mut feed, 1).await.unwrap_or_default().into_iter().next().ok_or(Code::LeaderNotAvailable)?;
    let metas = |group: graven_frame::Group| group.records().map(|record| record.meta()).collect::<Vec<_>>();
    let meta = frame
        .groups()
        .map_while(Result::ok)
        .flat_map(metas)
        .nth(offset.saturating_sub(frame.header().base_offset) as usize);
    let clock = clock(partition.topic.settings());
    Ok((clock.timestamp_of(&meta.unwrap_or_default(), frame.header().timestamp_ms), offset as i64))
}

/// Opens a feed of a partition. Returns it with the offset of its first record.
async fn open_feed(session: &Session, partition: &Partition, start: StreamStart) -> Result<(u64, StreamFeed), Error> {
    let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: false, resume: false };
    let opened =
        session.service.read_stream((partition.stream.info.id, start), &request).await.map_err(Error::of_read)?;
    Ok((opened.from, opened.feed))
}

/// The next records of a feed that is not at its stream's end; none if the disk is slow.
async fn next_frames(feed: &mut StreamFeed, max_bytes: usize) -> Result<Vec<Frame>, Code> {
    match feed.next(max_bytes).await {
        FeedItem::Frames(frames) => Ok(frames),
        FeedItem::Trimmed { .. } => Err(Code::OffsetOutOfRange),
        FeedItem::End(failure) => Err(Error::of_read(failure).code),
        FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } | FeedItem::Done => Ok(Vec::new()),
    }
}

pub(crate) async fn delete_records(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (mut topics, mut lookup) = (Vec::new(), session.lookup());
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

/// Returns the partition's new first offset.
async fn trim(session: &Session, Partition { topic, stream }: &Partition, before: i64) -> Result<i64, Code> {
    if !deletes(topic.settings()) {
        return Err(Code::PolicyViolation);
    }
    let before = if before == LATEST { Ok(stream.info.next_offset) } else { u64::try_from(before) };
    let trim = TrimStream { id: stream.info.id, before: before.map_err(|_| Code::OffsetOutOfRange)? };
    Ok(session.service.run(&trim).await.map_err(Error::of_read)? as i64)
}
