//! Keeps streams with a time to live from expiring while they are read.
//!
//! The log itself shows appends. Every request that reads records or takes work holds an [`InUse`],
//! on whichever port and node. This task reports those uses to the leader, as touches. A use that
//! comes too soon after the last touch is reported later, so no stream expires early.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use graven_net::server::{Caller, Failure, Request, Response, request_at};
use graven_net::task;
use graven_net::tls::Role;
use graven_net::wall_clock::now_ms;
use graven_replica::Replica;
use graven_replica::features::streams::table::StreamCommand;
use tokio::time::Instant;
use tracing::debug;

use crate::context::stream_uses::{InUse, Lasting};
use crate::context::{NodeContext, ReplicatedLog, StreamsState};
use crate::handle::NodeHandle;
use crate::requests::ask::{inspect, submit};
use crate::service::leader::{Leader, leader_of};

/// The pause between two rounds: a tenth of the shortest time to live.
const PAUSE: Duration = Duration::from_millis(100);
/// A lasting use is looked up once in this many rounds, which is twice in the shortest time to
/// live. The stream may get a time to live at any moment.
const LASTING_ROUNDS: u32 = 4;
/// An unreported use is looked up at least this often, so that those of dropped streams go.
const LOOKUP_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The pause before a touch is repeated, unless the log shows it by then.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// Number of streams that one call to the protocol thread looks up.
const PAGE_STREAMS: usize = 1024;
/// Maximum number of unanswered touches.
const TOUCHES_AT_ONCE: usize = 128;

/// A use of a stream that the log does not show yet.
#[derive(Debug, Clone, Copy)]
struct Unreported {
    used_ms: u64,
    /// When the leader accepts the stream's next touch.
    due: Instant,
}

impl NodeHandle {
    /// Counts the stream `id`, or its topic, as in use until the result is dropped.
    pub fn use_stream(&self, id: u64) -> InUse {
        self.context.streams.uses.begin(id)
    }
}

/// Starts the task that reports the uses of streams.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(report_uses(Arc::downgrade(&context.log), Arc::clone(&context.streams)));
}

/// Ends when the node shuts down.
async fn report_uses(log: Weak<ReplicatedLog>, streams: Arc<StreamsState>) {
    let mut unreported: HashMap<u64, Unreported> = HashMap::new();
    for round in (0..LASTING_ROUNDS).cycle() {
        tokio::time::sleep(PAUSE).await;
        let Some(log) = log.upgrade() else { return };

        let now = Instant::now();
        let waiting = unreported.extract_if(|_, known| known.due <= now).map(|(id, known)| (id, Some(known.used_ms)));
        let present = streams.uses.take(if round == 0 { Lasting::All } else { Lasting::New });
        // The present uses come last, so that they replace earlier ones.
        let uses: Vec<_> = waiting.chain(present.into_iter().map(|id| (id, None))).collect();
        for page in uses.chunks(PAGE_STREAMS).map(<[_]>::to_vec) {
            let Ok(found) = inspect(&log, move |replica| find_unreported(replica, &page, now)).await else { return };
            unreported.extend(found);
        }

        touch_due(&log, &mut unreported, now).await;
    }
}

/// Looks up `uses`, each a stream's id and the time of its use, or `None` for the present. Returns
/// those that need a touch, with the id of the stream to touch.
fn find_unreported(replica: &Replica, uses: &[(u64, Option<u64>)], now: Instant) -> Vec<(u64, Unreported)> {
    // This node's clock may be behind. The log gets timestamps while a stream nears its expiry.
    let time_ms = now_ms().max(replica.last_timestamp_ms());
    let find = |&(id, used_ms): &(u64, Option<u64>)| {
        let used_ms = used_ms.unwrap_or(time_ms);
        let holder = replica.streams().ttl_holder(id).filter(|holder| holder.info.used_ms <= used_ms)?;
        let wait = Duration::from_millis(holder.next_touch_ms().saturating_sub(time_ms));
        Some((holder.info.id, Unreported { used_ms, due: now + wait.min(LOOKUP_PAUSE_MAX) }))
    };
    uses.iter().filter_map(find).collect()
}

/// Touches the streams that are due at `now`. Their uses stay until the log shows them, because the
/// leader also acknowledges a touch that comes too early by its own clock.
async fn touch_due(log: &ReplicatedLog, unreported: &mut HashMap<u64, Unreported>, now: Instant) {
    let due: Vec<u64> = unreported.iter().filter(|(_, known)| known.due <= now).map(|(id, _)| *id).collect();
    if due.is_empty() {
        return;
    }

    // A leader that hangs must not keep the touches from its successor.
    let mut leader = log.leader.clone();
    leader.mark_unchanged();

    let mut answers = stream::iter(due).map(|id| touch(log, id)).buffer_unordered(TOUCHES_AT_ONCE);
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            _ = leader.changed() => None,
        };
        let Some(id) = answer else { return };
        unreported.entry(id).and_modify(|known| known.due = Instant::now() + RETRY_PAUSE);
    }
}

/// Sends one touch, and returns `id` once the leader has answered or the attempt has failed.
async fn touch(log: &ReplicatedLog, id: u64) -> u64 {
    let node = Caller::new(log.local.config.name.as_str(), Role::Admin);
    let send = async {
        match leader_of(log)? {
            Leader::Here => Ok(submit(log, &node, StreamCommand::Touch(id)).await.map(drop)?),
            Leader::There(streams, leader) => {
                match request_at(streams, leader, &node, &Request::TouchStream { id }).await? {
                    Response::StreamChanged => Ok(()),
                    other => Err(Failure::unexpected(&other)),
                }
            }
        }
    };
    let sent: Result<(), Failure> = send.await;
    if let Err(failure) = sent {
        debug!("cannot touch the stream {id} now: {failure}");
    }
    id
}
