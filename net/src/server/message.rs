//! Reads the only message that a client sends on a stream.

use graven_protocol::MAX_MESSAGE_BYTES;
use quinn::ReadError;

use super::violation::Violation;
use super::{ErrorCode, Failure};

/// The only message of a stream.
pub(super) enum Message {
    Whole(Vec<u8>),
    TooLarge(Oversize),
    /// The client has reset the stream.
    Reset,
}

/// The size of a message that was discarded, and its limit.
pub(super) struct Oversize {
    bytes: usize,
    max_bytes: usize,
}

/// Reads a stream to its end. A message above `max_bytes` is read too, and discarded, because its
/// client listens for the refusal only after it has sent everything.
///
/// The bytes are copied, so that an incomplete message does not keep whole packets in memory.
pub(super) async fn read_message(recv: &mut quinn::RecvStream, max_bytes: usize) -> Result<Message, Violation> {
    let mut kept = Vec::new();
    let mut bytes = 0;
    loop {
        let chunk = match recv.read_chunk(max_bytes, true).await {
            Ok(Some(chunk)) => chunk.bytes,
            Ok(None) if bytes > max_bytes => return Ok(Message::TooLarge(Oversize { bytes, max_bytes })),
            Ok(None) => return Ok(Message::Whole(kept)),
            Err(ReadError::Reset(_)) => return Ok(Message::Reset),
            Err(cause) => return Err(cause.into()),
        };

        bytes += chunk.len();
        if bytes > MAX_MESSAGE_BYTES {
            return Err(Violation::MessageTooLarge { max_bytes });
        }
        if bytes <= max_bytes {
            kept.extend_from_slice(&chunk);
        }
    }
}

impl Message {
    /// The bytes of a message that no correct client makes too large; `None` after a reset.
    pub(super) fn into_bytes(self) -> Result<Option<Vec<u8>>, Violation> {
        match self {
            Message::Whole(bytes) => Ok(Some(bytes)),
            Message::TooLarge(Oversize { max_bytes, .. }) => Err(Violation::MessageTooLarge { max_bytes }),
            Message::Reset => Ok(None),
        }
    }
}

impl Oversize {
    pub(super) fn refusal(&self) -> Failure {
        let Oversize { bytes, max_bytes } = self;
        let message = format!("the request has {bytes} bytes, and the limit is {max_bytes}; use a shorter name");
        Failure::refused(ErrorCode::TooLarge, message)
    }
}
