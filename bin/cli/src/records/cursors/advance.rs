//! `graven cursor advance`: moves a cursor past the records that a script has handled.
//!
//! The stream may have been dropped and created again since the script read it, or the cluster
//! restored. A record's id shows that. A plain offset does not, so it moves only an existing cursor
//! of a stream: a stream's cursors are dropped with it.

use graven_net::client::{Client, Consistency, NamedStream};
use graven_protocol::positions::{CheckPosition, ReadSource, RecordId};
use graven_protocol::work::{CursorName, MoveCursor, MoveCursorOf};

use crate::error::{CliResult, ErrorCode, Failure};

/// Where a cursor moves to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target {
    Offset(u64),
    After(RecordId),
}

impl Target {
    pub(super) fn parse(text: &str) -> Result<Target, String> {
        let target = text.parse().map(Target::Offset).or_else(|_| RecordId::parse(text).map(Target::After));
        target.map_err(|_| format!("{text:?} is neither an offset nor the id of a record, OFFSET-TIMESTAMP"))
    }

    /// The cursor's new offset. Fails with `conflict` for an id that is not of `source`.
    async fn resolve(self, client: &Client, source: ReadSource) -> CliResult<u64> {
        let id = match self {
            Target::Offset(offset) => return Ok(offset),
            Target::After(id) => id,
        };

        // A node that lags would take a record beyond its end for one that a restore has lost.
        let node = client.bounds(Consistency::Linearizable, None).await?.node;
        client.run_at(&node, &CheckPosition { source, offset: id.offset, timestamp_ms: id.timestamp }).await?;
        Ok(id.offset.saturating_add(1))
    }
}

/// Advances a cursor of the whole log, and returns its offset.
pub(super) async fn in_log(client: &Client, name: &str, target: Target) -> CliResult<u64> {
    Ok(client.cursor(name).advance(target.resolve(client, ReadSource::Log).await?).await?)
}

/// Advances a cursor of `stream`, and returns its offset.
pub(super) async fn in_stream(client: &Client, stream: &NamedStream, name: &str, target: Target) -> CliResult<u64> {
    // The id is looked up first, so that the move fails if the stream is dropped after any check.
    let info = stream.info().await?;
    let found = stream.cursor(name).get().await?;
    let stream_id = info.ok_or_else(|| crate::records::streams::unknown(stream.name()))?.id;

    if found.is_none() && matches!(target, Target::Offset(_)) {
        let message = format!(
            "{:?} has no cursor named {name}, so the offset may be of a dropped stream; give the `id` of the last \
             record that you have handled, or create the cursor with `graven cursor set`",
            stream.name()
        );
        return Err(Failure::new(ErrorCode::OutOfRange, message));
    }

    let offset = target.resolve(client, ReadSource::Stream(stream_id)).await?;
    let cursor = CursorName { stream: stream.name().to_owned(), name: name.to_owned() };
    let request = MoveCursor::Advance { cursor, offset, expected: None };
    Ok(client.run(&MoveCursorOf { stream_id, request }).await?.0)
}
