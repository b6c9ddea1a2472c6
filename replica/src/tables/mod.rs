//! Replicated tables: state that every node derives from the committed log entries in the same way.
//!
//! Each feature implements `Table` in its `table.rs`: its commands, their effects, and its encoding
//! in a checkpoint. `Replicated` implements everything else. To add a table, add it to
//! `features/list/tables.rs`. This file has the operations on all tables at once, such as applying
//! an entry, undoing entries and encoding a checkpoint.
//!
//! In a checkpoint, the tables follow the sessions as tagged sections: `snapshot/FORMAT.md`.

pub(crate) mod table;
pub(crate) mod tags;

use std::sync::LazyLock;

use graven_frame::{Frame, FrameError, Kind};
use graven_raft::Index;

use self::table::LogTable;
use crate::append::idempotency_keys::IdempotencyKeys;
use crate::background::Background;
use crate::codec::{Fields, TableError};
use crate::features::list::Tables;
use crate::offsets::LogOffset;
impl Tables {
    /// Checks that the tables can decode an entry. An entry that fails this check must not be
    /// stored.
    pub(crate) fn check(frame: &Frame) -> Result<(), FrameError> {
        if frame.header().has_commands() {
            return Tables::commands_in(frame)?.iter().try_for_each(Tables::check);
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
        let commands = Tables::commands_in(frame)?;
        if frame.header().kind == Kind::Records {
            self.all_mut().into_iter().try_for_each(|table| table.note(frame))?;
        }
        for command in &commands {
            self.begin_command(Index(frame.header().index));
            self.note(command)?;
        }
        Ok(())
    }

    pub(crate) fn truncate(&mut self, index: Index, background: &mut Background) {
        for table in self.all_mut() {
            table.truncate(index, background);
        }
    }

    /// Makes the entries up to `index` visible to readers.
    pub(crate) fn pass(&mut self, index: Index) {
        for table in self.all_mut() {
            table.pass(index);
        }
    }

    /// Replaces all tables with those of an installed checkpoint. Their change counters keep
    /// increasing, so that watchers notice the replacement. Returns the old tables.
    pub(crate) fn replace(&mut self, mut by: Tables) -> Tables {
        for (table, before) in by.all_mut().into_iter().zip(self.all()) {
            table.advance_version_past(before);
        }
        std::mem::replace(self, by)
    }

    /// The first offset to show to readers: normally that of the last committed trim. `log_begins`
    /// is the offset at which the log on disk begins. After a restart, the node may not know yet
    /// that its last trim is committed. If that trim reaches `log_begins`, the result is at least
    /// `log_begins`.
    ///
    /// The result is never written to the table of trims. Missing segments do not prove a trim,
    /// because a node with a full disk also deletes segments to make room for a checkpoint.
    pub(crate) fn first_offset(&self, log_begins: LogOffset) -> LogOffset {
        let is_trimmed = self.trims.latest().first_offset >= log_begins;
        self.trims.visible().first_offset.max(if is_trimmed { log_begins } else { LogOffset::ZERO })
    }

    /// Appends the committed state of each table, and the idempotency keys, to a checkpoint as
    /// tagged sections. `history_bytes` limits the recent changes that are included.
    pub(crate) fn encode(&self, keys: &IdempotencyKeys, feature_level: u32, history_bytes: usize, out: &mut Vec<u8>) {
        let keys = keys.encode().map(|bytes| (KEYS_SECTION, bytes));
        let history = self.encode_history(history_bytes).map(|bytes| (HISTORY_SECTION, bytes));
        let drops = self.encode_drops(feature_level).map(|bytes| (DROPS_SECTION, bytes));
        let mut sections: Vec<_> =
            self.all().into_iter().filter_map(LogTable::section).chain(keys).chain(history).chain(drops).collect();
        sections.sort_by_key(|(tag, _)| *tag);

        out.extend((sections.len() as u32).to_le_bytes());
        for (tag, bytes) in &sections {
            out.extend(tag.to_le_bytes());
            out.extend((bytes.len() as u32).to_le_bytes());
            out.extend(bytes);
        }
    }

    /// Decodes the output of [`Tables::encode`].
    pub(crate) fn decode(from: &mut Fields<'_>) -> Result<(Tables, IdempotencyKeys), SectionError> {
        let mut tables = Tables::default();
        let mut keys = IdempotencyKeys::default();
        let mut previous_tag = 0;
        for _ in 0..from.u32().ok_or(SectionError::Truncated)? {
            let tag = from.u32().ok_or(SectionError::Truncated)?;
            let bytes = from.u32().and_then(|len| from.bytes(len as usize)).ok_or(SectionError::Truncated)?;
            if tag <= previous_tag {
                return Err(SectionError::OutOfOrder(tag));
            }
            previous_tag = tag;

            let in_table = |cause| SectionError::Table(tag, cause);
            if tag == HISTORY_SECTION {
                tables.decode_history(bytes).map_err(in_table)?;
                continue;
            }
            if tag == DROPS_SECTION {
                tables.decode_drops(bytes).map_err(in_table)?;
                continue;
            }

            let mut section = Fields::new(bytes);
            if tag == KEYS_SECTION {
                keys = IdempotencyKeys::decode(&mut section).map_err(in_table)?;
            } else {
                let table = tables.all_mut().into_iter().find(|table| table.section_tag() == Some(tag));
                table.ok_or(SectionError::Unknown(tag))?.read_section(&mut section).map_err(in_table)?;
            }
            if !section.rest().is_empty() {
                return Err(in_table(TableError::TrailingBytes));
            }
        }
        Ok((tables, keys))
    }
}

/// Why the tables of a checkpoint cannot be decoded. The numbers are the tags of sections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SectionError {
    #[error("it ends within its tables")]
    Truncated,
    #[error("its table {0} is out of order")]
    OutOfOrder(u32),
    #[error("it has the unknown table {0}, so a newer version wrote it; upgrade first")]
    Unknown(u32),
    #[error("its table {0} {1}")]
    Table(u32, TableError),
}

/// Tag of the checkpoint section that holds the idempotency keys. The idempotency keys are not a
/// [`Table`], because ordinary appends change them.
const KEYS_SECTION: u32 = 3;
/// Tag of the checkpoint section that holds the [recent changes](Tables::encode_history).
const HISTORY_SECTION: u32 = 15;
/// Tag of the checkpoint section that holds the [recently dropped streams](Tables::encode_drops).
const DROPS_SECTION: u32 = 19;
