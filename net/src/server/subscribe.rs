//! One subscription: sends frames from the service's feed to the client, with the same bytes as on
//! disk.

use std::time::Duration;

use bytes::Bytes;
use graven_frame::Frame;
use graven_protocol::feed::{ITEM_BYTES, ItemHead};
use graven_protocol::{MAX_MESSAGE_BYTES, Outcome};

use super::flow_control::LongPathWindow;
use super::{Caller, Failure, Feed, FeedItem, Opened, Service, SubscribeRequest};
use crate::framing::chunk_writer::ChunkBuffer;
use crate::wire;

/// Serves a subscription until it is complete or the client has disconnected.
///
/// `long_path` enlarges the send window while the client catches up. The caller drops `long_path`
/// when the client has acknowledged everything.
pub(super) async fn serve<S: Service>(
    service: &S,
    caller: Caller,
    request: SubscribeRequest,
    send: &mut quinn::SendStream,
    long_path: &mut LongPathWindow<'_>,
) -> Result<(), quinn::WriteError> {
    let Opened { from, mut feed } = match service.subscribe(caller, request).await {
        Ok(opened) => opened,
        Err(failure) => return fail(failure, send).await,
    };
    send.write_chunk(ItemHead::Begin { from }.encode()).await?;

    loop {
        // Backpressure: the next batch is requested only after quinn has accepted the previous
        // batch. A slow client therefore costs one batch of memory, besides what the feed holds.
        let head = match feed.next(BATCH_BYTES).await {
            FeedItem::Frames(mut frames) => {
                // Strips the command section (the part other than records) from the log entries of
                // transactions. Subscribers do not need that section.
                for frame in frames.iter_mut().filter(|frame| frame.header().has_commands()) {
                    *frame = frame.without_commands();
                }

                let mut chunks = frame_items(&frames);
                drop(frames);
                long_path.add_sent(chunks.iter().map(Bytes::len).sum());
                write_frames(service, send, &mut chunks).await?;
                continue;
            }
            FeedItem::Trimmed { from, to } if feed.is_gap(from) => ItemHead::Gap { from, to },
            FeedItem::Trimmed { from, to } => match feed.trimmed_stream() {
                Some(name) => {
                    let head = ItemHead::StreamTrimmed { len: name.len(), to, id: feed.trimmed_stream_id() };
                    let item = [&head.encode(), name.as_bytes()].concat();
                    send.write_chunk(item.into()).await?;
                    continue;
                }
                None => ItemHead::Trimmed { from, to },
            },
            FeedItem::Progress { next_offset } => ItemHead::Progress { next_offset },
            FeedItem::CaughtUp { next_offset } => ItemHead::CaughtUp { next_offset },
            FeedItem::Done => ItemHead::Done,
            FeedItem::End(failure) => return fail(failure, send).await,
        };

        let is_at_end = matches!(head, ItemHead::CaughtUp { .. } | ItemHead::Progress { .. });
        if is_at_end {
            long_path.close();
        }
        send.write_chunk(head.encode()).await?;
        if is_at_end {
            // The write above succeeded after the send window shrank, so the bytes in flight fit
            // into the small window. The memory budget for the enlarged window can now be freed.
            long_path.release();
        }

        if head == ItemHead::Done {
            return Ok(());
        }
    }
}

/// Writes `chunks` to a subscriber. Unsent chunks can keep a segment file on the disk even after it
/// is deleted. So if the client stalls while any deleted file is still in use, the stream is reset.
/// The client subscribes again when it resumes reading.
async fn write_frames(
    service: &impl Service,
    send: &mut quinn::SendStream,
    mut chunks: &mut [Bytes],
) -> Result<(), quinn::WriteError> {
    while !chunks.is_empty() {
        match tokio::time::timeout(STALL_MAX, send.write_chunks(chunks)).await {
            Ok(written) => chunks = &mut chunks[written?.chunks..],
            Err(_) if service.has_deleted_files_in_use() => {
                send.reset(0_u32.into())?;
                return Err(quinn::WriteError::ClosedStream);
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// Sends `failure` as the last item of a subscription or a backup.
pub(super) async fn fail(mut failure: Failure, send: &mut quinn::SendStream) -> Result<(), quinn::WriteError> {
    failure.outcome = Outcome::Refused;
    let bytes = wire::encode::<MAX_MESSAGE_BYTES>(&failure).unwrap_or_default();
    send.write_chunk(ItemHead::Failed { len: bytes.len() }.encode()).await?;
    send.write_chunk(bytes.into()).await
}

/// Encodes log entries for a subscribe stream, each after an item header. Large bodies are not
/// copied, and keep referring to the memory-mapped segment.
pub(super) fn frame_items(frames: &[Frame]) -> Vec<Bytes> {
    let mut buffer = ChunkBuffer::for_write(frames.iter().map(|frame| ITEM_BYTES + frame.encoded_len()).sum());
    for frame in frames {
        buffer.push_copy(&ItemHead::Frame { len: frame.encoded_len() }.encode());
        buffer.push(frame.head());
        frame.body().chunks().iter().for_each(|chunk| buffer.push(chunk));
    }
    buffer.take()
}

/// Size of the batches of log entries that a subscription fetches. It bounds the memory that a
/// stalled subscriber holds. A fast subscriber does not wait between batches, because QUIC's send
/// window buffers more.
const BATCH_BYTES: usize = 64 << 10;
/// How long a client that reads nothing may keep a deleted segment on the disk.
const STALL_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec, Kind};

    use super::*;

    fn frame(index: u64, sizes: &[usize]) -> Frame {
        let body = Body::from_chunks(sizes.iter().map(|size| Bytes::from(vec![index as u8; *size])).collect());
        let crc = body.crc();
        let spec = HeaderSpec { kind: Kind::Session, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 0 };
        Frame::seal(spec, Chain::START, body, crc)
    }

    #[test]
    fn small_frames_share_chunks_and_large_ones_are_not_copied() {
        let frames: Vec<Frame> = (1..=300).map(|index| frame(index, &[100])).chain([frame(7, &[200_000, 3])]).collect();
        let chunks = frame_items(&frames);
        assert!(chunks.len() <= 8, "{}", chunks.len());
        let mut expected = Vec::new();
        for frame in &frames {
            expected.extend_from_slice(&ItemHead::Frame { len: frame.encoded_len() }.encode());
            expected.extend_from_slice(frame.head());
            expected.extend_from_slice(&frame.body().concat());
        }
        assert!(chunks.concat() == expected);
        let large = &frames[300].body().chunks()[0];
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == large.as_ptr()));
    }
}
