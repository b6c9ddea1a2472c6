//! The libraries, and the interface through which the loads use them.

pub mod journal;
mod okaywal;
mod raft_engine;
mod raft_log;

use std::path::Path;

use crate::Result;
use crate::sync_check::SyncMark;

/// The peers' file size, equal to the journal's default segment size.
const FILE_BYTES: usize = 64 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Library {
    Journal,
    Okaywal,
    RaftEngine,
    RaftLog,
}

impl Library {
    pub const ALL: [Library; 4] = [Library::Journal, Library::Okaywal, Library::RaftEngine, Library::RaftLog];

    pub fn parse(name: &str) -> Result<Library> {
        let library = Library::ALL.into_iter().find(|library| library.name() == name);
        library.ok_or_else(|| format!("{name:?} is no library; see --help").into())
    }

    pub fn name(self) -> &'static str {
        match self {
            Library::Journal => "journal",
            Library::Okaywal => "okaywal",
            Library::RaftEngine => "raft-engine",
            Library::RaftLog => "raft-log",
        }
    }

    /// Opens or creates a log, which is closed when dropped.
    pub fn open(self, dir: &Path, files: Files) -> Result<Box<dyn Log>> {
        Ok(match self {
            Library::Journal => Box::new(journal::Adapter::open(dir)?),
            Library::Okaywal => Box::new(okaywal::Adapter::open(dir, files)?),
            Library::RaftEngine => Box::new(raft_engine::Adapter::open(dir, files)?),
            Library::RaftLog => Box::new(raft_log::Adapter::open(dir)?),
        })
    }
}

/// How okaywal and raft-engine prepare their files. The others have no such setting: the journal
/// zero-fills by itself, and raft-log never does.
#[derive(Clone, Copy, PartialEq)]
pub enum Files {
    Default,
    /// Appends overwrite zeros, so a sync does not have to allocate blocks.
    ZeroFilled,
}

pub trait Log: Sync {
    /// Durably appends at least one item, all of equal length. `writer` identifies the thread.
    fn append(&self, writer: u64, items: &[&[u8]]) -> Result<()>;

    /// Reads one of writer 0's items from a reopened log, and returns its length.
    fn read(&self, number: u64) -> Result<usize>;

    /// Reads all of writer 0's items from a reopened log, and returns their total length.
    fn scan(&self) -> Result<usize>;

    /// Appends, and fails if the library has not waited for a sync.
    fn append_checked(&self, writer: u64, items: &[&[u8]]) -> Result<()> {
        let mark = SyncMark::now();
        self.append(writer, items)?;
        mark.ensure_synced()
    }
}
