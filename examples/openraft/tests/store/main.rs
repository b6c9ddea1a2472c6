//! openraft's storage suite, and the cases that it leaves out.

mod machine;

use std::ops::Range;

use graven_openraft_example::LogStore;
use graven_wal::{Journal, Options};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::{EntryOf, LogIdOf};
use openraft::{RaftLogReader, StorageError, Vote};
use tempfile::TempDir;

use machine::Machine;

openraft::declare_raft_types!(pub Types: D = String, R = ());

#[tokio::test]
async fn passes_openrafts_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn every_change_survives_reopening() {
    let dir = TempDir::new().unwrap();
    let vote = Vote::new_committed(2, 1);
    let mut store = open(&dir);
    store.blocking_append(entries(1, 0..10)).await.unwrap();
    store.save_vote(&vote).await.unwrap();
    store.truncate_after(Some(id(1, 5))).await.unwrap();
    store.blocking_append(entries(2, 6..8)).await.unwrap();
    store.save_committed(Some(id(2, 6))).await.unwrap();
    store.purge(id(1, 2)).await.unwrap();
    drop(store);

    let mut store = open(&dir);
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(id(1, 2)));
    assert_eq!(state.last_log_id, Some(id(2, 7)));
    assert_eq!(store.read_committed().await.unwrap(), Some(id(2, 6)));
    assert_eq!(store.get_log_reader().await.read_vote().await.unwrap(), Some(vote));
    assert_eq!(read_all(&mut store).await, [entries(1, 3..6), entries(2, 6..8)].concat());
}

#[tokio::test]
async fn opening_finishes_an_interrupted_purge() {
    // Inside the log, at its last entry, and beyond its end.
    for purged in [4, 9, 20] {
        let dir = TempDir::new().unwrap();
        open(&dir).blocking_append(entries(1, 0..10)).await.unwrap();

        // Only the first step of a purge.
        let journal = Journal::open(dir.path(), options()).unwrap();
        let metadata = serde_json::json!({ "purged": id(1, purged) });
        journal.set_metadata(metadata.to_string().as_bytes()).unwrap();
        journal.close().unwrap();

        let mut store = open(&dir);
        let last = purged.max(9);
        assert_eq!(store.get_log_state().await.unwrap().last_log_id, Some(id(1, last)));

        store.blocking_append(entries(1, last + 1..last + 3)).await.unwrap();
        assert_eq!(read_all(&mut store).await, entries(1, purged + 1..last + 3));
    }
}

#[tokio::test]
async fn an_append_that_would_leave_a_hole_is_refused() {
    let dir = TempDir::new().unwrap();
    let mut store = open(&dir);
    store.blocking_append(entries(1, 0..3)).await.unwrap();

    assert!(store.blocking_append(entries(1, 4..6)).await.is_err());
    assert_eq!(read_all(&mut store).await, entries(1, 0..3));
}

#[tokio::test]
async fn an_append_may_exceed_the_journals_largest_batch() {
    let dir = TempDir::new().unwrap();
    let mut store = open(&dir);
    let large: Vec<_> = (0..3).map(|index| EntryOf::<Types>::new_normal(id(1, index), "x".repeat(6 << 20))).collect();

    store.blocking_append(large.clone()).await.unwrap();
    assert!(read_all(&mut store).await == large);
}

struct Builder;

impl StoreBuilder<Types, LogStore<Types>, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore<Types>, Machine), StorageError<Types>> {
        let dir = TempDir::new().expect("no temporary directory");
        let store = open(&dir);
        Ok((dir, store, Machine::default()))
    }
}

/// Small segments, because the suite creates a journal for each of its tests.
fn options() -> Options {
    Options { segment_bytes: 64 << 10, ..Options::default() }
}

fn open(dir: &TempDir) -> LogStore<Types> {
    LogStore::open(dir.path(), options()).expect("the store does not open")
}

fn id(term: u64, index: u64) -> LogIdOf<Types> {
    openraft::testing::log_id::<Types>(term, 1, index)
}

fn entries(term: u64, indexes: Range<u64>) -> Vec<EntryOf<Types>> {
    indexes.map(|index| RaftEntry::new_normal(id(term, index), format!("set x = {index}"))).collect()
}

async fn read_all(store: &mut LogStore<Types>) -> Vec<EntryOf<Types>> {
    store.get_log_reader().await.try_get_log_entries(..).await.expect("the log is unreadable")
}
