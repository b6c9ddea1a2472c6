//! Opens the QUIC stream of a snapshot transfer, and reads the blocks that a node sends on it.

use std::sync::Arc;

use graven_protocol::levels::NAMES_LEVEL;
use graven_protocol::snapshots::{BLOCK_BYTES, BlockHead};
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::connection::link::{Link, LinkError};
use crate::framing::error::ExchangeError;
use crate::wire;

/// The receiving half of a snapshot upload or download, which reads blocks and verifies their CRC.
pub(super) struct Incoming {
    pub(super) link: Arc<Link>,
    recv: quinn::RecvStream,
}

pub(super) async fn open(
    link: Arc<Link>,
    kind: StreamKind,
    message: &[u8],
) -> Result<(quinn::SendStream, Incoming), Failure> {
    if link.feature_level < NAMES_LEVEL {
        return Err(unavailable(format!("node {} does not support snapshots; upgrade it first", link.name)));
    }
    let (mut send, recv) = link.open(kind).await.map_err(|cause| unavailable(link.lost(cause)))?;
    send.write_all(message).await.map_err(|cause| unavailable(link.lost(cause)))?;
    Ok((send, Incoming { link, recv }))
}

impl Incoming {
    pub(super) async fn next(&mut self) -> Result<(BlockHead, Vec<u8>), LinkError> {
        self.read_block().await.map_err(|cause| self.link.error(cause))
    }

    async fn read_block(&mut self) -> Result<(BlockHead, Vec<u8>), ExchangeError> {
        let mut head = [0; BLOCK_BYTES];
        self.recv.read_exact(&mut head).await?;
        let head = BlockHead::decode(head).map_err(ExchangeError::BlockHead)?;

        let mut bytes = vec![0; head.len()];
        self.recv.read_exact(&mut bytes).await?;
        if !head.holds(&bytes) {
            return Err(ExchangeError::BlockChecksum);
        }
        Ok((head, bytes))
    }

    pub(super) async fn message<T: DeserializeOwned>(&mut self) -> Result<T, LinkError> {
        match self.next().await? {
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
