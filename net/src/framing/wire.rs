//! Control messages on QUIC streams, with the encoding of [`graven_protocol::wire`].

pub(crate) use graven_protocol::wire::encode_prefixed;
pub use graven_protocol::wire::{WireError, decode, encode};
use quinn::{ReadExactError, RecvStream};
use serde::de::DeserializeOwned;

/// Reads a length-prefixed message.
///
/// # Errors
/// The stream ended or broke, or the message is longer than `LIMIT` or does not decode.
pub(crate) async fn read_prefixed<const LIMIT: usize, T: DeserializeOwned>(
    stream: &mut RecvStream,
) -> Result<T, ReadMessageError> {
    Ok(decode::<LIMIT, T>(&read_prefixed_bytes::<LIMIT>(stream).await?)?)
}

/// [`read_prefixed`] without decoding the message.
pub(crate) async fn read_prefixed_bytes<const LIMIT: usize>(
    stream: &mut RecvStream,
) -> Result<Vec<u8>, ReadMessageError> {
    let mut size = [0; 4];
    stream.read_exact(&mut size).await?;
    let size = u32::from_le_bytes(size) as usize;
    if size > LIMIT {
        return Err(WireError::TooLarge { size, limit: LIMIT }.into());
    }
    let mut bytes = vec![0; size];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadMessageError {
    #[error("{0}")]
    Stream(#[from] ReadExactError),
    #[error("{0}")]
    Message(#[from] WireError),
}
