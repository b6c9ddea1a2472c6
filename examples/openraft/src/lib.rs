//! A log store for [openraft](https://docs.rs/openraft), on graven-wal's [`Journal`].
//!
//! | openraft | journal |
//! |---|---|
//! | the entry with index `n` | the item with number `n`, as JSON |
//! | the vote, and the committed and purged log ids | the metadata, as JSON |
//! | `truncate_after` | `truncate_from` |
//! | `purge` | `set_metadata`, then `trim_before` or `reset` |
//!
//! Each call of the journal is atomic and durable, so the store only has to order those calls. Pass
//! the result of [`LogStore::open`] to `Raft::new`, on a tokio runtime.

use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use graven_wal::{Journal, JournalError, Options};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::LogIdOf;
use openraft::{OptionalSend, RaftLogReader, RaftTypeConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

/// The size at which an append is split, well below the journal's limit of 16 MiB for a batch.
const BATCH_BYTES: usize = 4 << 20;

/// The log and the vote of one Raft node. An entry's JSON must be smaller than 16 MiB.
pub struct LogStore<C> {
    journal: Journal,
    /// Shared by reads, and exclusive while entries are removed. openraft requires atomic reads,
    /// but a journal's iterator fails when a trim or a truncation overtakes it.
    removal: Arc<RwLock<()>>,
    config: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Opens or creates the store in `dir`. Blocks while the journal recovers.
    pub fn open(dir: &Path, options: Options) -> io::Result<Self> {
        let journal = Journal::open(dir, options).map_err(io::Error::other)?;

        // Finishes a purge that a crash has interrupted.
        if let Some(purged) = Metadata::<C>::load(&journal)?.purged {
            remove_before(&journal, purged.index() + 1).map_err(io::Error::other)?;
        }

        Ok(LogStore { journal, removal: Arc::default(), config: PhantomData })
    }

    async fn update_metadata(&mut self, change: impl FnOnce(&mut Metadata<C>)) -> io::Result<()> {
        let mut metadata = Metadata::load(&self.journal)?;
        change(&mut metadata);

        let json = serde_json::to_vec(&metadata)?;
        blocking(&self.journal, move |journal| journal.set_metadata(&json)).await
    }

    /// Ensures that the next item gets the number `index`. Only an empty log can move there.
    async fn continue_at(&mut self, index: u64) -> io::Result<()> {
        let stored = self.journal.range();
        if index == stored.end {
            return Ok(());
        }
        if !stored.is_empty() {
            return Err(io::Error::other(format!("entry {index} does not follow the stored entries {stored:?}")));
        }

        let _exclusive = self.removal.write().await;
        blocking(&self.journal, move |journal| journal.reset(index)).await
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = LogReader<C>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let last_purged_log_id = Metadata::<C>::load(&self.journal)?.purged;
        let last_log_id = match self.journal.range().next_back() {
            Some(last) => {
                let json = blocking(&self.journal, move |journal| journal.get(last)).await?;
                Some(serde_json::from_slice::<C::Entry>(&json)?.log_id())
            }
            None => last_purged_log_id.clone(),
        };

        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogReader<C> {
        LogReader { journal: self.journal.clone(), removal: Arc::clone(&self.removal), config: PhantomData }
    }

    async fn save_vote(&mut self, vote: &C::Vote) -> io::Result<()> {
        self.update_metadata(|metadata| metadata.vote = Some(vote.clone())).await
    }

    /// Costs two syncs. A program with a durable state machine can omit this method and the next.
    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        self.update_metadata(|metadata| metadata.committed = committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(Metadata::<C>::load(&self.journal)?.committed)
    }

    /// Returns after the sync, because the entries must then be readable, and a journal's readers
    /// see only durable items. To replicate during the sync, a store would also cache the entries.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = entries.into_iter().peekable();
        if let Some(first) = entries.peek().map(RaftEntry::index) {
            self.continue_at(first).await?;
        }

        // A crash between two batches leaves a prefix of the entries, and so no hole.
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for entry in entries {
            let json = serde_json::to_vec(&entry)?;
            if batch_bytes + json.len() > BATCH_BYTES {
                self.journal.submit(batch.drain(..)).await.map_err(io::Error::other)?;
                batch_bytes = 0;
            }
            batch_bytes += json.len();
            batch.push(json);
        }
        self.journal.submit(batch).await.map_err(io::Error::other)?;

        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogIdOf<C>>) -> io::Result<()> {
        let stored = self.journal.range();
        let end = last_kept.map_or(0, |id| id.index() + 1).clamp(stored.start, stored.end);

        let _exclusive = self.removal.write().await;
        blocking(&self.journal, move |journal| journal.truncate_from(end)).await
    }

    async fn purge(&mut self, last_purged: LogIdOf<C>) -> io::Result<()> {
        let start = last_purged.index() + 1;
        self.update_metadata(|metadata| metadata.purged = Some(last_purged)).await?;

        // If power fails here, `open` removes the entries. In the opposite order, a crash could
        // leave an empty log without its last id, and the node would vote for outdated candidates.
        let _exclusive = self.removal.write().await;
        blocking(&self.journal, move |journal| remove_before(journal, start)).await
    }
}

/// Read access to a [`LogStore`], for replication and for the state machine.
pub struct LogReader<C> {
    journal: Journal,
    removal: Arc<RwLock<()>>,
    config: PhantomData<C>,
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogReader<C> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<C::Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let _shared = self.removal.read().await;
        let stored = self.journal.range();
        let start = match range.start_bound() {
            Bound::Included(&index) => stored.start.max(index),
            Bound::Excluded(&index) => stored.start.max(index.saturating_add(1)),
            Bound::Unbounded => stored.start,
        };
        let count = (start..stored.end).take_while(|index| range.contains(index)).count();

        let items: Vec<_> = blocking(&self.journal, move |journal| journal.iter(start).take(count).collect()).await?;
        items.iter().map(|(_, json)| Ok(serde_json::from_slice(json)?)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<C::Vote>> {
        Ok(Metadata::<C>::load(&self.journal)?.vote)
    }
}

/// Everything that openraft stores besides entries.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
struct Metadata<C: RaftTypeConfig> {
    vote: Option<C::Vote>,
    committed: Option<LogIdOf<C>>,
    purged: Option<LogIdOf<C>>,
}

impl<C: RaftTypeConfig> Metadata<C> {
    fn load(journal: &Journal) -> io::Result<Self> {
        let json = journal.metadata();
        if json.is_empty() {
            return Ok(Metadata { vote: None, committed: None, purged: None });
        }
        Ok(serde_json::from_slice(&json)?)
    }
}

/// Removes the entries before `start`, which can be beyond the end after a snapshot's installation.
fn remove_before(journal: &Journal, start: u64) -> Result<(), JournalError> {
    if start > journal.range().end { journal.reset(start) } else { journal.trim_before(start) }
}

/// Runs a call that waits for the disk, without blocking the runtime.
async fn blocking<T: Send + 'static>(
    journal: &Journal,
    call: impl FnOnce(&Journal) -> Result<T, JournalError> + Send + 'static,
) -> io::Result<T> {
    let journal = journal.clone();
    tokio::task::spawn_blocking(move || call(&journal)).await?.map_err(io::Error::other)
}
