//! Transfer of checkpoints for a program that has a [`PeerPlane`] but serves no graven clients.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use graven_frame::Frame;
use graven_raft::NodeId;
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_128;

use super::{BulkClient, BulkConfig, BulkError, BulkIdentity, BulkSource, CheckpointReader, FrameRange, Refusal};
use crate::lock::lock;
use crate::peer::{PeerPlane, Roster};
use crate::server::{Server, ServerConfig, StartError};
use crate::tls::TlsIdentity;

/// Serves this node's newest checkpoint from memory, and fetches the checkpoints of other nodes.
///
/// For a state that does not fit into memory, implement [`BulkSource`], and use
/// [`Server::start_bulk_only`] and [`BulkClient`].
pub struct CheckpointExchange {
    server: Server,
    source: Arc<Source>,
    tls: TlsIdentity,
}

hide_connections!(CheckpointExchange);

impl CheckpointExchange {
    /// Listens on a port of its own, with the certificate of `plane`. Admits the same nodes as
    /// `plane`, also after its roster has changed.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start(listen: SocketAddr, plane: &PeerPlane) -> Result<CheckpointExchange, StartError> {
        let config = plane.config();
        let local = BulkIdentity { cluster: config.cluster, node: config.node.0, incarnation: config.incarnation };
        let source = Arc::new(Source { local, roster: plane.watch_roster(), published: Mutex::default() });

        let tls = plane.tls().clone();
        let server = Server::start_bulk_only(ServerConfig::new(listen), tls.clone(), source.clone()).await?;
        Ok(CheckpointExchange { server, source, tls })
    }

    /// The bound address, which other nodes pass to [`CheckpointExchange::fetch`].
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.server.local_address()
    }

    /// Serves `checkpoint` from now on. Transfers in progress finish with the earlier checkpoint.
    pub fn publish(&self, checkpoint: impl Into<Bytes>) {
        let bytes = checkpoint.into();
        let digest = xxh3_128(&bytes).to_le_bytes();
        *lock(&self.source.published) = Some(Published { digest, bytes });
    }

    /// Fetches the checkpoint that `node` has published last. `address` is the `HOST:PORT` of that
    /// node's exchange. The timeouts are those of [`BulkConfig::new`].
    ///
    /// # Errors
    /// [`BulkError::Unwelcome`] if `node` is not in the roster, [`BulkError::Refused`] if it has
    /// published nothing, [`BulkError::Malformed`] if the checkpoint exceeds `max_bytes`, and
    /// [`BulkError::Unreachable`].
    pub async fn fetch(&self, node: NodeId, address: &str, max_bytes: usize) -> Result<Vec<u8>, BulkError> {
        let Some(member) = self.source.roster().members.remove(&node) else {
            let reason = "it is not in this node's roster".to_owned();
            return Err(BulkError::Unwelcome { name: node.to_string(), address: address.to_owned(), reason });
        };

        let config = BulkConfig::new(address, &member.name, node.0, self.source.local);
        let client = BulkClient::connect(config, &self.tls).await?;
        let mut stream = client.checkpoint(None).await?;
        if stream.size() > max_bytes as u64 {
            let reason = format!("a checkpoint of {} bytes, the limit is {max_bytes}", stream.size());
            return Err(BulkError::Malformed { name: member.name, reason });
        }

        let mut bytes = Vec::new();
        while let Some(piece) = stream.next().await {
            bytes.extend_from_slice(&piece?);
        }
        Ok(bytes)
    }

    /// Aborts the transfers from this node, and frees the port.
    pub async fn close(self) {
        self.server.close().await;
    }
}

struct Source {
    local: BulkIdentity,
    roster: watch::Receiver<Arc<Roster>>,
    published: Mutex<Option<Published>>,
}

impl BulkSource for Source {
    fn local(&self) -> BulkIdentity {
        self.local
    }

    fn roster(&self) -> Roster {
        Roster::clone(&self.roster.borrow())
    }

    fn frames(&self, _wanted: FrameRange, _max_bytes: usize) -> Result<Vec<Frame>, Refusal> {
        Err(Refusal::Malformed("this port serves only checkpoints".to_owned()))
    }

    fn checkpoint(&self) -> Result<Box<dyn CheckpointReader>, Refusal> {
        let published = lock(&self.published).clone().ok_or(Refusal::NoCheckpoint)?;
        Ok(Box::new(published))
    }
}

#[derive(Clone)]
struct Published {
    /// Identifies the checkpoint when a fetch is resumed.
    digest: [u8; 16],
    bytes: Bytes,
}

impl CheckpointReader for Published {
    fn meta(&self) -> &[u8] {
        &self.digest
    }

    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let mut rest = self.bytes.get(at as usize..).unwrap_or_default();
        io::Read::read_exact(&mut rest, into)
    }
}
