//! Reclaims the space of dropped streams: the leader trims the log up to the first record that
//! belongs to a live stream or to none.
//!
//! A cluster whose applications write only to streams that are dropped some day needs no retention.
//! The search reads the log once from its front, and keeps no state about dropped streams.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_frame::{Group, Kind};
use graven_net::protocol::streams::StreamHead;
use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_raft::Role;
use tracing::{debug, info};

use super::context::NodeContext;
use super::service::ask::{ask, look};
use super::service::subscriptions::NodeFeed;
use crate::replica::Replica;
use crate::replica::tables::streams::stream_of;

/// Interval between two checks of the log's front.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 1 << 20;

/// The first record that may be live, as far as the search has come.
#[derive(Debug, Clone, Copy, Default)]
struct Front {
    offset: u64,
    /// Its stream; `None` while unknown.
    stream: Option<u64>,
}

/// Stands for a record outside of streams; no stream has this id.
const NO_STREAM: u64 = 0;

/// Whether records of `stream` must be kept.
fn is_wanted(replica: &Replica, stream: u64) -> bool {
    stream == NO_STREAM || !replica.streams().is_gone(stream)
}

/// The stream of an append. Appends written before streams existed may carry a fence that looks
/// like a stream's, so the stream head is required too.
fn stream_in(append: &Group) -> u64 {
    let head = append.records().next().and_then(|record| StreamHead::decode(&record.meta()));
    head.and_then(|_| stream_of(append.header().fence)).unwrap_or(NO_STREAM)
}

/// Trims the records of dropped streams from the log's front, until the node stops.
pub(super) async fn trim(context: Weak<NodeContext>) {
    let mut front = Front::default();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(context) = context.upgrade() else { return };
        let view = *context.view.borrow();
        // Logs of embedded state machines have no streams.
        if view.role != Role::Leader || context.is_embedded {
            continue;
        }
        if front.offset < view.first_offset {
            front = Front { offset: view.first_offset, stream: None };
        }
        match advance(&context, &mut front, view.next_offset).await {
            Ok(()) if front.offset > view.first_offset => {
                let before = front.offset;
                match ask(&context, move |replica, now, request| replica.trim(now, request, before)).await {
                    Ok(_) => info!("trimmed the log before offset {before}: only dropped streams had records there"),
                    // A snapshot needs the records, or another node leads now.
                    Err(cause) => debug!(before, "cannot trim the records of dropped streams now: {cause:?}"),
                }
            }
            Ok(()) => {}
            Err(failure) => debug!("cannot look for dropped streams: {failure}"),
        }
    }
}

/// Moves the front to the first record before `end` that must be kept.
async fn advance(context: &Arc<NodeContext>, front: &mut Front, end: u64) -> Result<(), Failure> {
    if let Some(stream) = front.stream
        && look(context, move |replica| is_wanted(replica, stream)).await?
    {
        return Ok(());
    }
    let mut feed = NodeFeed::new(context, front.offset, Some(end));
    while front.offset < end {
        let frames = match feed.next(READ_BYTES).await {
            FeedItem::Frames(frames) => frames,
            FeedItem::End(failure) => return Err(failure),
            FeedItem::Trimmed { .. } | FeedItem::Done => return Ok(()),
            FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => continue,
        };
        // First offset and stream of each append.
        let mut appends = Vec::new();
        for frame in frames.iter().filter(|frame| frame.header().kind == Kind::Records) {
            let mut offset = frame.header().base_offset;
            for group in frame.groups() {
                let group = group.map_err(|cause| Failure::unknown(ErrorCode::Damaged, cause.to_string()))?;
                appends.push((offset, stream_in(&group)));
                offset += u64::from(group.header().count);
            }
            front.offset = offset;
        }
        front.stream = None;
        let wanted = move |replica: &Replica| appends.into_iter().find(|(_, stream)| is_wanted(replica, *stream));
        if let Some((offset, stream)) = look(context, wanted).await? {
            *front = Front { offset, stream: Some(stream) };
            return Ok(());
        }
    }
    Ok(())
}
