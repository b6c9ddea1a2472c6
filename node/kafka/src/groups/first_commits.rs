//! Warns when a consumer group's first offset commit skips records that nobody has fetched, and the
//! retention policy `until-read` may therefore trim them.
//!
//! A consumer that was offline while its topic was recreated may continue at its old offset. Its
//! requests look like those of a consumer that skips records on purpose, so they cannot be refused.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_protocol::stream_retention::Keep;
use graven_replica::StreamOffset;
use graven_replica::features::groups::table::Committed;
use graven_replica::features::streams::table::Stream;
use tracing::warn;

use crate::connection::session::Session;

/// Maximum number of remembered partitions. At this limit, all of them are forgotten.
const PARTITIONS_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
pub(crate) struct FirstCommits {
    /// The ids of the streams whose offset commits are no longer checked for skipped records.
    /// Either one commit was already checked, or a consumer has fetched the stream from its start
    /// on this node.
    settled: Mutex<HashSet<u64>>,
}

impl FirstCommits {
    /// Called when a consumer begins to fetch `stream` at `offset`.
    pub(crate) fn on_fetch(&self, stream: &Stream, offset: StreamOffset) {
        if offset == stream.first_offset() {
            self.settled().insert(stream.info.id);
        }
    }

    /// Logs a warning if `group` is about to make its first commit in a partition, and the commit
    /// skips records that nobody has fetched. Best effort: each partition is checked only once.
    pub(crate) async fn check(&self, session: &Session, group: &str, offsets: Vec<&(u64, Committed)>) {
        let mut ids = Vec::new();
        let mut positions = Vec::new();
        for (id, committed) in offsets {
            if self.settled().insert(*id) {
                ids.push(*id);
                positions.push(StreamOffset(committed.offset.cast_unsigned()));
            }
        }

        let mut skipped = Vec::new();
        let streams = session.service.cached_streams_by_id(ids).await.unwrap_or_default();
        for (stream, offset) in streams.into_iter().zip(positions) {
            skipped.extend(stream.filter(|stream| releases_records(stream, offset)));
        }
        if skipped.is_empty() {
            return;
        }

        let ids = skipped.iter().map(|stream| stream.info.id).collect();
        let Ok((earlier, _)) = session.port.node.group_offsets(group.to_owned(), ids).await else { return };
        skipped.retain(|stream| !earlier.contains_key(&stream.info.id));
        if let Some(first) = skipped.first() {
            warn!(
                group,
                stream = first.info.name,
                partitions = skipped.len(),
                "a Kafka group's first commit skips records that nobody has fetched from this node, and until-read \
                 may trim them: if the topic was created again, stop the consumer and reset its offsets"
            );
        }
    }

    fn settled(&self) -> MutexGuard<'_, HashSet<u64>> {
        let mut settled = lock(&self.settled);
        if settled.len() >= PARTITIONS_MAX {
            settled.clear();
        }
        settled
    }
}

/// Whether a cursor at `offset` lets the stream's retention trim records.
fn releases_records(stream: &Stream, offset: StreamOffset) -> bool {
    matches!(stream.retention().keep, Keep::UntilRead | Keep::AfterRead(_))
        && stream.first_offset() < offset
        && offset <= stream.next_offset()
}
