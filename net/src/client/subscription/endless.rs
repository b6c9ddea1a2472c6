//! What a [`Consumer`](crate::client::Consumer) adds to its subscription: it outlasts every outage,
//! and so must check after each one that the cluster still has the same history.

use graven_protocol::positions::{CheckPosition, ReadSource, RecordId};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::watch;

use crate::client::{Client, Consistency, ConsumerState, RequestError, SubscribeOptions};

#[derive(Debug)]
pub(crate) struct Endless {
    /// The last record that the subscription, or its predecessor, has received.
    pub(crate) last: Option<RecordId>,
    pub(crate) state: watch::Sender<ConsumerState>,
}

impl Endless {
    pub(super) fn on_lost(&self, cause: String) {
        let failure = Failure::refused(ErrorCode::Unavailable, cause);
        self.report(ConsumerState::Reconnecting(failure.into()));
    }

    pub(super) fn on_resumed(&self) {
        self.report(ConsumerState::CatchingUp);
    }

    /// Publishes the consumer's state, unless that is `Standby`. A consumer that has lost its lock
    /// stays a standby, whatever its last subscription still reports.
    fn report(&self, next: ConsumerState) {
        self.state.send_if_modified(|state| {
            let is_reading = !matches!(state, ConsumerState::Standby);
            if is_reading {
                *state = next;
            }
            is_reading
        });
    }
}

impl Client {
    /// Fails with `conflict` unless the source of `options` has, or has had, the record `last`.
    pub(crate) async fn check_position(&self, options: &SubscribeOptions, last: RecordId) -> Result<(), Failure> {
        let source = match (&options.stream, &options.set) {
            (Some(stream), _) => ReadSource::Stream(stream.id),
            (_, Some(StreamSet::Topic { name, id, .. })) => {
                ReadSource::Set(StreamSet::Topic { name: name.clone(), id: *id, offsets: Vec::new() })
            }
            (_, Some(set)) => ReadSource::Set(set.clone()),
            (None, None) => ReadSource::Log,
        };

        let is_stream = options.stream.is_some();
        let check = CheckPosition { source, offset: last.offset, timestamp_ms: last.timestamp };
        if is_stream {
            return self.inner.run(&check).await;
        }

        // A node that lags would take a log offset beyond its end for one that a restore has lost.
        let bounds = self.bounds(Consistency::Linearizable, None).await.map_err(RequestError::into_failure)?;
        self.run_at(&bounds.node, &check).await.map_err(RequestError::into_failure)
    }
}
