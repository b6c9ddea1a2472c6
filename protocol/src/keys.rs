//! The wire format of the QUIC streams on which clients read and change the cluster's key-value
//! store.
//!
//! The client sends one [`KeyRequest`]; the value follows a [`KeyRequest::Put`]. The node answers
//! with [`KeyReply`]s; the value follows each [`KeyReply::Item`]. Messages are length-prefixed
//! (u32).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::{Failure, LeaderView, MAX_REQUEST_BYTES};
use crate::access::Role;
use crate::wire;

/// Maximum size of a value in the key-value store.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// The only message that a client sends on a QUIC stream for the key-value store. For a put, the
/// value follows the message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum KeyRequest {
    /// Sets the value of a key. Only the leader accepts it. Answered when the change is committed.
    Put {
        key: String,
        /// The key's required revision; 0 if the key must not exist, `None` for an unconditional
        /// change.
        expected: Option<u64>,
        /// Length of the value, which follows this message.
        value_bytes: u32,
    },
    /// Deletes a key. Only the leader accepts it. Answered when the change is committed. If
    /// `expected` is set, the key must have that revision.
    Delete { key: String, expected: Option<u64> },
    /// Reads one key, lists the keys with a prefix, or watches them. Any node answers.
    Read(KeyRange),
    /// [`KeyRequest::Put`] for an ephemeral key, which is deleted when the lease ends.
    PutOnLease {
        key: String,
        /// The key's required revision; 0 if the key must not exist, `None` for an unconditional
        /// change.
        expected: Option<u64>,
        /// Length of the value, which follows this message.
        value_bytes: u32,
        lease: u64,
    },
}

/// A put or a delete of one key, with its value: a [`KeyRequest`] and the bytes that follow it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyWrite {
    pub key: String,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The key's required revision; 0 if the key must not exist, `None` for an unconditional
    /// change.
    pub expected: Option<u64>,
    /// For an ephemeral key: the id of its lease. The key is deleted when the lease ends.
    pub lease: Option<u64>,
}

impl KeyWrite {
    /// The wire message for this write. The message holds only the value's length; the caller sends
    /// the value after it.
    #[must_use]
    pub fn request(&self) -> KeyRequest {
        let key = self.key.clone();
        let expected = self.expected;
        let Some(value) = &self.value else { return KeyRequest::Delete { key, expected } };
        let value_bytes = value.len() as u32;
        match self.lease {
            Some(lease) => KeyRequest::PutOnLease { key, expected, value_bytes, lease },
            None => KeyRequest::Put { key, expected, value_bytes },
        }
    }
}

/// One of several key changes that `Client::apply` commits atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Change {
    pub key: String,
    /// The new value; `None` deletes the key.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
    /// The key's required revision; 0 if the key must not exist, `None` for an unconditional
    /// change.
    pub expected: Option<u64>,
}

impl Change {
    /// A change that sets the value of a key unconditionally. [`Change::at`] adds a condition.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Change {
        Change { key: key.into(), value: Some(value.into().into()), expected: None }
    }

    /// Deletes a key, if it exists.
    pub fn delete(key: impl Into<String>) -> Change {
        Change { key: key.into(), value: None, expected: None }
    }

    /// Makes the change conditional: the key must have `revision`. 0 means that the key must not
    /// exist.
    #[must_use]
    pub fn at(self, revision: u64) -> Change {
        Change { expected: Some(revision), ..self }
    }
}

/// The operation that applies several key changes atomically. Its reply is the revision of the last
/// change, or 0 if every change deletes a key that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyChanges(pub Vec<Change>);

impl Operation for ApplyChanges {
    const NAME: &'static str = "keys.apply";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = u64;
}

/// The keys that a client reads or watches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum KeyRange {
    /// Reads one key. The read is linearizable.
    Key(String),
    /// All keys with a prefix, sorted by name. Linearizable.
    Prefix {
        /// Only keys that start with this text are listed; empty for all keys.
        prefix: String,
        /// Only keys that sort after this key are listed. An empty string lists from the first key.
        after: String,
    },
    /// A watch: all changes of keys with a prefix, as they are committed. Never ends by itself.
    Changes {
        /// Only keys that start with this text are watched; empty for all keys.
        prefix: String,
        /// Only changes with a higher revision than this are sent.
        after: u64,
    },
}

/// A message that a node sends in answer to a [`KeyRequest`]. A list or a watch is answered with
/// many such messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum KeyReply {
    /// Answers a put or a delete, once it is committed.
    Changed {
        /// The revision of the change; 0 if the key to delete did not exist.
        revision: u64,
    },
    /// One key of a list, or one change of a watch. The value follows this message.
    Item {
        key: String,
        /// The revision of the key's last change.
        revision: u64,
        /// Length of the value, which follows this message; `None` if the key was deleted.
        value_bytes: Option<u32>,
    },
    /// Ends a page of a list or a watch. The items sent so far reflect all changes up to
    /// `revision`.
    UpTo {
        revision: u64,
        /// Whether another page of items follows on the stream.
        more: bool,
    },
    /// The request needs the leader, and this node is not the leader.
    NotLeader(LeaderView),
    Failed(Failure),
}

impl KeyReply {
    /// Converts the reply to a put or a delete into the revision of that change.
    ///
    /// # Errors
    /// The change failed, or the node does not lead.
    pub fn into_revision(self) -> Result<u64, Failure> {
        match self {
            KeyReply::Changed { revision } => Ok(revision),
            KeyReply::Failed(failure) => Err(failure),
            KeyReply::NotLeader(_) => Err(Failure::leader_changed()),
            other => Err(Failure::unexpected(&other)),
        }
    }
}

/// A key with its value and revision, as returned by a get, a list or a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyChange {
    pub key: String,
    /// `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision of the key's last change. All keys share one sequence of revisions.
    pub revision: u64,
}

impl KeyRequest {
    /// Encodes the request with its length prefix. The value is not included.
    pub fn encode(&self) -> Result<Vec<u8>, String> {
        wire::encode_prefixed::<MAX_REQUEST_BYTES>(self).map_err(|cause| cause.to_string())
    }
}
