//! The list of the replicated tables.

use crate::features::archive::table::Archive;
use crate::features::audit::table::Audit;
use crate::features::cursors::table::Cursors;
use crate::features::idle_time::parts::Outages;
use crate::features::keys::table::Keys;
use crate::features::locks::table::Locks;
use crate::features::producers::Producers;
use crate::features::retention::expiry::Expiry;
use crate::features::snapshots::table::SnapshotCatalogue;
use crate::features::staged::table::TransactionalIds;
use crate::features::streams::table::Streams;
use crate::features::tokens::table::Tokens;
use crate::features::work::table::StreamCursors;
use crate::histories::Histories;
use crate::membership::machine::MachineRecord;
use crate::tables::table::{LogTable, Replicated};
use crate::trims::losses::TrimLosses;
use crate::trims::table::Trims;

#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) trims: Replicated<Trims>,
    pub(crate) cursors: Replicated<Cursors>,
    pub(crate) snapshots: Replicated<SnapshotCatalogue>,
    pub(crate) tokens: Replicated<Tokens>,
    pub(crate) keys: Replicated<Keys>,
    pub(crate) locks: Replicated<Locks>,
    pub(crate) streams: Streams,
    pub(crate) stream_cursors: Replicated<StreamCursors>,
    pub(crate) producers: Replicated<Producers>,
    pub(crate) audit: Replicated<Audit>,
    pub(crate) archive: Replicated<Archive>,
    pub(crate) transactional_ids: Replicated<TransactionalIds>,
    pub(crate) histories: Replicated<Histories>,
    pub(crate) expiry: Replicated<Expiry>,
    pub(crate) outages: Replicated<Outages>,
    pub(crate) machine: Replicated<MachineRecord>,
    pub(crate) trim_losses: Replicated<TrimLosses>,
}

impl Tables {
    /// All tables, in the order of their sections in a checkpoint.
    pub(crate) fn all(&self) -> [&dyn LogTable; 17] {
        [
            &self.trims,
            &self.cursors,
            &self.snapshots,
            &self.tokens,
            &self.keys,
            &self.locks,
            &self.streams,
            &self.stream_cursors,
            &self.producers,
            &self.audit,
            &self.archive,
            &self.transactional_ids,
            &self.histories,
            &self.expiry,
            &self.outages,
            &self.machine,
            &self.trim_losses,
        ]
    }

    pub(crate) fn all_mut(&mut self) -> [&mut dyn LogTable; 17] {
        [
            &mut self.trims,
            &mut self.cursors,
            &mut self.snapshots,
            &mut self.tokens,
            &mut self.keys,
            &mut self.locks,
            &mut self.streams,
            &mut self.stream_cursors,
            &mut self.producers,
            &mut self.audit,
            &mut self.archive,
            &mut self.transactional_ids,
            &mut self.histories,
            &mut self.expiry,
            &mut self.outages,
            &mut self.machine,
            &mut self.trim_losses,
        ]
    }

    /// A cheap copy for reading on another thread.
    pub(crate) fn share(&self) -> Tables {
        Tables {
            trims: self.trims.share(),
            cursors: self.cursors.share(),
            snapshots: self.snapshots.share(),
            tokens: self.tokens.share(),
            keys: self.keys.share(),
            locks: self.locks.share(),
            streams: self.streams.share(),
            stream_cursors: self.stream_cursors.share(),
            producers: self.producers.share(),
            audit: self.audit.share(),
            archive: self.archive.share(),
            transactional_ids: self.transactional_ids.share(),
            histories: self.histories.share(),
            expiry: self.expiry.share(),
            outages: self.outages.share(),
            machine: self.machine.share(),
            trim_losses: self.trim_losses.share(),
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_protocol::access::SCOPE_QUERY_BYTES_MAX;

    use super::*;
    use crate::append::{idempotency_keys, sessions};
    use crate::features::archive::table::ARCHIVE_BYTES_MAX;
    use crate::features::audit::table::AUDIT_BYTES_MAX;
    use crate::features::cursors::table::CURSORS_MAX;
    use crate::features::idle_time::parts::OUTAGES_BYTES_MAX;
    use crate::features::keys::table::{CHANGES_BYTES_MAX, TOTAL_BYTES_MAX};
    use crate::features::locks::table::LOCKS_BYTES_MAX;
    use crate::features::producers::PRODUCERS_BYTES_MAX;
    use crate::features::snapshots::table::NAMES_MAX;
    use crate::features::staged::table::{IDS_BYTES_MAX, OPEN_BYTES_MAX};
    use crate::features::streams::front::SAMPLES_MAX;
    use crate::features::streams::recent_drops::RECENT_DROPS_BYTES_MAX;
    use crate::features::streams::table::{STREAMS_BYTES_MAX, STREAMS_MAX};
    use crate::features::tokens::table::TOKENS_MAX;
    use crate::features::work::table::STREAM_CURSORS_BYTES_MAX;
    use crate::histories::HISTORIES_MAX;

    /// A node cannot continue if its state does not fit into a checkpoint.
    #[test]
    fn all_tables_together_fit_into_a_checkpoint() {
        const VARINT: usize = 10;
        // Bytes that each stream takes in a checkpoint but that do not count towards the stream
        // table's size limit: its owner, stamp, highest timestamp, compaction state, trim state and
        // skip list.
        let uncounted = 4 + 9 + 17 + 17 * VARINT + SAMPLES_MAX * 16 + 40 * 8;
        let largest = [
            sessions::SHARED_SESSIONS_MAX * 64 + sessions::RESULTS_MAX * (1 + 6 * VARINT),
            idempotency_keys::KEYS_MAX * (16 + 5 * VARINT),
            CURSORS_MAX * 512,
            NAMES_MAX * 4096,
            TOKENS_MAX * (256 + SCOPE_QUERY_BYTES_MAX),
            TOTAL_BYTES_MAX + CHANGES_BYTES_MAX,
            LOCKS_BYTES_MAX,
            STREAM_CURSORS_BYTES_MAX,
            PRODUCERS_BYTES_MAX,
            AUDIT_BYTES_MAX,
            ARCHIVE_BYTES_MAX,
            HISTORIES_MAX * 8,
            size_of::<Expiry>(),
            OUTAGES_BYTES_MAX,
            size_of::<MachineRecord>(),
            size_of::<TrimLosses>(),
            // Add `OPEN_BYTES_MAX`, because open transactions can push the cursor table beyond its
            // limit: their consumer offsets become cursors on commit, even if that table is full.
            IDS_BYTES_MAX + OPEN_BYTES_MAX,
            STREAMS_BYTES_MAX + STREAMS_MAX * uncounted + RECENT_DROPS_BYTES_MAX,
        ];
        // `largest` must have a size budget for every table in `Tables::all` except the trim table,
        // which is stored in the checkpoint's header (-1). It also has budgets for the sessions and
        // the idempotency keys, which are not tables (+2).
        assert_eq!(largest.len(), Tables::default().all().len() + 1, "a new table needs a budget");
        let sum: usize = largest.iter().sum();
        assert!(sum <= graven_snapshot::STATE_BYTES_MAX, "{sum} bytes");
    }
}
