//! okaywal, with one entry for each append and one chunk for each item.
//!
//! A checkpoint would discard the items, so none is ever due, and the log stays a single file.

use std::io::{self, Read};
use std::mem;
use std::path::Path;
use std::sync::{Arc, Mutex};

use okaywal::{Configuration, Entry, EntryId, LogManager, LogPosition, ReadChunkResult, SegmentReader, WriteAheadLog};

use super::{FILE_BYTES, Files, Log};
use crate::Result;

const DAMAGED: &str = "a chunk does not match its checksum";

pub struct Adapter {
    log: WriteAheadLog,
    index: Index,
}

impl Adapter {
    pub fn open(dir: &Path, files: Files) -> Result<Adapter> {
        let defaults = Configuration::default_for(dir);
        let configuration = match files {
            Files::Default => defaults,
            Files::ZeroFilled => defaults.preallocate_bytes(FILE_BYTES as u32),
        };

        let indexer = Indexer::default();
        let log = configuration.checkpoint_after_bytes(u64::MAX).open(indexer.clone())?;
        let index = mem::take(&mut *indexer.0.lock().expect("recovery has panicked"));
        Ok(Adapter { log, index })
    }
}

impl Log for Adapter {
    fn append(&self, _writer: u64, items: &[&[u8]]) -> Result<()> {
        let mut writer = self.log.begin_entry()?;
        for item in items {
            writer.write_chunk(item)?;
        }
        writer.commit()?;
        Ok(())
    }

    fn read(&self, number: u64) -> Result<usize> {
        let position = self.index.chunks.get(number as usize).ok_or("an item is missing")?;
        let mut reader = self.log.read_at(*position)?;
        let mut item = vec![0; reader.chunk_length() as usize];
        reader.read_exact(&mut item)?;

        if !reader.crc_is_valid()? {
            return Err(DAMAGED.into());
        }
        Ok(item.len())
    }

    /// Recovery has already read and verified every item.
    fn scan(&self) -> Result<usize> {
        Ok(self.index.total_bytes)
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        self.log.clone().shutdown().expect("okaywal does not shut down");
    }
}

/// The positions of the recovered items, which okaywal leaves to its user to remember.
#[derive(Debug, Default)]
struct Index {
    chunks: Vec<LogPosition>,
    total_bytes: usize,
}

#[derive(Debug, Default, Clone)]
struct Indexer(Arc<Mutex<Index>>);

impl LogManager for Indexer {
    /// Reads each chunk, because okaywal 0.3.1 ends its recovery early if chunks are skipped.
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        let mut index = self.0.lock().expect("recovery has panicked");
        loop {
            let mut chunk = match entry.read_chunk()? {
                ReadChunkResult::Chunk(chunk) => chunk,
                ReadChunkResult::EndOfEntry => return Ok(()),
                ReadChunkResult::AbortedEntry => return Err(io::Error::other("an entry is incomplete")),
            };

            index.chunks.push(chunk.log_position());
            index.total_bytes += chunk.read_all()?.len();
            if !chunk.check_crc()? {
                return Err(io::Error::other(DAMAGED));
            }
        }
    }

    fn checkpoint_to(&mut self, _: EntryId, _: &mut SegmentReader, _: &WriteAheadLog) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
