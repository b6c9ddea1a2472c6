//! Rebuilds a record from its dead letter, for `--failed`.

use graven_net::client::{Item, NamedStream, Start, SubscribeOptions, WorkRecord};
use graven_protocol::record_fields::{JsonBytes, RecordFields};
use serde::Deserialize;

use crate::error::CliResult;

/// The original record of a dead letter.
pub(super) struct Original {
    pub(super) record: WorkRecord,
    /// The metadata was too large for the dead letter. `record` has only its key and headers.
    is_cut: bool,
}

impl Original {
    /// Decodes the original record from a dead letter. Returns `None` if the letter belongs to
    /// another cursor, or only reports trimmed records.
    pub(super) fn of(letter: &WorkRecord, own_cursor: &str) -> Option<Original> {
        #[derive(Deserialize)]
        struct Letter {
            offset: u64,
            timestamp: u64,
            cursor: String,
            attempts: u32,
            meta: Option<JsonBytes>,
            #[serde(default)]
            cut: bool,
        }

        let Letter { offset, timestamp, cursor, attempts, meta, cut } = serde_json::from_slice(&letter.meta).ok()?;
        let fields = RecordFields::of(&letter.meta);
        let meta = match meta {
            Some(JsonBytes(meta)) => meta,
            None if !fields.is_empty() => fields.encode(timestamp.cast_signed()),
            None => Vec::new(),
        };

        let attempt = attempts.saturating_add(letter.attempt);
        let record = WorkRecord { offset, timestamp, attempt, meta, payload: letter.payload.clone() };
        (cursor == own_cursor).then_some(Original { record, is_cut: cut })
    }

    /// Fetches the metadata from `source` if the dead letter omitted it. Returns `false` if that is
    /// impossible, because the record has been deleted from `source`.
    pub(super) async fn complete(&mut self, source: &NamedStream) -> CliResult<bool> {
        let WorkRecord { offset, timestamp, .. } = self.record;
        if !self.is_cut {
            return Ok(true);
        }
        // If the stream was dropped and recreated, `offset` may be beyond its end.
        if source.info().await?.is_none_or(|info| info.next_offset <= offset) {
            return Ok(false);
        }

        let mut options = SubscribeOptions::new(Start::Offset(offset));
        options.until = Some(offset + 1);
        options.skip_trimmed = true;
        let mut items = source.subscribe_with(options).await?;
        while let Some(item) = items.next().await {
            let Item::Records(batch) = item? else { continue };
            if let Some(stored) = batch.iter().find(|stored| (stored.offset, stored.timestamp) == (offset, timestamp)) {
                self.record.meta = stored.meta.to_vec();
                return Ok(true);
            }
        }
        Ok(false)
    }
}
