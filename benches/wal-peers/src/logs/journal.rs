//! graven-wal's `Journal`, with its default options.

use std::hint::black_box;
use std::path::Path;

use graven_wal::{Bytes, Journal, JournalError, Options};

use super::Log;
use crate::Result;

type Item = std::result::Result<(u64, Bytes), JournalError>;

pub struct Adapter(Journal);

impl Adapter {
    pub fn open(dir: &Path) -> Result<Adapter> {
        Ok(Adapter(Journal::open(dir, Options::default())?))
    }
}

impl Log for Adapter {
    fn append(&self, _writer: u64, items: &[&[u8]]) -> Result<()> {
        self.0.append_batch(items)?;
        Ok(())
    }

    fn read(&self, number: u64) -> Result<usize> {
        Ok(black_box(self.0.get(number)?).len())
    }

    fn scan(&self) -> Result<usize> {
        total_bytes(self.0.iter(0))
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        self.0.close().expect("the journal does not close");
    }
}

pub fn total_bytes(items: impl Iterator<Item = Item>) -> Result<usize> {
    let mut total = 0;
    for item in items {
        let (_, bytes) = item?;
        total += black_box(bytes).len();
    }
    Ok(total)
}
