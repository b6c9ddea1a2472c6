//! Protocol violations by clients.

use std::time::Duration;

use graven_frame::FrameError;

use crate::framing::error::ExchangeError;
use crate::wire::WireError;

/// A protocol violation, for which the connection is closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Read(#[from] quinn::ReadError),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    MalformedGroup(#[from] FrameError),
    #[error("streams of the kind {kind} cannot be forwarded")]
    NotForwardable { kind: u8 },
    #[error("the length of an append group is impossible")]
    GroupLength,
    #[error("an append group of {len} bytes arrives in pieces of a few bytes")]
    FragmentedGroup { len: usize },
    #[error("more than {limit} append streams on one connection")]
    TooManyStreams { limit: usize },
    #[error("an append group has no session")]
    MissingSession,
    #[error("an append group of {len} bytes stopped half-way")]
    StalledGroup { len: usize },
    #[error("a value of {len} bytes did not arrive within {seconds} s")]
    ValueTimeout { len: usize, seconds: u64 },
    #[error("a value of {len} bytes")]
    ValueTooLarge { len: usize },
    #[error("a request did not end within {0:?}")]
    RequestTimeout(Duration),
    #[error("the description of an upload did not arrive in time")]
    DescriptionTimeout,
    #[error("an upload starts without a description")]
    MissingDescription,
    #[error("a message inside a snapshot")]
    MessageInSnapshot,
    #[error("a client's message has more than {max_bytes} bytes")]
    MessageTooLarge { max_bytes: usize },
    #[error("a stream of this kind is not expected here")]
    UnexpectedStream,
    #[error("a stream of the unknown kind {kind}")]
    UnknownStream { kind: u8 },
    #[error("a frame of this kind is not expected here")]
    UnexpectedFrame,
    #[error("the first stream does not start with a hello")]
    MissingHello,
    #[error("the client reset the stream of its hello")]
    HelloReset,
    /// The node has refused the hello, for this reason.
    #[error("{0}")]
    Incompatible(String),
}

impl Violation {
    /// Whether the violation proves a faulty or hostile client, rather than a version mismatch or a
    /// bad network. After many such violations, the client's new connections are rate-limited.
    pub(super) fn is_deliberate(&self) -> bool {
        matches!(
            self,
            Self::MalformedGroup(_) | Self::GroupLength | Self::FragmentedGroup { .. } | Self::ValueTooLarge { .. }
        )
    }
}
