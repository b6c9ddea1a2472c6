//! Stores a reader's position in its cursor.
//!
//! Each move is conditional, so that a second reader is noticed. It is also pinned to the stream or
//! topic that the read began with: by its name alone, a move could skip unread records of a later
//! stream with that name.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::streams::StreamStart;
use graven_protocol::topics::partition_name;
use graven_protocol::work::{CursorName, MoveCursor, MoveCursorOf, dropped_during_read};
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::task::JoinSet;

use crate::client::calls::runtime::vanished;
use crate::client::{Client, RequestError};
use crate::task;

/// Number of partitions whose cursors move at once, so that the leader can batch the moves.
const MOVES_AT_ONCE: usize = 32;

/// The offset of the next record in each partition. The log or a single stream is partition 0.
pub(crate) type Offsets = BTreeMap<u32, u64>;

/// A reader's cursor, and its offsets as far as the reader knows.
#[derive(Debug)]
pub(crate) struct CursorStore {
    cursor: Arc<PinnedCursor>,
    /// Lacks the partitions in which the cursor does not exist yet.
    partitions: BTreeMap<u32, Partition>,
}

#[derive(Debug)]
struct PinnedCursor {
    client: Client,
    name: String,
    /// The name and id of the stream or topic; `None` for the log.
    stream: Option<(String, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct Partition {
    stored: u64,
    /// The target of a move whose outcome is unknown. That move must be repeated before any other.
    unsure: Option<u64>,
}

impl CursorStore {
    /// The cursor `name`, which is at `offsets`. `stream` is the name and id of its stream or
    /// topic, and `None` for a cursor of the log.
    pub(crate) fn new(client: &Client, name: &str, stream: Option<(&str, u64)>, offsets: &Offsets) -> CursorStore {
        let stream = stream.map(|(name, id)| (name.to_owned(), id));
        let cursor = PinnedCursor { client: client.clone(), name: name.to_owned(), stream };
        let mut store = CursorStore { cursor: Arc::new(cursor), partitions: BTreeMap::new() };
        store.adopt(offsets);
        store
    }

    /// Moves the cursor forward to `targets`. After a failure, a later call continues correctly.
    ///
    /// # Errors
    /// `conflict` if something else has moved the cursor; `not_found` if its stream was dropped;
    /// otherwise as for a [`StreamCursor`](super::stream::StreamCursor).
    ///
    /// # Cancel safety
    /// Not cancel-safe: a later call may take this call's move for that of another reader.
    pub(crate) async fn store(&mut self, targets: &Offsets) -> Result<(), RequestError> {
        let stored = self.offsets();
        let due = targets.iter().filter(|(number, target)| **target > stored.get(number).copied().unwrap_or(0));
        let due: Vec<(u32, u64)> = due.map(|(number, target)| (*number, *target)).collect();

        for chunk in due.chunks(MOVES_AT_ONCE) {
            let mut moves = JoinSet::new();
            for &(number, target) in chunk {
                let cursor = self.cursor.clone();
                let mut partition = self.partitions.get(&number).copied();
                moves.spawn(task::boxed(async move {
                    let moved = cursor.move_to(number, &mut partition, target).await;
                    (number, partition, moved)
                }));
            }

            let mut result = Ok(());
            for (number, partition, moved) in join_all(moves).await? {
                self.partitions.extend(partition.map(|partition| (number, partition)));
                result = result.and(moved);
            }
            result?;
        }
        Ok(())
    }

    /// Fails if this client may not move the cursor, for example because workers use it.
    pub(crate) async fn check_movable(&self) -> Result<(), Failure> {
        for chunk in Vec::from_iter(self.offsets()).chunks(MOVES_AT_ONCE) {
            let mut moves = JoinSet::new();
            for &(number, offset) in chunk {
                let cursor = self.cursor.clone();
                moves.spawn(task::boxed(async move { cursor.advance(number, offset, offset).await }));
            }

            // The other failures say nothing about rights: another instance may be running.
            let mut failures = join_all(moves).await?.into_iter().filter_map(Result::err);
            if let Some(forbidden) = failures.find(|failure| failure.code == ErrorCode::Forbidden) {
                return Err(forbidden);
            }
        }
        Ok(())
    }

    pub(crate) fn offsets(&self) -> Offsets {
        self.partitions.iter().map(|(number, partition)| (*number, partition.stored)).collect()
    }

    /// Whether only this reader's own moves can have brought the cursor to `found`.
    pub(crate) fn explains(&self, found: &Offsets) -> bool {
        found.iter().all(|(number, &offset)| match self.partitions.get(number) {
            Some(partition) => offset == partition.stored || Some(offset) == partition.unsure,
            None => offset == 0,
        })
    }

    /// Takes note that the cursor is at `offsets`.
    pub(crate) fn adopt(&mut self, offsets: &Offsets) {
        for (&number, &stored) in offsets {
            self.partitions.insert(number, Partition { stored, unsure: None });
        }
    }
}

impl PinnedCursor {
    /// Moves the cursor of one partition, and records each attempt and result in `partition`.
    async fn move_to(&self, number: u32, partition: &mut Option<Partition>, target: u64) -> Result<(), Failure> {
        let partition = match partition {
            Some(partition) => partition,
            None => {
                let create = |cursor| MoveCursor::Create { cursor, start: StreamStart::Offset(0) };
                partition.insert(Partition { stored: self.run(number, create).await?, unsure: None })
            }
        };

        for offset in partition.unsure.into_iter().chain([target]) {
            if offset > partition.stored {
                partition.unsure = Some(offset);
                self.advance(number, partition.stored, offset).await?;
                partition.stored = offset;
            }
        }
        partition.unsure = None;
        Ok(())
    }

    async fn advance(&self, number: u32, expected: u64, offset: u64) -> Result<(), Failure> {
        if self.stream.is_some() {
            let advance = |cursor| MoveCursor::Advance { cursor, offset, expected: Some(expected) };
            return self.run(number, advance).await.map(drop);
        }

        // Cursors of the whole log have no conditional move. A concurrent change between these two
        // requests can go unnoticed.
        let cursor = self.client.cursor(&self.name);
        let found = cursor.get().await.map_err(RequestError::into_failure)?;
        let is_in_place = found == Some(expected) || found == Some(offset);
        if is_in_place && cursor.advance(offset).await.map_err(RequestError::into_failure)? == offset {
            return Ok(());
        }
        Err(moved_cursor(&self.name))
    }

    /// Sends a request for the cursor of one partition of a stream. Returns the cursor's offset.
    async fn run(&self, number: u32, request: impl FnOnce(CursorName) -> MoveCursor) -> Result<u64, Failure> {
        let Some((stream, stream_id)) = &self.stream else { return Err(moved_cursor(&self.name)) };
        let cursor = CursorName { stream: partition_name(stream, number), name: self.name.clone() };
        let pinned = MoveCursorOf { stream_id: *stream_id, request: request(cursor) };
        Ok(self.client.inner.run(&pinned).await?.0)
    }
}

impl Client {
    /// Fails unless the stream `name` still has this id.
    pub(crate) async fn check_stream_id(&self, name: &str, id: u64) -> Result<(), Failure> {
        let info = self.stream(name).info().await.map_err(RequestError::into_failure)?;
        if info.is_some_and(|info| info.id == id) { Ok(()) } else { Err(dropped_during_read(name)) }
    }
}

/// Like [`JoinSet::join_all`], which would panic if the runtime ends meanwhile.
pub(crate) async fn join_all<T: 'static>(mut tasks: JoinSet<T>) -> Result<Vec<T>, Failure> {
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result.map_err(|_| vanished(Outcome::Unknown))?);
    }
    Ok(results)
}

pub(crate) fn moved_cursor(name: &str) -> Failure {
    let message = format!("something else has moved the cursor {name:?}: another reader, a command or a restore");
    Failure::refused(ErrorCode::Conflict, message)
}
