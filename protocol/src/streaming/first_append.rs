//! The creation of a stream by its first append.
//!
//! An append names its stream by id, so the stream must exist before the append is sent. A refused
//! request must not leave a stream behind. The request that creates the stream therefore describes
//! the append, and the leader creates nothing for an append that it would refuse. If the append is
//! refused all the same, the client sends [`UndoCreation`].

use serde::{Deserialize, Serialize};

use super::scheduled::Due;
use super::stream_retention::{CreateStream, StreamRetention};
use super::streams::StreamAttributes;
use crate::Failure;
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Like [`CreateStream`], but first checks whether the leader would accept `append`. If not, the
/// operation fails with the reason, and creates no stream. If the stream exists already, `append`
/// is not checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateForAppend {
    pub stream: CreateStream,
    pub append: FirstAppend,
}

impl CreateForAppend {
    /// A request to create the stream `name` with the default settings.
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
    /// The reply of [`CreateStream`], or a failure with the code `usage`.
    type Reply = Result<(u64, bool), Failure>;
}

/// Drops a stream that the caller has just created for an append, which was then refused. Does
/// nothing if anybody else has opened, changed or used the stream, or if the leader has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct UndoCreation {
    pub name: String,
    pub id: u64,
}

impl Operation for UndoCreation {
    const NAME: &'static str = "streams.undo_creation";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// Describes the first append to a new stream, so that the leader can check whether it would accept
/// that append.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstAppend {
    /// The size of the encoded records.
    pub bytes: u32,
    /// The offset that the first record must get.
    pub expected_offset: Option<u64>,
    /// If set, the append requires that the lock with this fencing token is still held.
    pub lock: Option<u64>,
    /// How the leader recognises a retry of the append.
    pub identity: Identity,
    /// Whether the records are appended directly, in a transaction, or at a scheduled time.
    pub form: Form,
}

/// How the leader recognises a retry of a [`FirstAppend`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Identity {
    /// The leader has nothing to check before it creates the stream. Either the append has no
    /// protection against retries, or it uses a session that the client replaces on expiry. An
    /// expired session is then no reason to refuse the new stream.
    #[default]
    Unchecked,
    /// The append has an idempotency key. Such keys are per stream, so a new stream has never seen
    /// the key.
    NewKey,
    /// The append has a session id, and a sequence number within that session.
    Session { session: u64, sequence: u64 },
}

/// The kind of write that stores the records of a [`FirstAppend`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Form {
    /// A plain append.
    #[default]
    Append,
    /// A transaction that appends the records.
    Transaction,
    /// A transaction that schedules `count` records for the time `due`.
    Scheduled { due: Due, count: u32 },
}
