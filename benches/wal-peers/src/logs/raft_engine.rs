//! raft-engine, with one Raft group for each writer, and without compression.

use std::path::Path;

use protobuf::descriptor::UninterpretedOption;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use super::{FILE_BYTES, Files, Log};
use crate::Result;

/// The limit of one write. A read verifies the whole write that contains its item.
const WRITE_BYTES: usize = 32 << 10;
const ITEMS_PER_FETCH: u64 = 64;
const FIRST_INDEX: u64 = 1;

pub struct Adapter(Engine);

impl Adapter {
    pub fn open(dir: &Path, files: Files) -> Result<Adapter> {
        let file_size = ReadableSize(FILE_BYTES as u64);
        let config = Config {
            dir: dir.to_str().ok_or("the path is not UTF-8")?.to_owned(),
            batch_compression_threshold: ReadableSize(0),
            target_file_size: file_size,
            prefill_limit: Some(file_size),
            prefill_for_recycle: files == Files::ZeroFilled,
            ..Config::default()
        };
        let log = Adapter(Engine::open(config)?);

        // The engine takes a zero-filled file only when it rotates.
        if files == Files::ZeroFilled {
            let filler = vec![0; WRITE_BYTES];
            log.append(0, &vec![filler.as_slice(); FILE_BYTES / WRITE_BYTES])?;
        }
        Ok(log)
    }

    fn next_index(&self, group: u64) -> u64 {
        self.0.last_index(group).map_or(FIRST_INDEX, |last| last + 1)
    }
}

impl Log for Adapter {
    fn append(&self, writer: u64, items: &[&[u8]]) -> Result<()> {
        let mut next = self.next_index(writer);
        let end = next + items.len() as u64;
        let mut batch = LogBatch::default();

        for part in items.chunks(WRITE_BYTES / items[0].len()) {
            let mut messages = Vec::with_capacity(part.len());
            for item in part {
                let mut message = UninterpretedOption::new();
                message.set_positive_int_value(next);
                message.set_string_value(item.to_vec());
                messages.push(message);
                next += 1;
            }

            let needs_sync = next == end;
            batch.add_entries::<Schema>(writer, &messages)?;
            self.0.write(&mut batch, needs_sync)?;
        }
        Ok(())
    }

    fn read(&self, number: u64) -> Result<usize> {
        let message = self.0.get_entry::<Schema>(0, FIRST_INDEX + number)?.ok_or("an item is missing")?;
        Ok(message.get_string_value().len())
    }

    fn scan(&self) -> Result<usize> {
        let end = self.next_index(0);
        let mut next = FIRST_INDEX;
        let mut messages = Vec::new();
        let mut total = 0;

        while next < end {
            let fetch_end = end.min(next + ITEMS_PER_FETCH);
            self.0.fetch_entries_to::<Schema>(0, next, fetch_end, None, &mut messages)?;
            for message in messages.drain(..) {
                total += message.get_string_value().len();
            }
            next = fetch_end;
        }
        Ok(total)
    }
}

/// Stores items in one of protobuf's own messages, which has fields for an integer and for bytes.
struct Schema;

impl MessageExt for Schema {
    type Entry = UninterpretedOption;

    fn index(message: &UninterpretedOption) -> u64 {
        message.get_positive_int_value()
    }
}
