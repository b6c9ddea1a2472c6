//! Converts a position in a topic to an offset in each partition.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{ErrorCode, Failure};
use graven_protocol::streams::StreamStart;
use graven_replica::features::streams::table::Stream;
use graven_replica::workers::streams::reader::StreamCursor;
use graven_replica::workers::streams::set::{Joined, LastRecords, Misses, SetCursor};
use graven_replica::{LogOffset, StreamOffset};

use crate::context::NodeContext;
use crate::disk::calls::{Waiter, with_permit};
use crate::service::streams::feed::unread;
use crate::service::streams::reads::StreamReads;
use crate::service::streams::set_feed::find_last;

/// Resolves `start` to an offset in each of the `partitions`. An offset in `start` is a log offset,
/// and "the last N records" counts over all partitions in log order.
pub(super) fn resolve<'a>(
    context: &'a Arc<NodeContext>,
    partitions: &'a [Arc<Stream>],
    start: StreamStart,
) -> BoxFuture<'a, Result<Vec<StreamOffset>, Failure>> {
    Box::pin(async move {
        let log_end = LogOffset(context.log.view.borrow().next_offset);
        match start {
            StreamStart::Offset(offset) if LogOffset(offset) > log_end => {
                let message = format!("for a topic, a number is an offset of the log, which ends at {log_end}");
                Err(Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", log_end.0))
            }
            StreamStart::End | StreamStart::Last(0) => Ok(ends(partitions)),
            StreamStart::Last(count) if partitions.iter().any(|stream| stream.may_have_gaps()) => {
                // Count the actual records. Subtracting offsets would also count the gaps that
                // compaction has left.
                let join = |stream| Joined {
                    stream: Arc::clone(stream),
                    min_offset: StreamOffset::ZERO,
                    misses: Misses::Nothing,
                };
                let search = LastRecords::new(partitions.iter().map(join).collect(), count, log_end);
                let from = find_last(&StreamReads::new(context), search).await?;
                resolve(context, partitions, StreamStart::Offset(from.0)).await
            }
            StreamStart::Last(count) => last(context, partitions, count).await,
            start => {
                let mut offsets = Vec::new();
                for stream in partitions {
                    offsets.push(search(context, stream, start).await?);
                }
                Ok(offsets)
            }
        }
    })
}

/// Moves each of `offsets` back to its partition's last trimmed record, if that was at or after the
/// log offset `from`. A cursor at these offsets then tells its reader of the loss.
pub(super) async fn include_losses(
    context: &Arc<NodeContext>,
    partitions: &[Arc<Stream>],
    from: LogOffset,
    offsets: &mut [StreamOffset],
) -> Result<(), Failure> {
    let horizon = LogOffset(context.log.view.borrow().next_offset);
    let join =
        |stream| Joined { stream: Arc::clone(stream), min_offset: StreamOffset::ZERO, misses: Misses::FromPosition };
    let mut cursor = SetCursor::new(from);
    cursor.update(partitions.iter().map(join).collect(), horizon);

    let reads = StreamReads::new(context);
    let open =
        move |reads: &StreamReads| Waiter::Opening.run(|| cursor.open(&mut reads.entries(), horizon)).map(|()| cursor);
    let mut cursor = reads.spawn(from, open).result().await?.map_err(|error| reads.failure(&error))?;

    while let Some(loss) = cursor.take_loss() {
        if let Some(number) = partitions.iter().position(|stream| stream.info.name == loss.stream) {
            offsets[number] = loss.to.saturating_sub(1);
        }
    }
    Ok(())
}

fn ends(partitions: &[Arc<Stream>]) -> Vec<StreamOffset> {
    partitions.iter().map(|stream| stream.next_offset()).collect()
}

/// Returns each partition's offset at which the topic's last `count` records begin. It finds them
/// by a binary search over log offsets.
async fn last(
    context: &Arc<NodeContext>,
    partitions: &[Arc<Stream>],
    count: u64,
) -> Result<Vec<StreamOffset>, Failure> {
    let mut low = LogOffset::ZERO;
    let mut high = LogOffset(context.log.view.borrow().next_offset);
    let mut at_low = resolve(context, partitions, StreamStart::Beginning).await?;
    let mut at_high = ends(partitions);

    while high - low > 1 {
        let middle = low + (high - low) / 2;
        let mut at_middle = at_low.clone();
        for ((stream, offset), upper) in partitions.iter().zip(&mut at_middle).zip(&at_high) {
            if *offset < *upper {
                *offset = search(context, stream, StreamStart::Offset(middle.0)).await?;
            }
        }

        let records: u64 = partitions.iter().zip(&at_middle).map(|(stream, at)| stream.next_offset() - *at).sum();
        if records >= count {
            low = middle;
            at_low = at_middle;
        } else {
            high = middle;
            at_high = at_middle;
        }
    }
    Ok(at_low)
}

async fn search(context: &NodeContext, stream: &Arc<Stream>, start: StreamStart) -> Result<StreamOffset, Failure> {
    if stream.first_offset() == stream.next_offset() {
        return Ok(stream.next_offset());
    }

    let stream = Arc::clone(stream);
    let reader = context.storage.records.clone();
    let first = LogOffset(context.log.view.borrow().first_offset);
    let search = move || match start {
        StreamStart::Offset(offset) => StreamCursor::offset_at(&reader, &stream, first, LogOffset(offset)),
        start => Ok(StreamCursor::open(&reader, &stream, first, start)?.1),
    };
    with_permit(&context.storage.disk_reads.old, search).await?.map_err(|error| unread(&context.storage, &error))
}
