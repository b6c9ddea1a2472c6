//! A reader's cursor, pinned to the stream or topic that the read began with. By its name alone, an
//! update could skip unread records of a later stream with that name.

use graven_net::client::Client;
use graven_protocol::streams::StreamStart;
use graven_protocol::topics::partition_name;
use graven_protocol::work::{CursorName, MoveCursor, MoveCursorOf, dropped_during_read};

use crate::error::CliResult;

#[derive(Debug)]
pub(crate) struct PinnedCursor {
    pub(super) client: Client,
    /// The name of the stream or topic.
    pub(super) stream: String,
    pub(super) stream_id: u64,
    pub(super) name: String,
}

impl PinnedCursor {
    /// Creates the cursor in a partition that was added during the read, and returns its offset.
    pub(super) async fn create(&self, partition: u32) -> CliResult<u64> {
        self.run(MoveCursor::Create { cursor: self.in_partition(partition), start: StreamStart::Offset(0) }).await
    }

    /// Moves the cursor from `expected` to `offset`. A single stream is its own partition 0.
    pub(crate) async fn advance(&self, partition: u32, expected: u64, offset: u64) -> CliResult {
        let cursor = self.in_partition(partition);
        self.run(MoveCursor::Advance { cursor, offset, expected: Some(expected) }).await.map(drop)
    }

    fn in_partition(&self, partition: u32) -> CursorName {
        CursorName { stream: partition_name(&self.stream, partition), name: self.name.clone() }
    }

    async fn run(&self, request: MoveCursor) -> CliResult<u64> {
        let pinned = MoveCursorOf { stream_id: self.stream_id, request };
        match self.client.run(&pinned).await {
            Err(error) if error.failure().is_node_too_old() => {}
            moved => return Ok(moved?.0),
        }

        // A node before 0.1.6 needs two requests, and misses a drop between them.
        let info = self.client.stream(&self.stream).info().await?;
        if info.is_none_or(|info| info.id != self.stream_id) {
            return Err(dropped_during_read(&self.stream).into());
        }
        Ok(self.client.run(&pinned.request).await?.0)
    }
}
