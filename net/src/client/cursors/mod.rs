//! Named cursors: positions of consumers, stored by the cluster.

pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod topic;

use graven_protocol::{Request, Response};

use super::error::RequestError;
use super::{Client, unexpected};

/// A named position in the log, stored by the cluster. It is the offset of the next record that the
/// cursor's consumer needs.
///
/// A cursor is as durable as the log. It does not prevent trims, and a trim does not move it. A
/// subscription that starts at a trimmed offset fails with `trimmed`. A consumer that advances its
/// cursor after it has processed a record sees each record at least once. Each move waits for a
/// commit, so a consumer of a busy log should move its cursor only a few times a second.
///
/// ```no_run
/// # use graven_net::client::{Client, Item, Start};
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let cursor = client.cursor("billing");
/// let start = cursor.get().await?.map_or(Start::Beginning, Start::Offset);
/// let mut stream = client.subscribe(start).await?;
/// while let Some(item) = stream.next().await {
///     if let Item::Records(batch) = item? {
///         // .. process the batch, then:
///         cursor.advance(batch.last() + 1).await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Cursor {
    client: Client,
    name: String,
}

impl Cursor {
    /// The name that was passed to [`Client::cursor`]. It is not validated until a request uses it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The cursor's offset; `None` when there is no cursor of this name. Linearizable: the result
    /// includes every move acknowledged before the call. Needs the role read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the cursor.
    pub async fn get(&self) -> Result<Option<u64>, RequestError> {
        match self.ask(Request::Cursor { name: self.name.clone() }).await? {
            Response::Cursor { offset } => Ok(offset),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Moves the cursor forward to `offset`, or creates it. The cursor never moves back, so the
    /// call is safe to repeat. Returns the cursor's offset, which may be higher than `offset`, once
    /// the move is committed and fsynced on a majority. Needs only the role read, so that every
    /// reader can store its position.
    ///
    /// # Errors
    /// `out_of_range` for an offset beyond the end of the log, with the detail `next_offset`;
    /// `conflict` for a new cursor when there are 1,024; `usage` for an invalid name (1 to 64
    /// letters, digits, `.`, `_` and `-`, not beginning with a dot or a dash); `unavailable` or
    /// `timeout` when there is no leader; `forbidden`. If the outcome is unknown, the cursor may
    /// have moved.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn advance(&self, offset: u64) -> Result<u64, RequestError> {
        moved(self.ask(Request::AdvanceCursor { name: self.name.clone(), offset }).await?)
    }

    /// Moves the cursor to `offset`, also backwards, or creates it. Needs the role admin.
    ///
    /// # Errors
    /// As [`Cursor::advance`].
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn set(&self, offset: u64) -> Result<u64, RequestError> {
        // Not retried after a lost answer: a retry could undo another client's later advance.
        let request = Request::SetCursor { name: self.name.clone(), offset };
        moved(self.client.inner.pool.ask_leader_once(&request).await?)
    }

    /// Removes the cursor. Returns the offset that the cursor had; `None` when there was no such
    /// cursor. Needs the role admin.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `usage` for an invalid name;
    /// `forbidden`. If the outcome is unknown, the cursor may be removed.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn remove(&self) -> Result<Option<u64>, RequestError> {
        // Not retried after a lost answer: a retry could delete a cursor that another client has
        // recreated in the meantime.
        let request = Request::DropCursor { name: self.name.clone() };
        match self.client.inner.pool.ask_leader_once(&request).await? {
            Response::CursorDropped { offset } => Ok(offset),
            other => Err(unexpected(&other).into()),
        }
    }

    async fn ask(&self, request: Request) -> Result<Response, RequestError> {
        Ok(self.client.inner.pool.ask_leader(&request).await?)
    }
}

fn moved(response: Response) -> Result<u64, RequestError> {
    match response {
        Response::Cursor { offset: Some(offset) } => Ok(offset),
        other => Err(unexpected(&other).into()),
    }
}

impl Client {
    /// Returns a handle to the cursor with this name. The cursor need not exist yet. Sends no
    /// request.
    #[must_use]
    pub fn cursor(&self, name: impl Into<String>) -> Cursor {
        Cursor { client: self.clone(), name: name.into() }
    }

    /// All cursors and their offsets, sorted by name. Needs the role read.
    ///
    /// The list is fetched in pages of a few hundred cursors. Each page is linearizable, but the
    /// list as a whole is not.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the cursors.
    pub async fn cursors(&self) -> Result<Vec<(String, u64)>, RequestError> {
        let mut all: Vec<(String, u64)> = Vec::new();
        loop {
            let after = all.last().map(|(name, _)| name.clone()).unwrap_or_default();
            match self.inner.pool.ask_leader(&Request::Cursors { after: after.clone() }).await? {
                // Also stops at a page that does not advance past `after`, which would otherwise
                // loop forever.
                Response::Cursors { cursors, more } => {
                    let ends = !more || cursors.last().is_none_or(|(name, _)| *name <= after);
                    all.extend(cursors);
                    if ends {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other).into()),
            }
        }
    }
}
