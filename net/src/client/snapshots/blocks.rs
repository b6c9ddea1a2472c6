//! Opens the QUIC stream of a snapshot transfer, and reads the blocks that a node sends on it.

use std::sync::Arc;
use std::time::Duration;

use graven_protocol::snapshots::{BLOCK_BYTES, BlockHead};
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};
use quinn::ReadExactError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::client::connection::link::{Link, LinkError};
use crate::framing::error::ExchangeError;
use crate::wire;

/// The receiving half of a snapshot upload or download, which reads blocks and verifies their CRC.
pub(crate) struct Incoming {
    pub(super) link: Arc<Link>,
    recv: quinn::RecvStream,
    /// The number of bytes that have arrived of the block that was read last, or is being read.
    pub(super) filled: usize,
}

pub(super) async fn open(
    link: Arc<Link>,
    kind: StreamKind,
    message: &[u8],
) -> Result<(quinn::SendStream, Incoming), Failure> {
    let (mut send, recv) = link.open(kind).await.map_err(|cause| unavailable(link.lost(cause)))?;
    send.write_all(message).await.map_err(|cause| unavailable(link.lost(cause)))?;
    Ok((send, Incoming { link, recv, filled: 0 }))
}

impl Incoming {
    /// Reads the next block. It may take any time, if no pause is longer than `silence`.
    pub(super) async fn next(&mut self, silence: Duration) -> Result<(BlockHead, Vec<u8>), LinkError> {
        self.read_block(silence).await.map_err(|cause| self.link.error(cause))
    }

    async fn read_block(&mut self, silence: Duration) -> Result<(BlockHead, Vec<u8>), ExchangeError> {
        let silent = |_| ExchangeError::DownloadStalled;
        self.filled = 0;

        let mut head = [0; BLOCK_BYTES];
        timeout(silence, self.recv.read_exact(&mut head)).await.map_err(silent)??;
        let head = BlockHead::decode(head).map_err(ExchangeError::BlockHead)?;

        let mut bytes = vec![0; head.len()];
        while self.filled < bytes.len() {
            let read = timeout(silence, self.recv.read(&mut bytes[self.filled..])).await.map_err(silent)?;
            let read = read.map_err(ReadExactError::ReadError)?;
            self.filled += read.ok_or(ReadExactError::FinishedEarly(self.filled))?;
        }

        if !head.holds(&bytes) {
            return Err(ExchangeError::BlockChecksum);
        }
        Ok((head, bytes))
    }

    pub(super) async fn message<T: DeserializeOwned>(&mut self) -> Result<T, LinkError> {
        match self.next(Duration::MAX).await? {
            (BlockHead::Message { .. }, bytes) => self.decode(&bytes),
            _ => Err(self.link.error(ExchangeError::MissingMessage)),
        }
    }

    pub(super) fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, LinkError> {
        wire::decode::<MAX_MESSAGE_BYTES, T>(bytes).map_err(|cause| self.link.error(cause.into()))
    }
}

pub(super) fn encode(message: &impl Serialize) -> Result<Vec<u8>, Failure> {
    wire::encode::<MAX_MESSAGE_BYTES>(message)
        .map_err(|cause| Failure::refused(ErrorCode::Usage, format!("the request cannot be sent: {cause}")))
}

pub(super) fn unavailable(sentence: impl Into<String>) -> Failure {
    Failure::refused(ErrorCode::Unavailable, sentence)
}
