//! Fetches missing log entries from other nodes.
//!
//! Entries are verified on arrival, by checksum, index and hash chain. The log under repair then
//! accepts them only if their hash chain connects to its entries on both sides of the gap. Any node
//! may therefore be the source, even a node that does not know whether the entries are committed.

use std::ops::RangeInclusive;

use graven_frame::Frame;
use graven_net::bulk::{BulkClient, BulkConfig, BulkError, BulkIdentity, FrameFilter, FrameRange, Refusal};
use graven_net::tls::TlsIdentity;
use graven_raft::Index;
use graven_wal::repair::{Filled, RepairError};

use crate::addresses::peers_file::Peer;
use crate::context::LocalNode;

/// A range of missing or damaged log entries, to be refilled in index order with entries from
/// peers.
pub(crate) trait Hole: Send {
    /// Indexes of the entries that are still missing; `None` when all have been supplied.
    fn wanted(&mut self) -> Result<Option<RangeInclusive<Index>>, RepairError>;

    /// Supplies the next missing entries, in index order.
    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError>;
}

/// The result of asking all peers for missing log entries.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Round {
    /// All missing entries were fetched.
    Closed,
    /// Every peer has answered, and none has the missing entries.
    Nobody {
        /// Each peer's reason for not supplying the entries, for the error message.
        reasons: Vec<String>,
        /// Whether every peer has an intact log that never contained the missing entries. If so,
        /// those entries were never committed.
        never: bool,
    },
    /// Some peer was unreachable or busy, so a retry may succeed. The strings give each peer's
    /// reason for not supplying the entries.
    Later(Vec<String>),
}

/// Downloads missing log entries from peers, authenticated as this node.
#[derive(Debug, Clone)]
pub(crate) struct Fetcher {
    pub(crate) local: BulkIdentity,
    pub(crate) tls: TlsIdentity,
}

/// The result of asking one peer for missing log entries.
enum FetchOutcome {
    Closed,
    /// The peer does not have the missing entries.
    Lacks(String),
    /// The peer never had the missing entries: its intact log ends before them, or has different
    /// entries at those indexes.
    Never(String),
    /// The peer is unreachable or busy.
    Away(String),
}

/// Fetched entries are written to the log under repair in batches of this size: large enough to be
/// efficient, and far below the repair's limit per call.
const BATCH_BYTES: usize = 1 << 20;

impl Fetcher {
    pub(crate) fn of(local: &LocalNode) -> Fetcher {
        Fetcher { local: local.bulk_identity(), tls: local.tls.clone() }
    }

    /// Fetches the entries that `hole` lacks, asking the peers in order, starting with
    /// `peers[*turn]`. Goes through the peers again as long as entries keep arriving, because each
    /// peer may have a different part of the range. Sets `turn` to the index of the peer that
    /// supplied the last entries.
    ///
    /// # Errors
    /// An I/O error of this node's own disk.
    pub(crate) async fn round(
        &self,
        peers: &[Peer],
        turn: &mut usize,
        hole: &mut dyn Hole,
    ) -> Result<Round, RepairError> {
        // The highest index that the repair has reached so far. Only getting beyond this index
        // counts as progress, because a repair may have to restart and refetch earlier entries.
        let mut furthest = hole.wanted()?.map_or(Index::ZERO, |missing| *missing.start());
        loop {
            let round = self.ask_each(peers, turn, hole).await?;
            match hole.wanted()? {
                Some(missing) if *missing.start() > furthest => furthest = *missing.start(),
                _ => return Ok(round),
            }
        }
    }

    async fn ask_each(&self, peers: &[Peer], turn: &mut usize, hole: &mut dyn Hole) -> Result<Round, RepairError> {
        let mut reasons = Vec::new();
        let mut all_answered = true;
        let mut never = true;
        for step in 0..peers.len() {
            let at = (*turn + step) % peers.len();
            let Some(range) = hole.wanted()? else { return Ok(Round::Closed) };
            match self.ask(&peers[at], range, hole).await? {
                FetchOutcome::Closed => {
                    *turn = at;
                    return Ok(Round::Closed);
                }
                FetchOutcome::Never(reason) => reasons.push(reason),
                FetchOutcome::Lacks(reason) => {
                    never = false;
                    reasons.push(reason);
                }
                FetchOutcome::Away(reason) => {
                    all_answered = false;
                    reasons.push(reason);
                }
            }
        }

        Ok(if all_answered { Round::Nobody { reasons, never } } else { Round::Later(reasons) })
    }

    pub(crate) fn config_for(&self, peer: &Peer) -> BulkConfig {
        BulkConfig::new(peer.address.as_str(), peer.name.as_str(), peer.id, self.local)
    }

    async fn ask(
        &self,
        peer: &Peer,
        missing: RangeInclusive<Index>,
        hole: &mut dyn Hole,
    ) -> Result<FetchOutcome, RepairError> {
        let client = match BulkClient::connect(self.config_for(peer), &self.tls).await {
            Ok(client) => client,
            Err(error) => return Ok(FetchOutcome::of(&error)),
        };
        let wanted = FrameRange { first: missing.start().0, last: missing.end().0, only: FrameFilter::Durable };
        let mut stream = match client.frames(wanted, u64::MAX).await {
            Ok(stream) => stream,
            Err(error) => return Ok(FetchOutcome::of(&error)),
        };

        let mut batch = Vec::new();
        let mut bytes = 0;
        loop {
            let (frame, ended) = match stream.next().await {
                Some(Ok(frame)) => (Some(frame), None),
                Some(Err(error)) => (None, Some(FetchOutcome::of(&error))),
                None => {
                    (None, Some(FetchOutcome::Lacks(format!("node {} sent fewer entries than requested", peer.name))))
                }
            };

            let len = frame.as_ref().map_or(0, Frame::encoded_len);
            if !batch.is_empty() && (frame.is_none() || bytes + len > BATCH_BYTES) {
                match hole.fill(&batch) {
                    Ok(filled) if filled.done => return Ok(FetchOutcome::Closed),
                    Ok(_) => {}
                    Err(RepairError::Refused { index, what }) => {
                        let name = &peer.name;
                        return Ok(FetchOutcome::Never(format!(
                            "entry {index} of node {name} does not fit here: {what}"
                        )));
                    }
                    Err(error) => return Err(error),
                }
                batch.clear();
                bytes = 0;
            }

            bytes += len;
            batch.extend(frame);
            if let Some(asked) = ended {
                return Ok(asked);
            }
        }
    }
}

impl FetchOutcome {
    fn of(error: &BulkError) -> FetchOutcome {
        match error {
            // These errors say nothing about the peer's log, so the peer is asked again later. That
            // includes a refused handshake, which may come from another node that has taken over
            // the peer's address.
            BulkError::Refused { refusal: Refusal::Busy, .. }
            | BulkError::Unreachable { .. }
            | BulkError::Unwelcome { .. } => FetchOutcome::Away(error.to_string()),
            BulkError::Refused { refusal: Refusal::NotYet { .. }, .. } => FetchOutcome::Never(error.to_string()),
            // All other errors, including protocol violations, are final: a retry would not help.
            _ => FetchOutcome::Lacks(error.to_string()),
        }
    }
}
