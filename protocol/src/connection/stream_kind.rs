//! The kinds of QUIC streams between a client and a node.

#[cfg(doc)]
use crate::{Hello, HelloReply, LeaderView, Request, Response, append, backup, call, feed, keys, operation, snapshots};

/// The purpose of a QUIC stream, sent as the stream's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamKind {
    /// The first bidirectional stream of a connection: a [`Hello`], answered by a [`HelloReply`].
    Hello = 1,
    /// One [`Request`], answered by one [`Response`].
    Unary = 2,
    /// Batches of records to append, each answered by an [`append::Answer`].
    Append = 3,
    /// A [`feed::SubscribeRequest`], answered by log entries and heartbeats.
    Subscribe = 4,
    /// Leader announcements: a unidirectional stream on which the node sends a [`LeaderView`]
    /// whenever the leader changes.
    Leader = 5,
    /// A [`snapshots::PutRequest`] and a body, answered by [`snapshots::PutAnswer`]s.
    PutSnapshot = 6,
    /// A [`snapshots::GetRequest`], answered by a [`snapshots::GetAnswer`] and the body.
    GetSnapshot = 7,
    /// A [`backup::BackupRequest`], answered by a copy of the whole log.
    Backup = 8,
    /// Asks a follower to relay the stream to the leader. The next byte is the kind of the relayed
    /// stream.
    Forward = 9,
    /// Appends that a node forwards to the leader for its HTTP clients. They need no session. The
    /// appends on this QUIC stream are numbered from 1, and each answer has the number of its
    /// append in the field `sequence`.
    NumberedAppend = 10,
    /// A [`keys::KeyRequest`], answered by [`keys::KeyReply`]s.
    Keys = 11,
    /// A call to the program that embeds the node: see [`call`].
    Call = 12,
    /// One request of the extensible kind that [`operation`] defines, and its reply. New requests
    /// use this kind of stream.
    Operation = 13,
}

impl StreamKind {
    /// Decodes a stream's first byte; `None` if this version does not know the kind.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<StreamKind> {
        StreamKind::ALL.into_iter().find(|kind| *kind as u8 == number)
    }

    /// Every kind, in the order of their numbers.
    pub const ALL: [StreamKind; 13] = [
        StreamKind::Hello,
        StreamKind::Unary,
        StreamKind::Append,
        StreamKind::Subscribe,
        StreamKind::Leader,
        StreamKind::PutSnapshot,
        StreamKind::GetSnapshot,
        StreamKind::Backup,
        StreamKind::Forward,
        StreamKind::NumberedAppend,
        StreamKind::Keys,
        StreamKind::Call,
        StreamKind::Operation,
    ];
}
