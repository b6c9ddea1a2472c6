//! Cursors of streams.

use std::sync::Arc;

use futures_core::future::BoxFuture;
use graven_protocol::work::{CursorInfo, CursorName, DescribeCursors, ManageCursor, Management, MoveCursor};

use crate::client::streams::stream_start;
use crate::client::{Client, Inner, NamedStream, RequestError, Start};

/// A named position in a stream, stored by the cluster. It is the offset of the first record that
/// the cursor's consumer has not acknowledged. See
/// [`NamedStream::cursor`](crate::client::NamedStream::cursor).
///
/// It works like a [`Cursor`](crate::client::Cursor) of the log, and is also the state of a
/// [work queue](crate::client::Work). It is dropped with its stream.
///
/// # Errors
/// All methods fail with `not_found` if there is no such stream, `usage` for an invalid name,
/// `forbidden`, and `unavailable` or `timeout` without a leader. The name of a topic with several
/// partitions is `usage` too: use [`Client::topic_cursor`], or the cursor of one
/// [partition](Client::partition).
#[derive(Debug, Clone)]
pub struct StreamCursor {
    pub(crate) inner: Arc<Inner>,
    pub(crate) name: CursorName,
    stream: NamedStream,
}

#[allow(clippy::missing_errors_doc, reason = "the type lists the errors of all methods")]
impl StreamCursor {
    pub(crate) fn new(stream: NamedStream, name: String) -> StreamCursor {
        let name = CursorName { stream: stream.name().to_owned(), name };
        StreamCursor { inner: stream.client().inner, name, stream }
    }

    /// The cursor's offset; `None` if the cursor does not exist. Linearizable.
    pub async fn get(&self) -> Result<Option<u64>, RequestError> {
        Ok(self.info().await?.map(|info| info.offset))
    }

    /// The cursor's lag, and the records that workers have taken and not acknowledged. `None` if
    /// the cursor does not exist. Linearizable.
    pub async fn info(&self) -> Result<Option<CursorInfo>, RequestError> {
        let describe = DescribeCursors::One(self.name.clone());
        let (checked, described) = tokio::join!(self.stream.check_one_stream(), self.inner.run(&describe));
        let (mut found, _) = described?;
        checked?;
        Ok(found.pop())
    }

    /// Creates the cursor at `start`, unless the cursor already exists. Returns the cursor's
    /// offset, and whether this call created the cursor.
    pub async fn create(&self, start: Start) -> Result<(u64, bool), RequestError> {
        self.stream.check_one_stream().await?;
        Ok(self.inner.run(&MoveCursor::Create { cursor: self.name.clone(), start: stream_start(&start) }).await?)
    }

    /// Moves the cursor forward to `offset`, or creates it there. Returns the cursor's offset,
    /// which may be higher than `offset`. Safe to repeat. Fails with `out_of_range` beyond the end
    /// of the stream.
    ///
    /// The stream is found by its name. If it was dropped and created again since the records were
    /// read, the call moves the new stream's cursor, past records that nobody has read. Stop a
    /// stream's consumers before you create it again.
    ///
    /// A [`Consumer`](crate::client::Consumer) moves its cursor only in the stream that it reads.
    pub async fn advance(&self, offset: u64) -> Result<u64, RequestError> {
        self.stream.check_one_stream_lazily().await?;
        Ok(self.inner.run(&MoveCursor::Advance { cursor: self.name.clone(), offset, expected: None }).await?.0)
    }

    /// Moves the cursor from `expected` forward to `offset`. Safe to repeat. Fails with `conflict`
    /// if another caller has moved the cursor. Like [`StreamCursor::advance`], it finds the stream
    /// by its name.
    pub async fn advance_from(&self, expected: u64, offset: u64) -> Result<(), RequestError> {
        self.stream.check_one_stream_lazily().await?;
        self.inner.run(&MoveCursor::Advance { cursor: self.name.clone(), offset, expected: Some(expected) }).await?;
        Ok(())
    }

    /// Moves the cursor forward or back, or creates it. Running workers continue from the new
    /// position. Returns the cursor's offset. Needs the role admin, as do `remove`, `skip` and
    /// `retry`.
    pub async fn set(&self, start: Start) -> Result<u64, RequestError> {
        self.manage(Management::Set(stream_start(&start))).await
    }

    /// Deletes the cursor, which stops the workers that use it. Returns the offset that the cursor
    /// had.
    pub async fn remove(&self) -> Result<u64, RequestError> {
        self.manage(Management::Drop).await
    }

    /// Moves up to 1,000 unacknowledged records to the dead-letter stream `STREAM/failed`, even if
    /// a worker holds them. Returns the cursor's offset.
    pub async fn skip(&self, offsets: &[u64]) -> Result<u64, RequestError> {
        self.manage(Management::Skip(offsets.to_vec())).await
    }

    /// Redelivers the records at `offsets` at once, skipping their retry delay. An empty `offsets`
    /// means all records that wait for a retry. Returns the cursor's offset.
    pub async fn retry(&self, offsets: &[u64]) -> Result<u64, RequestError> {
        self.manage(Management::Retry(offsets.to_vec())).await
    }

    fn manage(&self, management: Management) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            self.stream.check_one_stream().await?;
            Ok(self.inner.run(&ManageCursor(self.name.clone(), management)).await?)
        })
    }
}

impl NamedStream {
    /// The stream's cursors, sorted by name. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn cursors(&self) -> Result<Vec<CursorInfo>, RequestError> {
        self.check_one_stream().await?;
        self.client().list_cursors(Some(self.name())).await
    }
}

impl Client {
    /// The cursors of one stream, or of all streams, sorted by stream and name.
    ///
    /// # Errors
    /// As for a [`StreamCursor`].
    pub async fn stream_cursors(&self, stream: Option<&str>) -> Result<Vec<CursorInfo>, RequestError> {
        match stream {
            Some(stream) => self.stream(stream).cursors().await,
            None => self.list_cursors(None).await,
        }
    }

    async fn list_cursors(&self, stream: Option<&str>) -> Result<Vec<CursorInfo>, RequestError> {
        let mut all: Vec<CursorInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| CursorName { stream: last.stream.clone(), name: last.name.clone() });
            let request = DescribeCursors::List { stream: stream.map(str::to_owned), after };
            let (page, more) = self.inner.run(&request).await?;
            all.extend(page);
            if !more {
                return Ok(all);
            }
        }
    }
}
