//! Checks that a reader's source is still the one that it has read from. A restore or a return to a
//! cold copy begins another *history*, in which the same offsets have other records. And a stream
//! can become partition 0 of a topic.

use std::time::Duration;

use graven_protocol::feed::Start;
use graven_protocol::positions::{CheckPosition, DescribeSource, ReaderPosition, RecordId, SourceState, lost_history};
use graven_protocol::topics::{became_topic, named_as_stream};
use graven_protocol::{ErrorCode, Failure};
use tokio::time::timeout;

use super::position::Position;
use super::source::Source;
use crate::client::requests::call::if_supported;
use crate::client::{Client, RequestError, SubscribeOptions};

/// How often a follower of a stream asks whether the stream has become a topic.
const GROWTH_POLL: Duration = Duration::from_secs(1);
/// How long a reconnection waits for a check that it can do without.
const BEST_EFFORT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct History {
    client: Client,
    source: Source,
    /// The history in which the reader has reached its position; `None` until a node has told it.
    id: Option<u64>,
    /// The last record that the reader has received, in this subscription or before it.
    pub(super) last: Option<RecordId>,
    /// The offset at which the reader began, if its start means "after all earlier records".
    fixed_start: Option<u64>,
    has_begun: bool,
    /// Set once the reader has waited for new records, so that its end was not written yet.
    pub(super) has_caught_up: bool,
}

impl History {
    pub(super) fn new(client: Client, source: &Source, options: &SubscribeOptions) -> History {
        History {
            client,
            source: source.clone(),
            id: None,
            last: options.after,
            fixed_start: None,
            has_begun: false,
            has_caught_up: false,
        }
    }

    /// Notes that a node has accepted the subscription, and resolved `start` to the offset `from`.
    pub(super) fn on_begin(&mut self, start: &Start, from: u64) {
        if !std::mem::replace(&mut self.has_begun, true) && !matches!(start, Start::Beginning | Start::Time(_)) {
            self.fixed_start = Some(from);
        }
    }

    /// Notes that the reader has replaced its state by a snapshot of all records before `offset`.
    pub(super) fn on_snapshot(&mut self, offset: u64) {
        self.last = None;
        self.fixed_start = Some(offset);
    }

    /// Fails unless the reader can go on at `node`. If `position` has passed only offsets without
    /// records for this reader in a lost history, it goes back to where the histories diverge.
    pub(super) async fn check(&mut self, node: &str, position: &mut Position) -> Result<(), Failure> {
        let since = self.id.zip(position.next).filter(|_| self.has_begun);
        let since = since.map(|(history, next)| ReaderPosition { history, next });
        let state = describe(&self.client, node, &self.source, since).await?;
        if state.is_some_and(|state| Some(state.history) == self.id) {
            // This finds only a copy that nobody has marked, which is not worth an outage: the
            // record may be in a bucket that does not answer.
            match timeout(BEST_EFFORT, self.check_last(node)).await {
                Ok(Err(failure)) if failure.code == ErrorCode::Conflict => return Err(failure),
                _ => {}
            }
        } else {
            self.check_last(node).await?;
        }
        let Some(state) = state else { return Ok(()) };

        if let Some(name) = topic_name(&self.source, state) {
            if !self.has_begun {
                return Err(named_as_stream(name, state.partitions));
            }
            if position.until.is_none() {
                return Err(became_topic(name, state.partitions));
            }
        }

        if let Some(diverges_at) = state.diverges_at {
            let is_start_lost = self.last.is_none() && self.fixed_start > Some(diverges_at);
            let is_end_lost = !self.has_caught_up && position.until > Some(diverges_at);
            if is_start_lost || is_end_lost {
                return Err(lost_history());
            }
            let after_last = self.last.map_or(0, |last| last.offset + 1);
            position.next = position.next.min(Some(diverges_at.max(after_last)));
        }
        self.id = Some(state.history);
        Ok(())
    }

    async fn check_last(&self, node: &str) -> Result<(), Failure> {
        let Some(last) = self.last else { return Ok(()) };
        let checked = self.client.run_at(node, &self.source.position_check(last)).await;
        // A node of the previous release knows no operation while it is under repair, and refuses
        // the subscription too.
        if_supported(checked.map_err(RequestError::into_failure)).map(drop)
    }
}

impl Source {
    /// The request that fails with `conflict` unless this source has, or has had, the record
    /// `last`.
    pub(crate) fn position_check(&self, last: RecordId) -> CheckPosition {
        CheckPosition { source: self.for_positions().whole(), offset: last.offset, timestamp_ms: last.timestamp }
    }
}

/// Resolves when the stream of a follower at `node` has become a topic.
pub(super) async fn await_growth(client: &Client, node: &str, source: &Source) -> Failure {
    if !matches!(source, Source::Stream { is_partition: false, .. }) {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(GROWTH_POLL).await;
        let _place = client.inner.pool.budgets.polls.line_up(1).await;
        // The subscription notices for itself if the node does not answer.
        if let Ok(Some(failure)) = find_growth(client, node, source).await {
            return failure;
        }
    }
}

/// The failure for a follower, if `node` knows that its stream has become a topic.
pub(super) async fn find_growth(client: &Client, node: &str, source: &Source) -> Result<Option<Failure>, Failure> {
    let state = describe(client, node, source, None).await?;
    Ok(state.and_then(|state| Some(became_topic(topic_name(source, state)?, state.partitions))))
}

/// The name of `source`, if the reader takes it for one stream although it is a topic.
fn topic_name(source: &Source, state: SourceState) -> Option<&str> {
    match source {
        Source::Stream { name, is_partition: false, .. } if state.partitions > 1 => Some(name),
        _ => None,
    }
}

/// `None` if `node` does not know the request.
async fn describe(
    client: &Client,
    node: &str,
    source: &Source,
    since: Option<ReaderPosition>,
) -> Result<Option<SourceState>, Failure> {
    let described = client.run_at(node, &DescribeSource { source: source.for_positions(), since }).await;
    if_supported(described.map_err(RequestError::into_failure))
}
