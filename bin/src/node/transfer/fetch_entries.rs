//! Fetches missing log entries from other nodes.
//!
//! Entries are verified twice: on arrival, by checksum, index and chain, and by the receiving log,
//! which accepts only entries that fit the chain at both ends of the hole. Therefore any node may
//! be the source, even one that does not know whether the entries are committed.

use graven_frame::Frame;
use graven_net::bulk::{BulkClient, BulkConfig, BulkError, BulkIdentity, FrameFilter, FrameRange, Refusal};
use graven_net::tls::TlsIdentity;
use graven_wal::repair::{Filled, RepairError};

use crate::node::peers_file::Peer;

/// A hole in a log, filled in order.
pub(crate) trait Hole: Send {
    /// First and last missing entry; `None` when the hole is filled.
    fn wanted(&mut self) -> Result<Option<(u64, u64)>, RepairError>;

    /// Adds the next entries.
    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError>;
}

/// The result of asking all peers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Round {
    /// The hole is filled.
    Closed,
    /// Every peer has answered, and none has the missing entries.
    Nobody {
        /// One sentence per peer.
        sentences: Vec<String>,
        /// Whether every peer has an intact log that ends before the missing entries or differs
        /// there. The entries were then never on a majority.
        never: bool,
    },
    /// A peer is unreachable or busy. One sentence per peer.
    Later(Vec<String>),
}

/// This node's identity for fetching entries.
#[derive(Debug, Clone)]
pub(crate) struct Fetcher {
    pub(crate) local: BulkIdentity,
    pub(crate) tls: TlsIdentity,
}

/// The result of asking one peer.
enum Asked {
    Closed,
    /// The peer does not have the missing entries.
    Lacks(String),
    /// As `Lacks`, and the peer's intact log shows that it never had them.
    Never(String),
    /// The peer is unreachable or busy.
    Away(String),
}

/// Size of a batch: large enough for efficient writes, far below what a hole accepts at once.
const BATCH_BYTES: usize = 1 << 20;

impl Fetcher {
    /// Asks `peers` one after the other, starting at index `turn`, until the hole is filled. Each
    /// peer is asked for the entries still missing. The round is repeated as long as it makes
    /// progress, because each peer may have another part. Sets `turn` to the peer that filled the
    /// hole.
    ///
    /// # Errors
    /// An I/O error of this node's own disk.
    pub(crate) async fn round(
        &self,
        peers: &[Peer],
        turn: &mut usize,
        hole: &mut dyn Hole,
    ) -> Result<Round, RepairError> {
        // Measured against the furthest position so far, because a hole may have to restart from
        // its beginning, and refilling that part is no progress.
        let mut furthest = hole.wanted()?.map_or(0, |(first, _)| first);
        loop {
            let round = self.ask_each(peers, turn, hole).await?;
            match hole.wanted()? {
                Some((first, _)) if first > furthest => furthest = first,
                _ => return Ok(round),
            }
        }
    }

    async fn ask_each(&self, peers: &[Peer], turn: &mut usize, hole: &mut dyn Hole) -> Result<Round, RepairError> {
        let (mut sentences, mut all_answered, mut never) = (Vec::new(), true, true);
        for step in 0..peers.len() {
            let at = (*turn + step) % peers.len();
            let Some(range) = hole.wanted()? else { return Ok(Round::Closed) };
            match self.ask(&peers[at], range, hole).await? {
                Asked::Closed => {
                    *turn = at;
                    return Ok(Round::Closed);
                }
                Asked::Never(sentence) => sentences.push(sentence),
                Asked::Lacks(sentence) => {
                    never = false;
                    sentences.push(sentence);
                }
                Asked::Away(sentence) => {
                    all_answered = false;
                    sentences.push(sentence);
                }
            }
        }
        Ok(if all_answered { Round::Nobody { sentences, never } } else { Round::Later(sentences) })
    }

    /// Connection settings for a peer.
    pub(crate) fn config_for(&self, peer: &Peer) -> BulkConfig {
        BulkConfig::new(peer.address.as_str(), peer.name.as_str(), peer.id, self.local)
    }

    async fn ask(&self, peer: &Peer, (first, last): (u64, u64), hole: &mut dyn Hole) -> Result<Asked, RepairError> {
        let client = match BulkClient::connect(self.config_for(peer), &self.tls).await {
            Ok(client) => client,
            Err(error) => return Ok(Asked::of(&error)),
        };
        let mut stream = match client.frames(FrameRange { first, last, only: FrameFilter::Durable }, u64::MAX).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Asked::of(&error)),
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        loop {
            let (frame, ended) = match stream.next().await {
                Some(Ok(frame)) => (Some(frame), None),
                Some(Err(error)) => (None, Some(Asked::of(&error))),
                None => (None, Some(Asked::Lacks(format!("node {} sent fewer entries than requested", peer.name)))),
            };
            let len = frame.as_ref().map_or(0, Frame::encoded_len);
            if !batch.is_empty() && (frame.is_none() || bytes + len > BATCH_BYTES) {
                match hole.fill(&batch) {
                    Ok(filled) if filled.done => return Ok(Asked::Closed),
                    Ok(_) => {}
                    Err(RepairError::Refused { index, what }) => {
                        let name = &peer.name;
                        return Ok(Asked::Never(format!("entry {index} of node {name} does not fit here: {what}")));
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

impl Asked {
    fn of(error: &BulkError) -> Asked {
        match error {
            // Another node may have taken over the peer's address if it has another name or rejects
            // this one. Its answer says nothing about the peer's log.
            BulkError::Refused { refusal: Refusal::Busy, .. }
            | BulkError::Unreachable { .. }
            | BulkError::Unwelcome { .. } => Asked::Away(error.to_string()),
            BulkError::Refused { refusal: Refusal::NotYet { .. }, .. } => Asked::Never(error.to_string()),
            // Includes peers that violate the protocol, for which retries are useless.
            _ => Asked::Lacks(error.to_string()),
        }
    }
}
