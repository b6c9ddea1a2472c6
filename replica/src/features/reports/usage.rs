//! How full the shared tables are, for metrics and `graven doctor`.

use graven_protocol::scheduled::SCHEDULED_MAX;
use graven_protocol::tables::TableUsage;

use crate::append::idempotency_keys::KEYS_MAX;
use crate::append::sessions::SHARED_SESSIONS_MAX;
use crate::features::cursors::table::CURSORS_MAX;
use crate::features::keys::table::TOTAL_BYTES_MAX;
use crate::features::locks::table::LOCKS_BYTES_MAX;
use crate::features::producers::KAFKA_PRODUCERS_MAX;
use crate::features::snapshots::table::NAMES_MAX;
use crate::features::staged::table::{IDS_BYTES_MAX, OPEN_BYTES_MAX};
use crate::features::streams::table::{STREAMS_BYTES_MAX, STREAMS_MAX};
use crate::features::tokens::table::TOKENS_MAX;
use crate::features::work::table::STREAM_CURSORS_BYTES_MAX;
use crate::replica::Replica;

impl Replica {
    /// The usage of each shared table, including uncommitted changes. Idempotency keys that have
    /// expired at `now_ms` do not count.
    #[must_use]
    pub fn table_usage(&self, now_ms: u64) -> Vec<TableUsage> {
        let refusing = |name: &str, used: usize, limit: usize| TableUsage {
            name: name.to_owned(),
            used: used as u64,
            limit: limit as u64,
            evicts: false,
        };
        let evicting = |name, used, limit| TableUsage { evicts: true, ..refusing(name, used, limit) };

        let tables = &self.tables;
        let ids = tables.transactional_ids.latest();
        vec![
            evicting("append_sessions", self.sessions.len(), SHARED_SESSIONS_MAX),
            refusing("idempotency_keys", self.sessions.keys().held(now_ms), KEYS_MAX),
            refusing("streams", tables.streams.latest_len(), STREAMS_MAX),
            refusing("stream_bytes", tables.streams.summary.bytes, STREAMS_BYTES_MAX),
            refusing("key_bytes", tables.keys.latest().bytes(), TOTAL_BYTES_MAX),
            refusing("lock_bytes", tables.locks.latest().bytes(), LOCKS_BYTES_MAX),
            refusing("log_cursors", tables.cursors.latest().len(), CURSORS_MAX),
            refusing("stream_cursor_bytes", tables.stream_cursors.latest().bytes, STREAM_CURSORS_BYTES_MAX),
            refusing("scheduled_records", tables.streams.summary.schedules.records, SCHEDULED_MAX),
            refusing("snapshots", tables.snapshots.latest().iter().count(), NAMES_MAX),
            refusing("tokens", tables.tokens.latest().iter().count(), TOKENS_MAX),
            evicting("kafka_producers", tables.producers.latest().len(), KAFKA_PRODUCERS_MAX),
            evicting("transactional_id_bytes", ids.bytes, IDS_BYTES_MAX),
            refusing("open_transaction_bytes", ids.open_bytes, OPEN_BYTES_MAX),
        ]
    }
}
