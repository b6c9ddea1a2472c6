//! Replicated tables: state that every node derives from the committed log entries in the same way.
//!
//! Each feature implements `Table` in its `table.rs`: its commands, their effects, and its
//! encoding in a checkpoint. `Replicated` implements everything else. To add a table, add its
//! field to `Tables`, and list it in `Tables::all`, `Tables::all_mut` and `Tables::share`.
//!
//! In a checkpoint, the tables follow the sessions as tagged sections: `snapshot/FORMAT.md`.

pub(crate) mod table;
mod usage;
pub(crate) mod view;

use std::sync::LazyLock;

use graven_frame::{Frame, FrameError, Kind};

use self::table::{LogTable, Replicated};
use crate::append::idempotency_keys::IdempotencyKeys;
use crate::background::Background;
use crate::codec::Fields;
use crate::context::{Context, ControlEntry};
use crate::features::archive::table::Archive;
use crate::features::audit::table::Audit;
use crate::features::cursors::table::Cursors;
use crate::features::keys::table::Keys;
use crate::features::locks::table::Locks;
use crate::features::snapshots::table::SnapshotCatalogue;
use crate::features::staged::table::TransactionalIds;
use crate::features::streams::table::Streams;
use crate::features::tokens::table::Tokens;
use crate::features::topics::producers::Producers;
use crate::features::transactions::entry::table_commands;
use crate::features::work::table::StreamCursors;
use crate::histories::Histories;
use crate::idle_time::parts::Outages;
use crate::trims::expiry::Expiry;
use crate::trims::table::Trims;
// Re-exports that keep older import paths working.
#[doc(hidden)]
pub use crate::{
    features::archive::table as archive, features::audit::table as audit, features::cursors::table as cursors,
    features::groups::table as consumer_groups, features::keys::table as keys, features::locks::table as locks,
    features::snapshots::files as snapshot_files, features::snapshots::table as snapshot_catalogue,
    features::streams::table as streams, features::tokens::table as tokens, features::topics::producers,
    features::work::queue as work_queue, features::work::table as stream_cursors, trims::retention,
};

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
}

impl Tables {
    /// Whether an outage that began at `since_ms` must be recorded in the log, because the outage
    /// would otherwise count towards the timeout of a topic, consumer group, replay, transaction or
    /// worker lease. See [`crate::idle_time`].
    pub(crate) fn needs_outage(&self, since_ms: u64) -> bool {
        crate::features::topics::commands::expiring_partitions(&self.streams).next().is_some()
            || self.streams.next_replay_end(since_ms).is_some()
            || self.stream_cursors.latest().has_timeouts()
            || !self.transactional_ids.latest().is_empty()
    }

    /// All tables, in the order of their sections in a checkpoint.
    fn all(&self) -> [&dyn LogTable; 15] {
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
        ]
    }

    fn all_mut(&mut self) -> [&mut dyn LogTable; 15] {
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
        }
    }

    /// Checks that the tables can decode an entry. An entry that fails this check must not be
    /// stored.
    pub(crate) fn check(frame: &Frame) -> Result<(), FrameError> {
        if frame.header().has_commands() {
            return table_commands(frame)?.iter().try_for_each(Tables::check);
        }

        static EMPTY: LazyLock<Tables> = LazyLock::new(Tables::default);
        EMPTY.all().into_iter().try_for_each(|table| table.check(frame))
    }

    /// Applies a newly appended entry to the tables' uncommitted state. Readers see the change only
    /// after [`Tables::pass`].
    pub(crate) fn note(&mut self, frame: &Frame) -> Result<(), FrameError> {
        if frame.header().has_commands() {
            return self.note_transaction(frame);
        }
        self.all_mut().into_iter().try_for_each(|table| table.note(frame))
    }

    /// Applies a transaction's appends, then each of its commands, all at the transaction's log
    /// index.
    #[cold]
    fn note_transaction(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let commands = table_commands(frame)?;
        if frame.header().kind == Kind::Records {
            self.all_mut().into_iter().try_for_each(|table| table.note(frame))?;
        }
        for command in &commands {
            self.streams.reopen(frame.header().index);
            self.note(command)?;
        }
        Ok(())
    }

    pub(crate) fn truncate(&mut self, index: u64, background: &mut Background) {
        for table in self.all_mut() {
            table.truncate(index, background);
        }
    }

    /// Makes the entries up to `index` visible to readers.
    pub(crate) fn pass(&mut self, index: u64) {
        for table in self.all_mut() {
            table.pass(index);
        }
    }

    /// Takes a step in freeing the cursors of dropped streams, if any are left.
    pub(crate) fn free_dropped_cursors(&mut self) {
        if self.stream_cursors.latest().has_dropped() || self.stream_cursors.visible().has_dropped() {
            self.stream_cursors.change(StreamCursors::free_dropped);
        }
    }

    /// Replaces all tables with those of an installed checkpoint. Their change counters keep
    /// increasing, so that watchers notice the replacement. Returns the old tables.
    pub(crate) fn replace(&mut self, mut by: Tables) -> Tables {
        for (table, before) in by.all_mut().into_iter().zip(self.all()) {
            table.go_on_from(before);
        }
        std::mem::replace(self, by)
    }

    /// The first offset to show to readers, given that the log on disk begins at offset
    /// `log_begins`. After a restart, the two offsets can differ until the node learns that its
    /// last trim is committed. The result is never stored as a trim, because a node with a full
    /// disk also deletes log segments without a trim, to make room for a checkpoint.
    pub(crate) fn first_offset(&self, log_begins: u64) -> u64 {
        let is_trimmed = self.trims.latest().first_offset >= log_begins;
        self.trims.visible().first_offset.max(if is_trimmed { log_begins } else { 0 })
    }

    /// Builds an entry that trims the log up to offset `log_begins`, if the records before that
    /// offset are missing although they were never trimmed or archived. This happens after a
    /// point-in-time restore or a disaster recovery. Returns `None` if archive files exist: the
    /// trim would delete them, so the operator must decide.
    pub(crate) fn trim_of_lost(&self, ctx: &Context, log_begins: u64) -> Option<ControlEntry> {
        let list = self.archive.latest().list();
        let is_lost = self.trims.latest().first_offset.max(list.front) < log_begins && list.files.is_empty();
        (is_lost && ctx.not_serving().is_none() && ctx.knows_its_term())
            .then(|| ControlEntry::new(Kind::RESERVE_COMMAND, crate::trims::table::encode_trim(log_begins)))
    }

    /// Appends the committed state of each table, and the idempotency keys, to a checkpoint as
    /// tagged sections. Returns `false` and writes nothing if all tables are empty and there are no
    /// idempotency keys. `key_history_bytes` limits the recent changes of keys that are included.
    pub(crate) fn encode(&self, keys: &IdempotencyKeys, key_history_bytes: usize, out: &mut Vec<u8>) -> bool {
        let keys = keys.encode().map(|bytes| (KEYS_SECTION, bytes));
        let history = self.keys.visible().encode_history(key_history_bytes).map(|bytes| (KEY_HISTORY_SECTION, bytes));
        let mut sections: Vec<_> =
            self.all().into_iter().filter_map(LogTable::section).chain(keys).chain(history).collect();
        sections.sort_by_key(|(tag, _)| *tag);
        if sections.is_empty() {
            return false;
        }

        out.extend((sections.len() as u32).to_le_bytes());
        for (tag, bytes) in &sections {
            out.extend(tag.to_le_bytes());
            out.extend((bytes.len() as u32).to_le_bytes());
            out.extend(bytes);
        }
        true
    }

    /// Decodes the output of [`Tables::encode`]; `None` if it is malformed or contains an unknown
    /// table.
    pub(crate) fn decode(from: &mut Fields<'_>) -> Option<(Tables, IdempotencyKeys)> {
        let mut tables = Tables::default();
        let mut keys = IdempotencyKeys::default();
        let mut previous_tag = 0;
        for _ in 0..from.u32()? {
            let tag = from.u32()?;
            let len = from.u32()?;
            let bytes = from.bytes(usize::try_from(len).ok()?)?;
            if tag <= previous_tag {
                return None;
            }
            previous_tag = tag;

            if tag == KEYS_SECTION {
                let mut section = Fields::new(bytes);
                keys = IdempotencyKeys::decode(&mut section).filter(|_| section.rest().is_empty())?;
                continue;
            }
            if tag == KEY_HISTORY_SECTION {
                let changes = tables.keys.visible().decode_history(bytes)?;
                tables.keys.change(|keys| keys.set_history(&changes));
                continue;
            }
            let decode_into = |table: &mut dyn LogTable| {
                let mut section = Fields::new(bytes);
                table.read_section(tag, &mut section).is_some() && section.rest().is_empty()
            };
            if !tables.all_mut().into_iter().any(decode_into) {
                return None;
            }
        }
        Some((tables, keys))
    }
}

/// Tag of the checkpoint section that holds the idempotency keys. The idempotency keys are not a
/// [`Table`], because ordinary appends change them.
const KEYS_SECTION: u32 = 3;
/// Tag of the checkpoint section that holds the recent changes of the key-value table.
const KEY_HISTORY_SECTION: u32 = 15;

#[cfg(test)]
mod tests {
    use graven_protocol::access::SCOPE_QUERY_BYTES_MAX;

    use super::*;
    use crate::append::{idempotency_keys, sessions};
    use crate::features::archive::table::ARCHIVE_BYTES_MAX;
    use crate::features::audit::table::AUDIT_BYTES_MAX;
    use crate::features::cursors::table::CURSORS_MAX;
    use crate::features::keys::table::{CHANGES_BYTES_MAX, TOTAL_BYTES_MAX};
    use crate::features::locks::table::LOCKS_BYTES_MAX;
    use crate::features::snapshots::table::NAMES_MAX;
    use crate::features::staged::table::{IDS_BYTES_MAX, OPEN_BYTES_MAX};
    use crate::features::streams::front::SAMPLES_MAX;
    use crate::features::streams::table::{STREAMS_BYTES_MAX, STREAMS_MAX};
    use crate::features::tokens::table::TOKENS_MAX;
    use crate::features::topics::producers::PRODUCERS_BYTES_MAX;
    use crate::features::work::table::STREAM_CURSORS_BYTES_MAX;
    use crate::histories::HISTORIES_MAX;
    use crate::idle_time::parts::OUTAGES_BYTES_MAX;

    /// A node cannot continue if its state does not fit into a checkpoint.
    #[test]
    fn all_tables_together_fit_into_a_checkpoint() {
        const VARINT: usize = 10;
        // Bytes that each stream takes in a checkpoint but that do not count towards the stream
        // table's size limit: its owner, highest timestamp, compaction state, trim state and skip
        // list.
        let uncounted = 4 + 9 + 17 + 14 * VARINT + SAMPLES_MAX * 16 + 40 * 8;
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
            // Also count the size of open transactions. The consumer offsets that they have staged
            // become cursors on commit, even if the cursor table is full.
            IDS_BYTES_MAX + OPEN_BYTES_MAX,
            STREAMS_BYTES_MAX + STREAMS_MAX * uncounted,
        ];
        // `largest` must have a size budget for every table in `Tables::all` except the trim table,
        // which is stored in the checkpoint's header (-1). It also has budgets for the sessions and
        // the idempotency keys, which are not tables (+2).
        assert_eq!(largest.len(), Tables::default().all().len() + 1, "a new table needs a budget");
        let sum: usize = largest.iter().sum();
        assert!(sum <= graven_snapshot::STATE_BYTES_MAX, "{sum} bytes");
    }
}
