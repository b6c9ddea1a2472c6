//! Subscriptions of the program that embeds a node.

use std::sync::Arc;

use graven_frame::{Frame, FrameError};
use graven_net::client::{Item, Records, Start};
use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_replica::LogOffset;

use super::state_machine::NodeError;
use crate::context::NodeContext;
use crate::context::tails::copy_of;
use crate::requests::ask::retry_while_leaderless;
use crate::service::read::client_feed::{ClientFeed, OwnFeed};
use crate::service::read::positions::{lost_in_log, lost_in_log_since};
use crate::service::read::subscriptions::{Expired, MISSING_OFFSET, NodeFeed, start_in_log, start_offset};

/// A stream of committed records from a node in this process; see `Node::subscribe`.
#[derive(Debug)]
pub struct LocalStream {
    /// A notice that the requested records before the log's first offset were trimmed. The stream
    /// returns this notice as its first item.
    trimmed: Option<Item>,
    feed: ClientFeed,
    from: LogOffset,
    frames: std::vec::IntoIter<Frame>,
}

/// Approximate number of bytes per read of a [`LocalStream`].
const LOCAL_READ_BYTES: usize = 256 << 10;

impl LocalStream {
    pub(super) async fn open(context: &Arc<NodeContext>, start: Start) -> Result<LocalStream, NodeError> {
        let resolve = || async {
            let from = start_offset(context, start_in_log(&start)?, Expired::AreTrimmed).await?;
            let lost = match start {
                Start::Offset(_) => lost_in_log(context, from),
                Start::Time(ms) => lost_in_log_since(context, ms, from).await?,
                _ => None,
            };
            lost.map_or(Ok(from), Err)
        };
        let from = retry_while_leaderless(&context.log, resolve).await?;

        let is_beginning = matches!(start, Start::Beginning);
        let trimmed = (is_beginning && from > LogOffset::ZERO).then_some(Item::Trimmed { from: 0, to: from.0 });
        let own = OwnFeed::Log(Box::new(NodeFeed::new(&context.log, &context.storage, from, None)));
        Ok(LocalStream { trimmed, feed: ClientFeed::new(context, own), from, frames: Vec::new().into_iter() })
    }

    /// Waits for the next item. `None` when the node has stopped.
    ///
    /// # Errors
    /// This node cannot read its log at this position; `trimmed` if a trim has deleted unread
    /// records. A program that accepts that loss calls this again, and gets the remaining records.
    ///
    /// # Cancel safety
    /// Cancel-safe: no item is lost.
    pub async fn next(&mut self) -> Option<Result<Item, NodeError>> {
        if let Some(trimmed) = self.trimmed.take() {
            return Some(Ok(trimmed));
        }
        loop {
            if let Some(frame) = self.frames.next() {
                match copy_of(&frame).and_then(|frame| Records::of_frame(frame, self.from.0)) {
                    Ok(Some(records)) => return Some(Ok(Item::Records(records))),
                    Ok(None) => continue,
                    Err(cause) => return Some(Err(damaged(&cause).into())),
                }
            }

            return match self.feed.next(LOCAL_READ_BYTES).await {
                FeedItem::Frames(frames) => {
                    self.frames = frames.into_iter();
                    continue;
                }
                FeedItem::Trimmed { from, to } if self.feed.is_gap(from) => {
                    Some(Ok(Item::Progress { next_offset: to }))
                }
                FeedItem::Trimmed { from, to } => {
                    let message = format!("the offsets {from} to {} were trimmed before they were read", to - 1);
                    Some(Err(Failure::refused(ErrorCode::Trimmed, message).with("first_offset", to).into()))
                }
                FeedItem::Progress { next_offset } => Some(Ok(Item::Progress { next_offset })),
                FeedItem::CaughtUp { next_offset } => Some(Ok(Item::CaughtUp { next_offset })),
                FeedItem::Done => None,
                // This node lacks the record only because it is still catching up.
                FeedItem::End(failure) if failure.number(MISSING_OFFSET).is_some() => continue,
                FeedItem::End(failure) if failure.code == ErrorCode::Unavailable => None,
                FeedItem::End(failure) => Some(Err(failure.into())),
            };
        }
    }
}

fn damaged(cause: &FrameError) -> Failure {
    Failure::refused(ErrorCode::Damaged, cause.to_string())
}
