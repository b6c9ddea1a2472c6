//! The error of an exchange on a QUIC stream or a TCP connection.

use super::replies::Received;
use super::wire::{ReadMessageError, WireError};

/// Why a message was not sent, or no valid message was received.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    #[error(transparent)]
    Finish(#[from] quinn::ClosedStream),
    #[error(transparent)]
    ReadExact(#[from] quinn::ReadExactError),
    #[error(transparent)]
    ReadToEnd(#[from] quinn::ReadToEndError),
    #[error(transparent)]
    ReadMessage(#[from] ReadMessageError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("the answer has {len} bytes, more than allowed")]
    AnswerTooLarge { len: usize },
    #[error("the reply has the wrong length")]
    ReplyLength,
    #[error("a value of {len} bytes")]
    ValueTooLarge { len: u32 },
    #[error("a frame of the unknown kind {number}")]
    UnknownFrame { number: u8 },
    #[error("a frame has {len} bytes, the limit is {limit}")]
    FrameTooLarge { len: usize, limit: usize },
    #[error("a hello has {len} bytes, the limit is {limit}")]
    HelloTooLarge { len: usize, limit: usize },
    #[error("silent while another node leads")]
    StaleNode,
    #[error("the request needs QUIC")]
    NeedsQuic,
    #[error("it has answered a request that was not sent")]
    UnsolicitedAnswer,
    #[error("{reason}")]
    TcpEnded { reason: String },
    #[error("unexpected answer: {0:?}")]
    UnexpectedAnswer(Box<Received>),
    #[error("no answer")]
    NoAnswer,
    #[error("another node leads")]
    Superseded,
    #[error("{0}")]
    BlockHead(&'static str),
    #[error("the checksum of a block does not match")]
    BlockChecksum,
    #[error("a message is missing")]
    MissingMessage,
    #[error("it stopped sending the snapshot")]
    DownloadStalled,
    #[error("it stopped reading the snapshot")]
    UploadStalled,
    #[cfg(feature = "peer")]
    #[error("it sent the key {key:?}")]
    UnexpectedKey { key: String },
}
