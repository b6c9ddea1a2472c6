//! raft-log, with its default cache. Writers hold a lock to append, but not to wait for the sync.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::{Config, RaftLog, Types};

use super::{FILE_BYTES, Log};
use crate::Result;

/// How long a sync waits for further writes. The default of 1 ms would dominate the latency, and
/// zero turns group commit off.
const GROUP_COMMIT_WAIT: Duration = Duration::from_micros(20);
const TERM: u64 = 1;

pub struct Adapter(Mutex<RaftLog<Schema>>);

impl Adapter {
    pub fn open(dir: &Path) -> Result<Adapter> {
        let mut config = Config::new(dir.to_str().ok_or("the path is not UTF-8")?);
        config.wal.flush_batch_wait = Some(GROUP_COMMIT_WAIT);
        config.wal.chunk_max_size = Some(FILE_BYTES);
        Ok(Adapter(Mutex::new(RaftLog::open(Arc::new(config))?)))
    }

    fn lock(&self) -> MutexGuard<'_, RaftLog<Schema>> {
        self.0.lock().expect("a writer has panicked")
    }

    fn read_range(&self, start: u64, end: u64) -> Result<usize> {
        let mut total = 0;
        for entry in self.lock().read(start, end) {
            let (_, item) = entry?;
            total += item.len();
        }
        Ok(total)
    }
}

impl Log for Adapter {
    fn append(&self, _writer: u64, items: &[&[u8]]) -> Result<()> {
        let (callback, outcome) = mpsc::sync_channel(1);
        {
            let mut log = self.lock();
            let next = Schema::next_log_index(log.log_state().last());
            let ids = (next..).map(|index| (TERM, index));
            log.append(ids.zip(items.iter().map(|item| item.to_vec())))?;
            log.flush(true, Some(callback))?;
        }

        outcome.recv()??;
        Ok(())
    }

    fn read(&self, number: u64) -> Result<usize> {
        self.read_range(number, number + 1)
    }

    fn scan(&self) -> Result<usize> {
        self.read_range(0, u64::MAX)
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Schema;

impl Types for Schema {
    type Callback = mpsc::SyncSender<io::Result<()>>;
    type LogId = (u64, u64);
    type LogPayload = Vec<u8>;
    type UserData = String;
    type Vote = (u64, u64);

    fn log_index(&(_term, index): &Self::LogId) -> u64 {
        index
    }

    fn payload_size(item: &Self::LogPayload) -> u64 {
        item.len() as u64
    }
}
