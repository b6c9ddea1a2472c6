//! The replicated log's queries about the entries and tables of features.

use graven_frame::{Frame, FrameError, GroupHeader, RECORD_HEADER_BYTES, RecordRef};
use graven_protocol::levels::LOSSES_LEVEL;
use graven_protocol::streams::StreamHeadRef;
use graven_raft::Index;

use super::Tables;
use crate::append::placed::Placed;
use crate::codec::TableError;
use crate::features::archive::table::FILE_BYTES_MAX;
use crate::features::idle_time::parts::OutagePart;
use crate::features::retention::expiry::is_expiry;
use crate::features::staged::copy::PART_BYTES;
use crate::features::staged::entry::changes_transactional_ids;
use crate::features::streams::entry::{changes_streams, excluded_ms};
use crate::features::streams::recent_drops::RecentDrops;
use crate::features::streams::table::stream_of;
use crate::features::transactions::entry::{Stamp, table_commands};
use crate::features::work::table::outage_ms;
use crate::membership::machine::is_machine_record;
use crate::offsets::{LogOffset, StreamOffset};
use crate::tables::tags;

/// Typical number of bytes that a checkpoint needs to describe one archive file.
const ARCHIVE_FILE_BYTES: usize = 350;

impl Tables {
    /// Maximum size of an archive file, into which a part of the log is copied.
    pub(crate) const FILE_BYTES_MAX: u64 = FILE_BYTES_MAX;
    /// Staged and scheduled records are stored first, and [copied](Self::owed_bytes) to the end of
    /// the log later. This is the size of each log entry of such a copy.
    pub(crate) const COPY_BYTES: u64 = PART_BYTES;

    /// Whether any stream exists, including uncommitted ones.
    pub(crate) fn has_streams(&self) -> bool {
        self.streams.latest_len() > 0
    }

    /// Extracts the table commands from a transaction's log entry, each as a frame of its own.
    pub(crate) fn commands_in(frame: &Frame) -> Result<Vec<Frame>, FrameError> {
        table_commands(frame)
    }

    /// The header and the result that the session table stores for a transaction's log entry, so
    /// that a retry can be answered. `None` if the entry has no session or idempotency key.
    pub(crate) fn attempt_in(frame: &Frame) -> Option<(GroupHeader, Placed)> {
        Stamp::of(frame).map(|stamp| (stamp.attempt.as_group(), stamp.placed(frame.header())))
    }

    /// The length, in milliseconds, of the cluster outage that this entry records; `None` if it
    /// records none. Expiry times are postponed by that length.
    pub(crate) fn outage_in(frame: &Frame) -> Option<u64> {
        excluded_ms(&frame.body().concat()).or_else(|| OutagePart::of(frame)?.first_ms())
    }

    /// Whether the entry only postpones expiry times, or only has a timestamp.
    pub(crate) fn is_about_time(frame: &Frame) -> bool {
        Tables::outage_in(frame).is_some() || OutagePart::of(frame).is_some() || outage_ms(frame).is_some()
    }

    /// The stream offset of `first`, the first record of an append; `None` if the append goes to no
    /// stream, so that the client knows the record by its log offset.
    #[inline]
    pub(crate) fn own_offset(group: &GroupHeader, first: &RecordRef<'_>) -> Option<StreamOffset> {
        stream_of(group.fence)?;
        StreamHeadRef::decode(&first.borrowed_meta()).map(|head| StreamOffset(head.number))
    }

    /// Whether `body` is some other command than a trim of the log, such as a change of streams.
    /// Trims share the entry kind `Kind::RESERVE_COMMAND` with the other commands that may be
    /// logged on a full disk.
    pub(crate) fn is_feature_command(body: &[u8]) -> bool {
        is_expiry(body)
            || is_machine_record(body)
            || changes_streams(body)
            || changes_transactional_ids(body)
            || body.starts_with(&tags::ARCHIVE.to_le_bytes())
    }

    /// Called before each table command of the transaction in the log entry `index` is applied.
    pub(crate) fn begin_command(&mut self, index: Index) {
        self.streams.reopen(index);
    }

    /// Called after the log was replayed at startup.
    pub(crate) fn on_replayed(&mut self) {
        // Replaying the log at startup has filled the list of dropped streams again. Clear the
        // list, because the node reported those drops to the operator before it restarted.
        drop(self.streams.take_dropped());
    }

    /// Encodes up to `max_bytes` of the key-value table's recent changes for a checkpoint; `None`
    /// if there are none.
    pub(crate) fn encode_history(&self, max_bytes: usize) -> Option<Vec<u8>> {
        self.keys.visible().encode_history(max_bytes)
    }

    /// Decodes the output of [`Tables::encode_history`].
    pub(crate) fn decode_history(&mut self, bytes: &[u8]) -> Result<(), TableError> {
        let changes = self.keys.visible().decode_history(bytes)?;
        self.keys.change(|keys| keys.set_history(&changes));
        Ok(())
    }

    /// Encodes the recently dropped streams for a checkpoint; `None` if there are none, or if
    /// `feature_level` is too low.
    pub(crate) fn encode_drops(&self, feature_level: u32) -> Option<Vec<u8>> {
        if feature_level < LOSSES_LEVEL { None } else { self.streams.recent_drops.encode() }
    }

    /// Decodes the output of [`Tables::encode_drops`].
    pub(crate) fn decode_drops(&mut self, bytes: &[u8]) -> Result<(), TableError> {
        self.streams.recent_drops = RecentDrops::decode(bytes)?;
        Ok(())
    }

    /// The approximate bytes that keys, streams and the list of archive files take in a checkpoint.
    /// These tables are usually the largest.
    pub(crate) fn large_table_bytes(&self) -> u64 {
        let archive_bytes = ARCHIVE_FILE_BYTES * self.archive.visible().list().files.len();
        let stream_bytes = self.streams.summary.bytes + self.streams.recent_drops.bytes();
        (self.keys.visible().bytes() + stream_bytes + archive_bytes) as u64
    }

    /// The bytes that the log must still take for accepted records. Staged batches are written
    /// again when their transaction commits, and scheduled records when they are due.
    #[inline]
    pub(crate) fn owed_bytes(&self) -> u64 {
        let schedules = &self.streams.summary.schedules;
        let scheduled = schedules.bytes + (schedules.records * RECORD_HEADER_BYTES) as u64;
        self.transactional_ids.latest().staged_bytes() + scheduled
    }

    /// The log offset before which all records are archived, in the state that readers see.
    pub(crate) fn archived_before(&self) -> LogOffset {
        self.archive.visible().list().front()
    }

    /// Like [`Tables::archived_before`], but includes the effect of uncommitted entries.
    pub(crate) fn latest_archived_before(&self) -> LogOffset {
        self.archive.latest().list().front()
    }

    /// Index of the oldest log entry that an unfinished transaction has staged.
    #[inline]
    pub(crate) fn first_staged(&self) -> Option<Index> {
        self.transactional_ids.visible().first_needed()
    }

    /// Whether the log's entries up to `index`, whose records end at `next_offset`, hold only
    /// trimmed or archived records, and nothing that an unfinished transaction has staged.
    pub(crate) fn needs_no_log_up_to(&self, index: Index, next_offset: LogOffset) -> bool {
        let needed = self.trims.visible().first_offset.max(self.archive.visible().list().front());
        next_offset <= needed && self.first_staged().is_none_or(|first| index < first)
    }

    /// The name and id of each snapshot that every node must keep, as of the end of the log.
    pub(crate) fn kept_snapshots(&self) -> impl Iterator<Item = (&str, u64)> {
        self.snapshots.latest().iter().filter_map(|(name, named)| Some((name, named.current?.id)))
    }

    /// The files with archived records, as of the end of the log; `None` if there are none.
    pub(crate) fn kept_files(&self) -> Option<KeptFiles> {
        let list = self.archive.latest().list();
        (!list.files.is_empty()).then(|| KeptFiles { fingerprint: list.fingerprint(), files: list.files.len() as u64 })
    }
}

/// A list of files that every node must keep.
pub(crate) struct KeptFiles {
    /// A hash that identifies this list of files in followers' status reports.
    pub(crate) fingerprint: u64,
    pub(crate) files: u64,
}
