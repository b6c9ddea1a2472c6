//! Serves snapshots to other nodes. Every chunk is verified before it is sent, and damaged files
//! are set aside.

use std::sync::Arc;

use bytes::Bytes;
use graven_net::bulk::{Refusal, SNAPSHOTS_MAX, SnapshotReader, SnapshotWanted};
use graven_replica::LogOffset;
use graven_snapshot::body::{self, BodyError, BodyReader, INFO_BYTES};
use graven_wal::RealDisk;
use tracing::{error, warn};

use crate::context::snapshot_readers::{SnapshotReaderGuard, SnapshotReaders};
use crate::context::state_requests::{Requested, StateRequests};

/// Called with the id of a snapshot whose file turned out to be damaged. May block.
pub(crate) type Lost = Box<dyn Fn(u64) + Send + Sync>;

/// Serves the snapshots in a data directory.
#[derive(Clone)]
pub(crate) struct SnapshotSource {
    disk: RealDisk,
    readers: SnapshotReaders,
    requests: Arc<StateRequests>,
    lost: Arc<Lost>,
}

impl SnapshotSource {
    pub(crate) fn new(
        disk: RealDisk,
        readers: SnapshotReaders,
        requests: Arc<StateRequests>,
        lost: Lost,
    ) -> SnapshotSource {
        SnapshotSource { disk, readers, requests, lost: Arc::new(lost) }
    }

    /// The encoded headers of all snapshots.
    pub(crate) fn heads(&self) -> Result<Vec<Bytes>, Refusal> {
        let stored = body::stored(&self.disk).map_err(|_| Refusal::Busy)?;
        let heads = stored.into_iter().filter_map(|stored| Some(Bytes::copy_from_slice(&stored.info.ok()?.encode())));
        Ok(heads.take(SNAPSHOTS_MAX).collect())
    }

    /// Opens the `wanted` snapshot for a peer to download. `begun` is the header of the snapshot
    /// that the peer has partly downloaded, or empty.
    pub(crate) fn open(&self, wanted: SnapshotWanted, begun: &[u8]) -> Result<Box<dyn SnapshotReader>, Refusal> {
        let (file, guard) = match wanted {
            SnapshotWanted::Id(id) => (body::file_of(id), None),
            SnapshotWanted::Own { offset } => {
                let file = self.choose_own(LogOffset(offset), begun)?;
                // Marks the file as in use before opening it, so that the cleanup of old snapshots
                // does not remove it.
                let guard = self.readers.register(&file);
                (file, Some(guard))
            }
        };

        match BodyReader::open(&self.disk, &file) {
            Ok(reader) => {
                let head = reader.info().encode();
                Ok(Box::new(ServedSnapshot { source: self.clone(), reader, head, file, _guard: guard }))
            }
            Err(error) => Err(self.on_read_error(&file, 0, &error)),
        }
    }

    /// Chooses which state machine snapshot to send; its offset must be at least `offset`. Prefers
    /// the snapshot that the peer has partly downloaded (`begun`), and falls back to the newest if
    /// that snapshot no longer exists. If no snapshot is recent enough and the state machine has
    /// its own durable store, asks the state machine to write a snapshot.
    fn choose_own(&self, offset: LogOffset, begun: &[u8]) -> Result<String, Refusal> {
        let stored = body::stored(&self.disk).map_err(|_| Refusal::Busy)?;
        let infos = stored.into_iter().filter_map(|stored| stored.info.ok());
        let own = infos.filter(|info| info.header.name.is_own() && LogOffset(info.header.offset) >= offset);
        let best = own.max_by_key(|info| (info.encode() == begun, info.header.offset));
        best.map(|info| info.header.file_name()).ok_or_else(|| match self.requests.request(offset) {
            Requested::Writing => Refusal::Busy,
            Requested::NoStore | Requested::Behind | Requested::Failed(_) => Refusal::NoSnapshot,
        })
    }

    /// Converts a failure to read a snapshot to the refusal that the peer gets. If the file is
    /// damaged, also renames it out of the way.
    fn on_read_error(&self, file: &str, chunk: u64, error: &BodyError) -> Refusal {
        if error.is_missing() {
            return Refusal::NoSnapshot;
        }
        warn!("cannot send a snapshot to another node: {error}");

        // Verify the snapshot file again. Another reader may have reported the damage already, and
        // an intact copy may have replaced the file in the meantime.
        let damaged = error.is_damage() && body::verify(&self.disk, file).is_err_and(|error| error.is_damage());
        if damaged {
            match body::set_aside(&self.disk, file) {
                Ok(aside) => error!("the snapshot {file} is damaged and was renamed to {aside}"),
                Err(error) if error.is_missing() => {}
                Err(error) => error!("the snapshot {file} is damaged and cannot be renamed: {error}"),
            }
            if let Some(id) = body::id_of(file) {
                (self.lost)(id);
            }
        }
        Refusal::SnapshotDamaged { chunk }
    }
}

impl std::fmt::Debug for SnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotSource").field("disk", &self.disk).finish_non_exhaustive()
    }
}

struct ServedSnapshot {
    source: SnapshotSource,
    reader: BodyReader<RealDisk>,
    head: [u8; INFO_BYTES],
    file: String,
    _guard: Option<SnapshotReaderGuard>,
}

impl SnapshotReader for ServedSnapshot {
    fn head(&self) -> &[u8] {
        &self.head
    }

    fn chunks(&self) -> u64 {
        self.reader.info().chunks()
    }

    fn chunk(&mut self, number: u64) -> Result<Bytes, Refusal> {
        self.reader.encoded_chunk(number).map_err(|error| self.source.on_read_error(&self.file, number, &error))
    }
}
