//! State of a log prefix, computed without a running node. Used for backups, and to create a
//! cluster from a copy.

mod undone;

use std::collections::BTreeSet;

use graven_frame::{Frame, FrameError};
use graven_snapshot::Checkpoint;
use graven_wal::LogBase;
pub use undone::Undone;

use crate::append::sessions::Sessions;
use crate::archive::table::{ArchiveCommand, FileList};
use crate::disk::checkpoint::{State, StateError, encode_state};
use crate::entry::{apply_to_sessions, members_of};
use crate::idle_time::{IDLE_TIME_LEVEL, OUTAGE_LEVEL};
use crate::membership::Members;
use crate::snapshots::table::{SnapshotCommand, SnapshotMeta};
use crate::streams::table::encode_excluded;
use crate::tables::Tables;
use crate::work::table::encode_outage;

/// The replicated state after an entry. All entries are treated as committed.
#[derive(Debug, Default)]
pub struct ReplayedState {
    at: LogBase,
    members: Option<(u64, Members)>,
    sessions: Sessions,
    tables: Tables,
    /// Encoded entries that revoke tokens and raise the fence again after a restore; set by
    /// [`ReplayedState::keep_prohibitions`].
    prohibitions: Vec<Vec<u8>>,
    archive_entry: Option<Vec<u8>>,
}

impl ReplayedState {
    /// Starts from the state in `checkpoint`, or from the empty state if there is none.
    ///
    /// # Errors
    /// The checkpoint's state cannot be decoded.
    pub fn new(checkpoint: Option<&Checkpoint>) -> Result<ReplayedState, StateError> {
        let Some(checkpoint) = checkpoint else { return Ok(ReplayedState::default()) };
        let State { members_index, members, sessions, tables } = State::decode(&checkpoint.state)?;
        let members = Some((members_index, members));
        Ok(ReplayedState { at: checkpoint.base, members, sessions, tables, ..ReplayedState::default() })
    }

    /// Applies the next entry. The caller has verified its checksums.
    ///
    /// # Errors
    /// The entry does not continue the log, or cannot be decoded. Do not apply further entries
    /// after an error.
    pub fn push(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let header = frame.header();
        let at = &self.at;
        if header.chain_after(at.chain) != header.chain {
            return Err(FrameError::Chain { index: header.index });
        }
        let follows = header.index == at.index + 1 && header.base_offset == at.next_offset && header.term >= at.term;
        if !follows {
            return Err(FrameError::Malformed { what: "it does not follow the entry before it", at: 0 });
        }
        let index = header.index;
        frame.check_groups()?;
        apply_to_sessions(&mut self.sessions, frame)?;
        self.sessions.commit(index);
        if let Some(members) = members_of(frame)? {
            self.members = Some((index, members));
        }
        self.tables.note(frame)?;
        self.tables.pass(index);
        self.at = LogBase::after(header);
        Ok(())
    }

    /// Index, term and running hash of the last applied entry, and the offset after it.
    #[must_use]
    pub fn at(&self) -> &LogBase {
        &self.at
    }

    /// Offset of the oldest record that is not trimmed.
    #[must_use]
    pub fn first_offset(&self) -> u64 {
        self.tables.trims.visible().first_offset
    }

    /// The members according to the newest membership entry; `None` if none was applied yet.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.members.as_ref().map(|(_, members)| members)
    }

    /// The table of streams.
    #[must_use]
    pub fn streams(&self) -> &crate::streams::table::Streams {
        &self.tables.streams
    }

    /// The files of the archive.
    #[must_use]
    pub fn archive(&self) -> &FileList {
        self.tables.archive.visible().list()
    }

    /// Whether archived records would be missing from a copy whose log begins at `offset` and which
    /// has the archive files in `list`.
    #[must_use]
    pub fn lacks_records_before(&self, offset: u64, list: Option<&FileList>) -> bool {
        self.archive().serial > 0 && offset > self.first_offset().max(list.map_or(0, |list| list.front))
    }

    /// Whether a copy whose log begins after entry `index` may lack staged batches of a transaction
    /// whose commit is unfinished.
    #[must_use]
    pub fn lacks_batches_up_to(&self, index: u64) -> bool {
        self.tables.transactional_ids.visible().copies_from(index)
    }

    /// Makes `list` the archive of a cluster that is restored from this state; see
    /// [`ReplayedState::archive_entry`].
    pub fn restore_archive(&mut self, list: FileList) {
        self.archive_entry = (list.serial.max(self.archive().serial) > 0).then(|| ArchiveCommand::Set(list).encode());
    }

    /// Body of the `Trim` entry that sets the archive after a restore, if one is needed.
    #[must_use]
    pub fn archive_entry(&self) -> Option<&[u8]> {
        self.archive_entry.as_deref()
    }

    /// The audit log.
    #[must_use]
    pub fn audit(&self) -> &crate::audit::table::Audit {
        self.tables.audit.visible()
    }

    /// All snapshot names, including uploads that are not committed.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.tables.snapshots.visible().iter().map(|(name, _)| name.to_owned()).collect()
    }

    /// The committed snapshots by name. Their data is in separate files.
    #[must_use]
    pub fn snapshots(&self) -> Vec<(String, SnapshotMeta)> {
        let names = self.tables.snapshots.visible().iter();
        names.filter_map(|(name, named)| Some((name.to_owned(), named.current?))).collect()
    }

    /// Encodes the log entries that make the snapshot catalogue refer only to the files whose ids
    /// are in `held`. They drop the names of all other snapshots, and cancel unfinished uploads.
    #[must_use]
    pub fn words_to_hold(&self, held: &BTreeSet<u64>) -> Vec<Vec<u8>> {
        let commands = self.tables.snapshots.visible().iter().flat_map(|(name, named)| {
            let name = name.to_owned();
            match (named.current.filter(|current| held.contains(&current.id)), named.offered) {
                (Some(_), None) => vec![],
                // Cancel the unfinished upload by offering and committing the current snapshot
                // again.
                (Some(current), Some(_)) => {
                    vec![SnapshotCommand::Offer(name.clone(), current), SnapshotCommand::Commit(name, current.id)]
                }
                (None, _) => vec![SnapshotCommand::Drop(name)],
            }
        });
        commands.map(|command| command.encode()).collect()
    }

    /// Encodes an entry that keeps the time between the last entry and `now_ms` from counting
    /// towards the expiry of streams and idempotency keys. `None` if nothing can expire, or if the
    /// feature level is too low.
    #[must_use]
    pub fn excluded_until(&self, now_ms: u64, feature_level: u32) -> Option<Vec<u8>> {
        let ends_something = self.tables.streams.next_end().is_some() || !self.sessions.keys().is_empty();
        let ms = now_ms.saturating_sub(self.at.timestamp_ms);
        (ends_something && ms > 0 && feature_level >= IDLE_TIME_LEVEL).then(|| encode_excluded(ms))
    }

    /// Like [`ReplayedState::excluded_until`], for consumer groups, replays and the leases of
    /// workers.
    #[must_use]
    pub fn outage_until(&self, now_ms: u64, feature_level: u32) -> Option<Vec<u8>> {
        let since = self.at.timestamp_ms;
        let is_needed = now_ms > since && feature_level >= OUTAGE_LEVEL && self.tables.needs_outage(since);
        is_needed.then(|| encode_outage(now_ms - since, now_ms))
    }

    /// A checkpoint of this state; `None` if there is no membership yet, or it is too large to
    /// encode.
    #[must_use]
    pub fn checkpoint(&self, cluster: u128) -> Option<Checkpoint> {
        let (index, members) = self.members.as_ref()?;
        let sessions = self.sessions.as_of(self.at.index);
        let state = encode_state((*index, members), &sessions, &self.tables)?;
        Some(Checkpoint { cluster, base: self.at, state })
    }
}
