//! Transfer of checkpoints: serves them to other nodes, and fetches the checkpoints that a leader
//! offers.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use graven_net::bulk::{BulkClient, BulkConfig, BulkError, CheckpointReader, Refusal};
use graven_net::peer::RosterEntry;
use graven_net::task;
use graven_net::tls::TlsIdentity;
use graven_raft::{Index, LogId, NodeId};
use graven_replica::Fetch;
use graven_snapshot::{Checkpoint, CheckpointError, Flaw, file_bytes_max};
use graven_wal::RealDisk;
use tokio::sync::mpsc;
use tracing::{error, info, warn};

use crate::context::{NodeContext, ReplicatedLog};
use crate::metrics::Counter;
use crate::requests::input::Input;

/// An open checkpoint file. Its content stays readable after the file is renamed or removed.
struct OpenCheckpoint {
    file: File,
    size: u64,
    /// Index of the last entry that the checkpoint covers, in little-endian.
    meta: [u8; 8],
}

impl CheckpointReader for OpenCheckpoint {
    fn meta(&self) -> &[u8] {
        &self.meta
    }

    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

/// Opens the oldest intact checkpoint that a peer can use. The checkpoint's index must be at least
/// the index that the peer requested, which `position` holds in little-endian. It must also be
/// at least `base`, the index before this log's first entry.
///
/// The file is verified completely before any of it is sent. Damaged checkpoints are renamed, and
/// their indexes passed to `lost`.
pub(crate) fn open_checkpoint(
    dir: &Path,
    position: &[u8],
    base: Index,
    lost: impl Fn(Index),
) -> Result<Box<dyn CheckpointReader>, Refusal> {
    let from = <[u8; 8]>::try_from(position).map_or(base, |position| Index(u64::from_le_bytes(position)).max(base));
    let disk = RealDisk::open(dir);
    let stored = graven_snapshot::stored(&disk).map_err(|_| Refusal::Busy)?;

    let mut refusal = Refusal::NoCheckpoint;
    for index in stored.into_iter().map(Index).filter(|index| *index >= from) {
        match open_whole(&disk, dir, index) {
            Err(error) if is_damage(&error) => {
                set_aside(&disk, index, &error);
                lost(index);
                refusal = Refusal::Busy;
            }
            // If the checkpoint file was removed after the directory was listed, answer `Busy` so
            // that the other node asks again.
            opened => return opened.map_err(|_| Refusal::Busy),
        }
    }
    Err(refusal)
}

/// Verifies the checkpoint at `index`. If it is damaged, renames the file so that it is no longer
/// used.
pub(crate) fn is_damaged(dir: &Path, index: Index) -> bool {
    let disk = RealDisk::open(dir);
    let Err(error) = graven_snapshot::load(&disk, index.0) else { return false };
    let damaged = is_damage(&error);
    if damaged {
        set_aside(&disk, index, &error);
    }
    damaged
}

fn is_damage(error: &CheckpointError) -> bool {
    matches!(error, CheckpointError::Flawed { flaw, .. } if !matches!(flaw, Flaw::Newer { .. }))
}

fn set_aside(disk: &RealDisk, index: Index, error: &CheckpointError) {
    match graven_snapshot::set_aside(disk, index.0) {
        Ok(name) => error!("the checkpoint at entry {index} is damaged: {error}; it was renamed to {name}"),
        Err(cause) => error!("the checkpoint at entry {index} is damaged: {error}; {cause}"),
    }
}

/// Opens and verifies a checkpoint file. The file is opened before verification, so that the
/// verified file is the same file that is served.
fn open_whole(disk: &RealDisk, dir: &Path, index: Index) -> Result<Box<dyn CheckpointReader>, CheckpointError> {
    let name = graven_snapshot::name_of(index.0);
    let failed = |cause| CheckpointError::Io { operation: "open", name: name.clone(), cause };
    let file = File::open(dir.join(&name)).map_err(failed)?;
    graven_snapshot::load(disk, index.0)?;
    let size = file.metadata().map_err(failed)?.len();
    Ok(Box::new(OpenCheckpoint { file, size, meta: index.0.to_le_bytes() }))
}

/// Starts the task that downloads checkpoints.
pub(crate) fn start(context: &NodeContext, fetches: mpsc::Receiver<Wanted>) {
    let log = Arc::clone(&context.log);
    let inputs = log.inputs.clone();
    task::spawn(fetch_all(fetches, inputs, move |wanted, begun| download(Arc::clone(&log), wanted, begun)));
}

/// Downloads the checkpoints that leaders offer to this node, one at a time, until the channel
/// `fetches` is closed.
///
/// The last download is kept in memory while requests for it keep arriving. An interrupted one is
/// then resumed. A node that lacks the disk space to store a complete one requests it again every
/// few seconds.
async fn fetch_all<F: Future<Output = Download>>(
    mut fetches: mpsc::Receiver<Wanted>,
    inputs: mpsc::Sender<Input>,
    download: impl Fn(Wanted, Partial) -> F,
) {
    let mut last = None::<Download>;
    loop {
        let next = match tokio::time::timeout(DOWNLOAD_KEPT, fetches.recv()).await {
            Ok(next) => next,
            Err(_) => {
                last = None;
                fetches.recv().await
            }
        };
        let Some(wanted) = next else { return };
        let token = wanted.fetch.token;

        let kept = last.take().filter(|download| download.satisfies(&wanted.fetch));
        let current = last.insert(match kept {
            Some(complete @ Download { result: Ok(_), .. }) => complete,
            Some(Download { result: Err(begun), .. }) => download(wanted, begun).await,
            None => download(wanted, Partial::default()).await,
        });

        let fetched = current.result.as_ref().ok().cloned().map(Box::new);
        if inputs.send(Input::CheckpointFetched { token, checkpoint: fetched }).await.is_err() {
            return;
        }
    }
}

/// How long a download is kept after the last request for it. A leader repeats its offer twice a
/// second, so this time passes only while the node does not need the checkpoint, or is cut off.
const DOWNLOAD_KEPT: Duration = Duration::from_secs(60);

struct Download {
    from: NodeId,
    base: LogId,
    /// The checkpoint, or the part that has arrived.
    result: Result<Checkpoint, Partial>,
}

/// The beginning of a checkpoint's file.
#[derive(Debug, Default)]
pub(crate) struct Partial {
    /// The sender's name for the checkpoint.
    meta: Vec<u8>,
    bytes: Vec<u8>,
}

impl Download {
    fn satisfies(&self, wanted: &Fetch) -> bool {
        // A node that has lost the requested checkpoint sends a later one.
        let is_another = self.result.as_ref().is_ok_and(|checkpoint| checkpoint.base.index != wanted.base.index.0);
        self.from == wanted.from && self.base == wanted.base && !is_another
    }
}

async fn download(log: Arc<ReplicatedLog>, Wanted { fetch: wanted, guest }: Wanted, mut begun: Partial) -> Download {
    let result = match fetch(&log, &wanted, guest, &mut begun).await {
        Ok(checkpoint) => {
            let index = checkpoint.base.index;
            info!(index, "fetched a checkpoint, because the entries that this node lacks are trimmed");
            Ok(checkpoint)
        }
        Err(cause) => {
            warn!("the checkpoint at entry {} was not fetched: {cause}", wanted.base.index);
            Err(begun)
        }
    };
    Download { from: wanted.from, base: wanted.base, result }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("this node knows no member with id {0}")]
    Unknown(u64),
    #[error(transparent)]
    Bulk(#[from] BulkError),
    #[error("it has {size} bytes, the limit is {max_bytes}")]
    Large { size: u64, max_bytes: usize },
    #[error(transparent)]
    Flawed(#[from] Flaw),
}

impl FetchError {
    /// Whether this error is permanent, so that retrying at the same peer is pointless. A busy or
    /// unreachable peer is not a permanent error.
    pub(crate) fn is_final(&self) -> bool {
        !matches!(
            self,
            FetchError::Bulk(
                BulkError::Refused { refusal: Refusal::Busy, .. }
                    | BulkError::Unreachable { .. }
                    | BulkError::Unwelcome { .. }
            )
        )
    }
}

/// A checkpoint to fetch.
pub(crate) struct Wanted {
    pub(crate) fetch: Fetch,
    /// The address of the node that offers the checkpoint, if that node is not a known member.
    pub(crate) guest: Option<RosterEntry>,
}

/// Name and client address of the node that offers a checkpoint.
///
/// A new node does not know the members yet, only the sender's peer address (`guest`). The new node
/// guesses that the client port is the peer port plus one, which is how `graven init` assigns
/// ports. A wrong guess is safe, because the certificate is checked.
fn offering_node(log: &ReplicatedLog, from: u64, guest: Option<RosterEntry>) -> Option<(String, String)> {
    if let Some(member) = log.members.borrow().by_id(from) {
        return Some((member.name.clone(), member.client_address.clone()));
    }
    let guest = guest?;
    let (host, port) = guest.address.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_add(1)?;
    Some((guest.name, format!("{host}:{port}")))
}

async fn fetch(
    log: &ReplicatedLog,
    wanted: &Fetch,
    guest: Option<RosterEntry>,
    begun: &mut Partial,
) -> Result<Checkpoint, FetchError> {
    let (name, address) = offering_node(log, wanted.from.0, guest).ok_or(FetchError::Unknown(wanted.from.0))?;
    let config = BulkConfig::new(address, name, wanted.from.0, log.local.bulk_identity());
    fetch_from(config, &log.local.tls, wanted.base.index, begun, &log.local.fetched_bytes).await
}

/// Downloads a peer's oldest checkpoint whose index is at least `from`. Resumes after `begun` if
/// the peer still has that checkpoint. After an interruption, `begun` holds what has arrived.
pub(crate) async fn fetch_from(
    config: BulkConfig,
    tls: &TlsIdentity,
    from: Index,
    begun: &mut Partial,
    fetched_bytes: &Counter,
) -> Result<Checkpoint, FetchError> {
    if begun.bytes.is_empty() {
        begun.meta = from.0.to_le_bytes().to_vec();
    }

    let client = BulkClient::connect(config, tls).await?.counting_into(fetched_bytes.shared());
    let mut stream = client.checkpoint(Some((&begun.meta, begun.bytes.len() as u64))).await?;
    let size = stream.size();
    let max_bytes = file_bytes_max();
    if size > max_bytes as u64 {
        return Err(FetchError::Large { size, max_bytes });
    }

    begun.meta = stream.meta().to_vec();
    begun.bytes.truncate(stream.at() as usize);
    begun.bytes.reserve_exact((size - stream.at()) as usize);
    while let Some(chunk) = stream.next().await {
        begun.bytes.extend(chunk?);
    }
    Ok(Checkpoint::decode(&std::mem::take(&mut begun.bytes))?)
}

#[cfg(all(test, feature = "all-tests"))]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use graven_raft::Term;
    use graven_wal::LogBase;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_is_downloaded_once_while_the_requests_for_it_go_on() {
        let downloads = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&downloads);
        let download = move |Wanted { fetch, .. }, mut begun: Partial| {
            counted.fetch_add(1, Ordering::Relaxed);
            let base = LogBase { index: fetch.base.index.0, term: fetch.base.term.0, ..LogBase::default() };

            // Each attempt gets one more byte, and the checkpoint at entry 300 has three.
            begun.bytes.push(0);
            let is_complete = base.index != 300 || begun.bytes.len() == 3;
            let result = if is_complete { Ok(Checkpoint { cluster: 1, base, state: vec![] }) } else { Err(begun) };
            std::future::ready(Download { from: fetch.from, base: fetch.base, result })
        };
        let (fetches, requested) = mpsc::channel(1);
        let (inputs, mut fetched) = mpsc::channel(1);
        task::spawn(fetch_all(requested, inputs, download));

        let mut downloads_after = async |pause_s, index| {
            tokio::time::sleep(Duration::from_secs(pause_s)).await;
            let fetch = Fetch { token: 7, from: NodeId(1), base: LogId { index: Index(index), term: Term(1) } };
            assert!(fetches.send(Wanted { fetch, guest: None }).await.is_ok());
            let answer = fetched.recv().await;
            let Some(Input::CheckpointFetched { token: 7, checkpoint }) = answer else {
                panic!("no answer for token 7")
            };
            checkpoint.filter(|checkpoint| checkpoint.base.index == index).map(|_| downloads.load(Ordering::Relaxed))
        };

        for _ in 0..20 {
            assert_eq!(downloads_after(4, 100).await, Some(1));
        }
        assert_eq!(downloads_after(4, 200).await, Some(2), "a newer checkpoint");
        assert_eq!(downloads_after(61, 200).await, Some(3), "the memory was freed meanwhile");

        assert_eq!(downloads_after(1, 300).await, None);
        assert_eq!(downloads_after(30, 300).await, None);
        assert_eq!(downloads_after(30, 300).await, Some(6), "each attempt goes on after the last one");
    }
}
