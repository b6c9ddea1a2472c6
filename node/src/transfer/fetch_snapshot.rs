//! Fetches a snapshot from other nodes, resuming partial transfers.
//!
//! Peers are asked in turn. Received chunks are verified and kept in a partial file, so a transfer
//! can resume after a disconnect or a restart, even at another peer. If no peer sends anything, all
//! peers are asked again a few times, with pauses.
//!
//! Snapshots of the embedded state machine differ between nodes, so only the original sender can
//! complete such a transfer. If that node no longer has the snapshot or stays unreachable, the
//! transfer starts over with another node's snapshot.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_net::backoff::Backoff;
use graven_net::bulk::{
    BulkClient, BulkConfig, BulkError, BulkIdentity, Refusal, SnapshotResume, SnapshotStream, SnapshotWanted,
};
use graven_net::task;
use graven_net::tls::TlsIdentity;
use graven_snapshot::body::{self, BodyError, Info, Options, Partial};
use graven_wal::RealDisk;
use tokio::sync::mpsc;
use tracing::warn;

use crate::addresses::peers_file::Peer;
use crate::context::{LocalNode, Storage};
use crate::disk::background_io::{BackgroundPace, LogActivity};
use crate::metrics::Counter;

/// Fetches snapshots into this node's data directory.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFetcher {
    pub(crate) local: BulkIdentity,
    pub(crate) tls: TlsIdentity,
    pub(crate) disk: RealDisk,
    /// Download rate limit; 0 means no limit.
    pub(crate) bytes_per_second: u64,
    /// Disk space to leave free for the log.
    pub(crate) keep_free_bytes: u64,
    /// Initial backoff before all peers are asked again. The backoff doubles while no data arrives.
    pub(crate) pause: Duration,
    /// Tells when the log is writing, so that the download can give the log priority on the disk.
    pub(crate) log_activity: Arc<LogActivity>,
    pub(crate) fetched_bytes: Counter,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// Every peer has answered, and none has the snapshot.
    #[error("no other node has it: {}", .0.join("; "))]
    Nobody(Vec<String>),
    /// Some peer was unreachable or busy, so a retry may succeed. The chunks received so far are
    /// kept.
    #[error("it cannot be fetched yet: {}", .0.join("; "))]
    Later(Vec<String>),
    /// A read or write on this node's own disk failed.
    #[error(transparent)]
    Own(#[from] BodyError),
}

/// Why a peer did not deliver the complete snapshot.
enum Ended {
    /// The peer does not have a matching snapshot.
    Lacks(String),
    /// The peer has a suitable snapshot, but it differs from the snapshot that this node has partly
    /// downloaded.
    Another(String),
    /// The peer is busy or unreachable, or the connection was lost.
    Away(String),
    Own(BodyError),
}

/// The combined result of asking every peer once for a snapshot.
#[derive(Default)]
struct Round {
    reasons: Vec<String>,
    /// Whether a peer sent new chunks.
    progress: bool,
    /// Whether some peer was unreachable or busy.
    away: bool,
    /// Whether some peer offers a suitable snapshot other than the partly downloaded one.
    another: bool,
    /// Ids of the peers that failed without offering an alternative snapshot. They are asked last
    /// if the download starts over.
    failed: BTreeSet<u64>,
}

impl Round {
    fn note(&mut self, peer: u64, ended: Ended) -> Result<(), BodyError> {
        self.away |= matches!(ended, Ended::Away(_));
        match ended {
            Ended::Another(_) => self.another = true,
            _ => drop(self.failed.insert(peer)),
        }
        match ended {
            Ended::Own(error) => return Err(error),
            Ended::Lacks(reason) | Ended::Another(reason) | Ended::Away(reason) => self.reasons.push(reason),
        }
        Ok(())
    }
}

type Received = Option<Partial<RealDisk>>;

#[derive(Clone, Copy)]
struct Goal<'a> {
    wanted: SnapshotWanted,
    fits: &'a (dyn Fn(&Info) -> bool + Send + Sync),
}

impl Goal<'_> {
    fn is(&self, cluster: u128, info: &Info) -> bool {
        let header = &info.header;
        let asked = match self.wanted {
            SnapshotWanted::Id(id) => !header.name.is_own() && header.id == id,
            SnapshotWanted::Own { offset } => header.name.is_own() && header.offset >= offset,
        };
        asked && header.cluster == cluster && (self.fits)(info)
    }
}

impl SnapshotFetcher {
    pub(crate) fn of(local: &LocalNode, storage: &Storage) -> SnapshotFetcher {
        SnapshotFetcher {
            local: local.bulk_identity(),
            tls: local.tls.clone(),
            disk: RealDisk::open(&local.config.data_dir),
            bytes_per_second: local.config.snapshot.transfer_rate,
            // The node reserves a margin of disk space for small writes, such as acknowledgements.
            // A snapshot may use half of that margin, because storing it can allow a trim of the
            // log.
            keep_free_bytes: match storage.space.balance() {
                Some(balance) => balance.owed_bytes.saturating_sub(balance.margin_bytes / 2),
                None => 2 * local.config.wal.segment_bytes + LOG_MARGIN_BYTES,
            },
            pause: PAUSE,
            log_activity: Arc::clone(&storage.log_activity),
            fetched_bytes: local.fetched_bytes.clone(),
        }
    }

    /// Downloads the `wanted` snapshot from one of `peers`, accepting only a snapshot for which
    /// `fits` returns true. On success the file is durable under its final name.
    ///
    /// # Errors
    /// [`FetchError`]. Received chunks are kept for the next attempt, unless this node's disk
    /// failed.
    ///
    /// # Cancel safety
    /// Received chunks are kept.
    pub(crate) async fn fetch(
        &self,
        wanted: SnapshotWanted,
        peers: &(dyn Fn() -> Vec<Peer> + Send + Sync),
        fits: &(dyn Fn(&Info) -> bool + Send + Sync),
    ) -> Result<Info, FetchError> {
        let goal = Goal { wanted, fits };
        let mut received = self.begun(goal).await?;
        // `failed` collects the peers that could not complete a download. If the download starts
        // over, those peers are asked last, so that the same snapshot is not picked again.
        let mut idle_rounds = 0;
        let mut backoff = Backoff::new(self.pause, PAUSE_MAX);
        let mut failed = BTreeSet::new();

        loop {
            let mut round = Round::default();
            let mut asked = peers();
            asked.sort_by_key(|peer| failed.contains(&peer.id));
            for peer in asked {
                let ended = loop {
                    let before = received_bytes(&received);
                    match self.ask(&peer, goal, &mut received).await {
                        Ok(info) => return Ok(info),
                        Err(Ended::Away(_)) if received_bytes(&received) > before => round.progress = true,
                        Err(ended) => break ended,
                    }
                };
                round.note(peer.id, ended)?;
            }

            idle_rounds += 1;
            if round.progress {
                idle_rounds = 0;
                backoff.reset();
            } else if round.another && (!round.away || idle_rounds >= IDLE_ROUNDS_MAX || received_bytes(&received) == 0)
            {
                let has_begun = received_bytes(&received) > 0;
                start_over(&mut received, &round.reasons).await?;
                failed.append(&mut round.failed);
                backoff.reset();
                if has_begun {
                    idle_rounds = 0;
                } else if idle_rounds >= IDLE_ROUNDS_MAX {
                    return Err(FetchError::Later(round.reasons));
                }
            } else if !round.away {
                return Err(FetchError::Nobody(round.reasons));
            } else if idle_rounds >= IDLE_ROUNDS_MAX {
                return Err(FetchError::Later(round.reasons));
            }

            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    /// Reopens a partial download that an earlier attempt left on disk, if one matches `goal`.
    async fn begun(&self, goal: Goal<'_>) -> Result<Received, BodyError> {
        let disk = self.disk.clone();
        let found = blocking(move || body::partials(&disk)).await?;
        let fitting = found.into_iter().filter(|info| goal.is(self.local.cluster, info));
        match fitting.max_by_key(|info| info.header.offset) {
            Some(info) => self.open(info).await.map(Some),
            None => Ok(None),
        }
    }

    async fn open(&self, info: Info) -> Result<Partial<RealDisk>, BodyError> {
        let disk = self.disk.clone();
        let keep_free_bytes = self.keep_free_bytes;
        let pace = Box::new(BackgroundPace::new(&self.log_activity, 0));
        blocking(move || {
            Partial::open(&disk, info, Options { keep_free_bytes, pace: Some(pace), ..Options::default() })
        })
        .await
    }

    /// Asks one peer for the missing chunks. On failure, `received` holds the chunks that have
    /// arrived so far.
    async fn ask(&self, peer: &Peer, goal: Goal<'_>, received: &mut Received) -> Result<Info, Ended> {
        let mut config = BulkConfig::new(peer.address.as_str(), peer.name.as_str(), peer.id, self.local);
        config.bytes_per_second = self.bytes_per_second;
        let client = BulkClient::connect(config, &self.tls).await?.counting_into(self.fetched_bytes.shared());

        // When resuming, first requests only the snapshot's header, to check that the peer has the
        // same snapshot before the peer sends any chunks.
        let max_chunks = if received.is_some() { 0 } else { u64::MAX };
        let mut stream = client.snapshot(goal.wanted, resume(received), max_chunks).await?;
        let info =
            Info::decode(stream.head()).map_err(|flaw| peer.lacks(format_args!("its snapshot is invalid: {flaw}")))?;
        if !goal.is(self.local.cluster, &info) || stream.chunks() != info.chunks() {
            return Err(peer.lacks("it has another snapshot than the requested one"));
        }

        match received {
            Some(begun) if *begun.info() != info => {
                let has = info.header.offset;
                let wanted = begun.info().header.offset;
                let reason = format!(
                    "node {}: it has a snapshot at offset {has}, not the partly received one at {wanted}",
                    peer.name
                );
                return Err(Ended::Another(reason));
            }
            Some(_) => {}
            None => *received = Some(self.open(info.clone()).await?),
        }

        if max_chunks == 0 || stream.at() != next_chunk(received) {
            // Requests the snapshot again, this time starting at the first chunk that is missing
            // locally.
            stream = client.snapshot(goal.wanted, resume(received), u64::MAX).await?;
            if *stream.head() != info.encode().as_slice() || stream.at() != next_chunk(received) {
                return Err(Ended::Away(format!(
                    "node {} offered another snapshot the second time; ask again",
                    peer.name
                )));
            }
        }

        let Some(partial) = received.take() else { return Err(peer.lacks("no transfer has begun")) };
        let (partial, ended) = receive(peer, stream, partial).await?;
        if let Err(ended) = ended {
            *received = Some(partial);
            return Err(ended);
        }
        match blocking(move || partial.finish()).await {
            Ok(info) => Ok(info),
            Err(error @ BodyError::Flawed { .. }) => Err(peer.lacks(error)),
            Err(error) => Err(Ended::Own(error)),
        }
    }
}

/// Discards the partial snapshot download, because no peer can complete it.
async fn start_over(received: &mut Received, reasons: &[String]) -> Result<(), BodyError> {
    let Some(begun) = received.take() else { return Ok(()) };
    let offset = begun.info().header.offset;
    let bytes = begun.received_bytes();
    warn!(offset, bytes, "the transfer of a snapshot starts over with another one: {}", reasons.join("; "));
    blocking(move || {
        begun.discard();
        Ok(())
    })
    .await
}

/// Writes the chunks from `stream` to the partial snapshot file, on the blocking pool. Returns that
/// file and the reason why the stream ended, or an error if the local disk failed.
async fn receive(
    peer: &Peer,
    mut stream: SnapshotStream,
    mut partial: Partial<RealDisk>,
) -> Result<(Partial<RealDisk>, Result<(), Ended>), Ended> {
    let (sender, mut chunks) = mpsc::channel::<(u64, Bytes)>(CHUNKS_AHEAD);
    let writing = task::spawn_blocking(move || {
        while let Some((number, chunk)) = chunks.blocking_recv() {
            if let Err(error) = partial.accept(number, &chunk) {
                return (partial, Err(error));
            }
        }
        (partial, Ok(()))
    });

    let ended = loop {
        // Waits for room in the writer's queue before reading the next chunk. This minimises the
        // received but unwritten data that must be resent if the process is killed.
        let Ok(place) = sender.reserve().await else {
            // The task that writes the chunks has stopped. Its error is collected after this loop.
            break Ok(());
        };
        match stream.next().await {
            None => break Ok(()),
            Some(Err(error)) => break Err(Ended::from(error)),
            Some(Ok(numbered)) => place.send(numbered),
        }
    };

    drop(sender);
    let (partial, written) = writing.await.map_err(|cause| Ended::Away(cause.to_string()))?;
    match written {
        Ok(()) => Ok((partial, ended)),
        Err(error @ BodyError::Refused { .. }) => Ok((partial, Err(peer.lacks(error)))),
        Err(error) => Err(Ended::Own(error)),
    }
}

fn resume(received: &Received) -> Option<SnapshotResume> {
    let partial = received.as_ref()?;
    Some(SnapshotResume { head: Bytes::copy_from_slice(&partial.info().encode()), chunk: next_chunk(received) })
}

fn next_chunk(received: &Received) -> u64 {
    received.as_ref().map_or(0, |partial| partial.wanted().unwrap_or(partial.info().chunks()))
}

/// Bytes of the snapshot downloaded so far; compared before and after an attempt to detect
/// progress.
fn received_bytes(received: &Received) -> u64 {
    received.as_ref().map_or(0, Partial::received_bytes)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BodyError> + Send + 'static,
) -> Result<T, BodyError> {
    match task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(cause) => Err(BodyError::Io {
            operation: "wait for",
            file: "a snapshot's file".to_owned(),
            cause: std::io::Error::other(cause),
        }),
    }
}

impl Peer {
    fn lacks(&self, what: impl fmt::Display) -> Ended {
        Ended::Lacks(format!("node {}: {what}", self.name))
    }
}

impl From<BulkError> for Ended {
    fn from(error: BulkError) -> Ended {
        match &error {
            BulkError::Refused { refusal: Refusal::Busy, .. } | BulkError::Unreachable { .. } => {
                Ended::Away(error.to_string())
            }
            // Any other error is treated as permanent for this peer: it rejects this node, or
            // violates the protocol.
            _ => Ended::Lacks(error.to_string()),
        }
    }
}

impl From<BodyError> for Ended {
    fn from(error: BodyError) -> Ended {
        Ended::Own(error)
    }
}

/// Maximum number of received snapshot chunks that wait to be written to disk, in addition to the
/// chunk being written.
const CHUNKS_AHEAD: usize = 1;
/// Initial backoff when no peer delivers a snapshot; about as long as a node takes to restart.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum backoff when no peer delivers a snapshot.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How many times in a row all peers are asked for a snapshot while no data arrives. Together,
/// these attempts take about half a minute. The download then starts over with another snapshot, or
/// fails.
const IDLE_ROUNDS_MAX: u32 = 8;
/// The log treats the disk as full when less than this much space is free.
const LOG_MARGIN_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests;
