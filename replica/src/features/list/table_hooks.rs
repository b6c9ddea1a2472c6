//! Implements `TableHooks`, through which the replicated log queries the features' entries and
//! tables.

use graven_frame::{Frame, FrameError, Group, GroupHeader, RECORD_HEADER_BYTES, RecordRef};
use graven_protocol::levels::KAFKA_LEVEL;
use graven_protocol::streams::StreamHeadRef;
use graven_raft::Index;

use super::Tables;
use crate::append::placed::Placed;
use crate::codec::TableError;
use crate::features::archive::table::FILE_BYTES_MAX;
use crate::features::expiry::is_expiry;
use crate::features::idle_time::parts::OutagePart;
use crate::features::producers::ProducerBatch;
use crate::features::staged::copy::PART_BYTES;
use crate::features::staged::entry::changes_transactional_ids;
use crate::features::streams::entry::{changes_streams, excluded_ms};
use crate::features::streams::table::stream_of;
use crate::features::transactions::entry::{Stamp, table_commands};
use crate::hooks::{KeptFiles, TableHooks};
use crate::membership::machine::is_machine_record;
use crate::offsets::{LogOffset, StreamOffset};
use crate::tables::tags;

/// Typical number of bytes that a checkpoint needs to describe one archive file.
const ARCHIVE_FILE_BYTES: usize = 350;

impl TableHooks for Tables {
    const FILE_BYTES_MAX: u64 = FILE_BYTES_MAX;
    const COPY_BYTES: u64 = PART_BYTES;

    fn commands_in(frame: &Frame) -> Result<Vec<Frame>, FrameError> {
        table_commands(frame)
    }

    fn attempt_in(frame: &Frame) -> Option<(GroupHeader, Placed)> {
        Stamp::of(frame).map(|stamp| (stamp.attempt.as_group(), stamp.placed(frame.header())))
    }

    fn outage_in(frame: &Frame) -> Option<u64> {
        excluded_ms(&frame.body().concat()).or_else(|| OutagePart::of(frame)?.first_ms())
    }

    #[inline]
    fn own_offset(group: &GroupHeader, first: &RecordRef<'_>) -> Option<StreamOffset> {
        stream_of(group.fence)?;
        StreamHeadRef::decode(&first.borrowed_meta()).map(|head| StreamOffset(head.number))
    }

    fn is_feature_command(body: &[u8]) -> bool {
        is_expiry(body)
            || is_machine_record(body)
            || changes_streams(body)
            || changes_transactional_ids(body)
            || body.starts_with(&tags::ARCHIVE.to_le_bytes())
    }

    #[inline]
    fn missing_level(group: &Group, level: u32) -> Option<u32> {
        (level < KAFKA_LEVEL && ProducerBatch::of_record(group.header(), &group.first_record()).is_some())
            .then_some(KAFKA_LEVEL)
    }

    fn begin_command(&mut self, index: Index) {
        self.streams.reopen(index);
    }

    fn on_replayed(&mut self) {
        // Replaying the log at startup has filled the list of dropped streams again. Clear the
        // list, because the node reported those drops to the operator before it restarted.
        drop(self.streams.take_dropped());
    }

    fn encode_history(&self, max_bytes: usize) -> Option<Vec<u8>> {
        self.keys.visible().encode_history(max_bytes)
    }

    fn decode_history(&mut self, bytes: &[u8]) -> Result<(), TableError> {
        let changes = self.keys.visible().decode_history(bytes)?;
        self.keys.change(|keys| keys.set_history(&changes));
        Ok(())
    }

    fn large_bytes(&self) -> u64 {
        let archive_bytes = ARCHIVE_FILE_BYTES * self.archive.visible().list().files.len();
        (self.keys.visible().bytes() + self.streams.summary.bytes + archive_bytes) as u64
    }

    /// The bytes that the log must still take for accepted records. Staged batches are written
    /// again when their transaction commits, and scheduled records when they are due.
    #[inline]
    fn owed_bytes(&self) -> u64 {
        let schedules = &self.streams.summary.schedules;
        let scheduled = schedules.bytes + (schedules.records * RECORD_HEADER_BYTES) as u64;
        self.transactional_ids.latest().staged_bytes() + scheduled
    }

    fn archived_before(&self) -> LogOffset {
        self.archive.visible().list().front()
    }

    fn latest_archived_before(&self) -> LogOffset {
        self.archive.latest().list().front()
    }

    #[inline]
    fn first_staged(&self) -> Option<Index> {
        self.transactional_ids.visible().first_needed()
    }

    fn kept_snapshots(&self) -> impl Iterator<Item = (&str, u64)> {
        self.snapshots.latest().iter().filter_map(|(name, named)| Some((name, named.current?.id)))
    }

    fn kept_files(&self) -> Option<KeptFiles> {
        let list = self.archive.latest().list();
        (!list.files.is_empty()).then(|| KeptFiles { fingerprint: list.fingerprint(), files: list.files.len() as u64 })
    }
}
