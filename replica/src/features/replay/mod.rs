//! Computes the replicated state by replaying a prefix of the log, without a running node. Backups
//! use this module, and so does the creation of a cluster from a copy of a log.

mod undone;

use std::collections::BTreeSet;

use graven_frame::{Frame, FrameError};
use graven_protocol::inventory::rebuilds_machine;
use graven_protocol::streams::StreamInfo;
use graven_raft::Index;
use graven_snapshot::Checkpoint;
use graven_wal::LogBase;

use crate::append::sessions::Sessions;
use crate::disk::checkpoint::{State, StateError, encode_state};
use crate::effect::values::SnapshotMeta;
use crate::entry::{apply_to_sessions, members_of};
use crate::features::archive::table::{ArchiveCommand, FileList};
use crate::features::bucket::findings::Findings;
use crate::features::groups::table::group_dismissals;
use crate::features::list::Tables;
use crate::features::snapshots::table::SnapshotCommand;
use crate::features::streams::table::encode_excluded;
use crate::features::work::table::encode_outage;
use crate::membership::Members;
pub use undone::Undone;

/// The replicated state that results from replaying the log up to some entry. All replayed entries
/// are treated as committed.
#[derive(Debug, Default)]
pub struct ReplayedState {
    at: LogBase,
    members: Option<(Index, Members)>,
    sessions: Sessions,
    tables: Tables,
    /// Encoded log entries to append after a restore, so that revoked access tokens stay revoked
    /// and the minimum fencing token does not fall. Filled by [`ReplayedState::keep_prohibitions`].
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

        let index = Index(header.index);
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

    /// Index, term and running hash of the last applied entry, and the next record offset after
    /// that entry.
    #[must_use]
    pub fn at(&self) -> &LogBase {
        &self.at
    }

    /// Offset of the oldest record that is not trimmed.
    #[must_use]
    pub fn first_offset(&self) -> u64 {
        self.tables.trims.visible().first_offset.0
    }

    /// Whether the log records that its cluster has an embedded state machine.
    #[must_use]
    pub fn has_machine(&self) -> bool {
        self.tables.machine.visible().is_present()
    }

    /// Whether a copy of this log cannot rebuild the cluster's state machine; `false` if the log
    /// records no machine. The arguments are those of [`rebuilds_machine`].
    #[must_use]
    pub fn lacks_state(&self, state_offset: Option<u64>, log_front: u64) -> bool {
        self.has_machine() && !rebuilds_machine(state_offset, log_front)
    }

    /// The members according to the newest membership entry; `None` if none was applied yet.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.members.as_ref().map(|(_, members)| members)
    }

    /// The streams that exist, in order of name. Each partition of a topic is a stream.
    pub fn stream_infos(&self) -> impl Iterator<Item = &StreamInfo> {
        self.tables.streams.list("", "").map(|stream| &stream.info)
    }

    /// The internal table of streams. Programs should use [`ReplayedState::stream_infos`].
    #[doc(hidden)]
    #[must_use]
    pub fn streams(&self) -> &crate::features::streams::table::Streams {
        &self.tables.streams
    }

    /// The list of archive files at this point of the log.
    #[doc(hidden)]
    #[must_use]
    pub fn archive(&self) -> &FileList {
        self.tables.archive.visible().list()
    }

    /// Whether a backup would lack some archived records. The backup's log begins at `offset`, and
    /// `list` names the archive files that the backup has.
    #[must_use]
    pub fn lacks_records_before(&self, offset: u64, list: Option<&FileList>) -> bool {
        self.archive().serial > 0 && offset > self.first_offset().max(list.map_or(0, |list| list.front))
    }

    /// Whether a backup whose log begins after entry `index` may lack records of a Kafka
    /// transaction. Such a transaction commits by copying its records from earlier log entries. If
    /// a commit is in progress, it may still need entries up to `index`.
    #[must_use]
    pub fn lacks_batches_up_to(&self, index: u64) -> bool {
        self.tables.transactional_ids.visible().copies_from(Index(index))
    }

    /// Sets the list of archive files for a cluster that is restored from this state; see
    /// [`ReplayedState::archive_entry`].
    pub fn restore_archive(&mut self, list: FileList) {
        self.archive_entry = (list.serial.max(self.archive().serial) > 0).then(|| ArchiveCommand::Set(list).encode());
    }

    /// Body of the `Trim` log entry that sets the list of archive files after a restore; `None` if
    /// no such entry is needed.
    #[must_use]
    pub fn archive_entry(&self) -> Option<&[u8]> {
        self.archive_entry.as_deref()
    }

    /// The problems that have been found with objects in the S3 bucket, as of this point of the
    /// log.
    #[must_use]
    pub fn findings(&self) -> &Findings {
        &self.tables.archive.visible().findings
    }

    /// Whether any consumer group exists.
    #[must_use]
    pub fn has_consumer_groups(&self) -> bool {
        self.tables.stream_cursors.visible().groups().iter().next().is_some()
    }

    /// Bodies of the `Cursor` entries that remove the members of all consumer groups. A consumer
    /// that outlives a restore may be ahead of the restored log, so it must join again.
    #[must_use]
    pub fn group_dismissals(&self, now_ms: u64) -> Vec<Vec<u8>> {
        group_dismissals(self.tables.stream_cursors.visible().groups(), now_ms.max(self.at.timestamp_ms))
    }

    /// The id of the last entry's [history](crate::histories). Each restore or recovery begins a
    /// new history.
    #[must_use]
    pub fn history(&self) -> u64 {
        self.tables.histories.visible().current()
    }

    /// The audit log.
    #[doc(hidden)]
    #[must_use]
    pub fn audit(&self) -> &crate::features::audit::table::Audit {
        self.tables.audit.visible()
    }

    /// The names of all application snapshots, including those whose upload is not committed yet.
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

    /// Encodes the log entries that reduce the snapshot catalogue to the snapshots whose ids are in
    /// `held`. These entries delete the names of all other snapshots, and cancel unfinished
    /// uploads.
    #[must_use]
    pub fn words_to_hold(&self, held: &BTreeSet<u64>) -> Vec<Vec<u8>> {
        let commands = self.tables.snapshots.visible().iter().flat_map(|(name, named)| {
            let name = name.to_owned();
            match (named.current.filter(|current| held.contains(&current.id)), named.offered) {
                (Some(_), None) => vec![],
                // A newer snapshot is being uploaded under this name. Cancel that upload by
                // offering and committing the current snapshot again: a new `Offer` replaces the
                // pending one.
                (Some(current), Some(_)) => {
                    vec![SnapshotCommand::Offer(name.clone(), current), SnapshotCommand::Commit(name, current.id)]
                }
                (None, _) => vec![SnapshotCommand::Drop(name)],
            }
        });
        commands.map(|command| command.encode()).collect()
    }

    /// Encodes a log entry that declares the time from the last entry until `now_ms` an outage. An
    /// outage does not count towards the expiry of streams and idempotency keys. Returns `None` if
    /// nothing can expire.
    #[must_use]
    pub fn excluded_until(&self, now_ms: u64) -> Option<Vec<u8>> {
        let ends_something = self.tables.streams.next_end().is_some() || !self.sessions.keys().is_empty();
        let ms = now_ms.saturating_sub(self.at.timestamp_ms);
        (ends_something && ms > 0).then(|| encode_excluded(ms))
    }

    /// Encodes a log entry that declares the time from the last entry until `now_ms` an outage,
    /// like [`ReplayedState::excluded_until`]. This entry keeps the outage from counting towards
    /// other timeouts: those of consumer groups, of workers' leases, and of records that are kept
    /// for a while after they were read. Returns `None` if no such entry is needed.
    #[must_use]
    pub fn outage_until(&self, now_ms: u64) -> Option<Vec<u8>> {
        let since = self.at.timestamp_ms;
        let is_needed = now_ms > since && self.tables.needs_outage(since);
        is_needed.then(|| encode_outage(now_ms - since, now_ms))
    }

    /// A checkpoint of this state; `None` if there is no membership yet, or it is too large to
    /// encode.
    #[must_use]
    pub fn checkpoint(&self, cluster: u128) -> Option<Checkpoint> {
        let (index, members) = self.members.as_ref()?;
        let sessions = self.sessions.as_of(Index(self.at.index));
        let state = encode_state(*index, members, &sessions, &self.tables, 0)?;
        Some(Checkpoint { cluster, base: self.at, state })
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, HeaderSpec, Kind};

    use super::*;
    use crate::features::groups::table::{GroupBatch, GroupChange, GroupCommand};

    fn push(state: &mut ReplayedState, body: Vec<u8>) {
        let index = state.at.index + 1;
        let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 1 };
        let body = Body::from_chunks(vec![bytes::Bytes::from(body)]);
        let crc = body.crc();
        state.push(&Frame::seal(spec, state.at.chain, body, crc)).expect("it follows");
    }

    #[test]
    fn a_dismissal_removes_the_members_of_a_group() {
        let mut state = ReplayedState::default();
        let join = GroupCommand::new("billing".to_owned(), GroupChange::Members("consumer".to_owned(), vec![1]));
        push(&mut state, GroupBatch { time_ms: 1, commands: vec![join] }.encode().expect("small"));

        let [dismissal] = &state.group_dismissals(2)[..] else { panic!("one group has members") };
        push(&mut state, dismissal.clone());
        let group = state.tables.stream_cursors.visible().groups().get("billing");
        assert!(group.is_none_or(|group| group.members.is_empty()), "{group:?}");
    }
}
