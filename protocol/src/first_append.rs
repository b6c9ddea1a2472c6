//! The creation of a stream by its first append.
//!
//! An append names its stream by id, so the stream must exist before the append is sent. A refused
//! request must not leave a stream behind. The request that creates the stream therefore describes
//! the append, and the leader creates nothing for an append that it would refuse.

use serde::{Deserialize, Serialize};

use super::Failure;
use super::operation::{Operation, Semantics};
use super::scheduled::Due;
use super::stream_retention::{CreateStream, StreamRetention};
use super::streams::StreamAttributes;
use crate::access::Role;
pub use crate::levels::FIRST_APPEND_LEVEL;

/// Like [`CreateStream`], but fails with the refusal of `append` instead of creating a stream for
/// an append that is refused. If the stream exists, `append` is not checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateForAppend {
    pub stream: CreateStream,
    pub append: FirstAppend,
}

impl CreateForAppend {
    /// The request for a stream with the default settings.
    #[must_use]
    pub fn new(name: &str, append: FirstAppend) -> CreateForAppend {
        let stream = CreateStream {
            name: name.to_owned(),
            attributes: StreamAttributes::default(),
            is_closed: false,
            source: None,
            retention: StreamRetention::default(),
        };
        CreateForAppend { stream, append }
    }
}

impl Operation for CreateForAppend {
    const NAME: &'static str = "streams.create_for_append";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    /// The reply of [`CreateStream`], or a failure with the code `usage`. The operation itself
    /// fails with that code only at a leader that does not know it.
    type Reply = Result<(u64, bool), Failure>;
}

/// The properties of an append for which the leader may refuse it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstAppend {
    /// The size of the encoded records.
    pub bytes: u32,
    /// The offset that the first record must get.
    pub expected_offset: Option<u64>,
    /// The fencing token of a lock that must be held.
    pub lock: Option<u64>,
    /// How the leader recognises a retry of the append.
    pub identity: Identity,
    /// How the records are stored.
    pub form: Form,
}

/// How the leader recognises a retry of a [`FirstAppend`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Identity {
    /// Not at all, or by a session that the client replaces when it expires.
    #[default]
    Unchecked,
    /// By an idempotency key. Keys belong to a stream, so the key of a first append is always new.
    NewKey,
    /// By its place in a session.
    Session { session: u64, sequence: u64 },
}

/// How the records of a [`FirstAppend`] are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Form {
    /// By a plain append.
    #[default]
    Append,
    /// By a transaction.
    Transaction,
    /// By a transaction that schedules `count` records.
    Scheduled { due: Due, count: u32 },
}
