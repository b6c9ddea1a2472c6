//! The requests that have a single response, and those responses.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::locks::{LockClaim, LockHolder, LockKind, LockName};
use crate::streams::{Producer, StreamAttributes, StreamInfo, StreamSource};
use crate::{
    Bounds, DamagedRange, Failure, FollowerLag, LeaderView, MemberChange, MemberList, NodeHealth, NodeReport,
    NodeStats, NodeValues, SnapshotEntry, StageTimes,
};

/// A request with a single response. A variant's position is its number on the wire. This enum is
/// frozen: new requests are [operations](crate::operation) instead.
///
/// Requests marked *leader only* are answered with [`Response::NotLeader`] by other nodes. A change
/// is answered when it is committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Request {
    /// Opens an append session. Leader only. Safe to repeat: if the answer is lost, the unused
    /// session expires.
    OpenSession,
    NodeStatus,
    /// Asks for the offset of the log's oldest record, and the offset after its newest one.
    Bounds {
        /// Whether the answer must cover every append acknowledged before the request. The node
        /// then confirms its commit index with a majority, and answers once it has applied that
        /// index.
        linearizable: bool,
    },
    /// Transfers the leadership to the named node. Leader only. Answered when that node leads.
    Transfer {
        node: String,
    },
    /// Asks for the node's counters since its start: CPU time, syncs, appends and others.
    NodeStats,
    /// The members of the cluster, according to the node's log.
    Members,
    /// Changes the members of the cluster. Leader only. Answered when the final configuration is
    /// committed. Safe to repeat.
    ChangeMembers(MemberChange),
    /// Health data of the node and its host, for `graven doctor`.
    NodeHealth,
    /// Trims the log: deletes all records before an offset. Leader only. Safe to repeat.
    Trim {
        /// Offset of the first record to keep.
        before: u64,
    },
    /// Asks for the first damaged range in the node's log. For nodes whose state is `recovering` or
    /// `damaged`.
    Damage,
    /// Reads a named cursor: the log position that a consumer has stored. Linearizable.
    Cursor {
        name: String,
    },
    /// Lists cursors, sorted by name, in pages of a few hundred. Linearizable.
    Cursors {
        /// The page starts after this name; empty for the first page.
        after: String,
    },
    /// Advances a cursor. Without effect if the cursor is already at or after the offset. Leader
    /// only. Safe to repeat.
    AdvanceCursor {
        /// The cursor's name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with a letter, a
        /// digit or `_`.
        name: String,
        /// Offset of the next record that the cursor's consumer needs.
        offset: u64,
    },
    /// Moves a cursor forward or back. Leader only.
    SetCursor {
        name: String,
        /// Offset of the next record that the cursor's consumer needs.
        offset: u64,
    },
    /// Deletes a cursor. Leader only.
    DropCursor {
        name: String,
    },
    /// Lists the named snapshots, including those that are still being replicated.
    Snapshots,
    /// Deletes all snapshots that have the given name. Leader only.
    DropSnapshot {
        name: String,
    },
    /// Asks the leader for the replication lag of each follower.
    Followers,
    /// Latency histograms of the stages of an append.
    StageTimes,
    /// Asks which members store each named snapshot. Leader only.
    SnapshotHolders,
    /// Asks which members have told this node that they stopped permanently, and why.
    Stopped,
    /// Asks for the node's metrics and its further status fields, as pairs of name and value.
    NodeValues,
    /// Changes the addresses of a member, each in the form `HOST:PORT`. Leader only. Safe to
    /// repeat.
    MoveMember {
        name: String,
        peer_address: String,
        client_address: String,
    },
    /// Raises the cluster's feature level now to the highest level that all members support.
    /// Otherwise the leader does so only after a delay. Leader only. Safe to repeat.
    FinishUpgrade,
    /// Asks for the highest fencing token that any append has used. Leader only.
    Fence,
    /// Sets the lowest fencing token that appends may use. Unlike an append, this request can also
    /// lower that minimum. Leader only. Not retried, because appends may have used a higher token
    /// in the meantime.
    SetFence {
        /// Appends with a lower fencing token are refused from then on. 0 accepts all.
        fence: u64,
    },
    /// Asks whether the node can forward a client's QUIC streams to the leader. Every node can.
    /// Only clients of the previous release ask.
    CanForward,
    /// Adds an access token for the HTTP port, with the digest of its secret. Leader only. Safe to
    /// repeat.
    AddToken(TokenInfo, [u8; 32]),
    /// Revokes an access token. Leader only.
    RevokeToken {
        name: String,
    },
    /// Lists the access tokens for the HTTP port. Linearizable.
    Tokens,
    /// Opens a lease, under which the client holds locks. Leader only. Safe to repeat: if the
    /// answer is lost, the unused lease expires.
    OpenLease {
        /// How long the lease lasts without a renewal: from 1 second to 1 hour.
        ttl_ms: u32,
    },
    /// Renews leases. Leader only. The client must measure the renewed time to live from the moment
    /// when it sent this request.
    RenewLeases {
        /// Ids of the leases to renew, at most [`crate::locks::RENEWED_MAX`].
        leases: Vec<u64>,
    },
    /// Ends a lease, which releases its locks. Leader only. Safe to repeat.
    EndLease {
        lease: u64,
    },
    /// Queues a claim to a lock. Leader only. Answered when the claim is committed. The client then
    /// repeats the request as a long poll, which is answered when the lock is granted or after a
    /// few seconds.
    ClaimLock(LockClaim),
    /// Releases a lock, or withdraws a queued claim to it. The claim is cancelled even if it
    /// reaches the leader after this request. Leader only. Safe to repeat.
    ReleaseLock {
        lease: u64,
        /// The [`LockClaim::number`] of the claim to release.
        number: u64,
    },
    /// A page of the locks or elections that have a holder, sorted by name. Linearizable.
    Locks {
        kind: LockKind,
        /// The page starts after this name; empty for the first page.
        after: String,
    },
    /// The holder of a lock. Linearizable.
    LockHolder {
        lock: LockName,
        /// If set, the request is a long poll. The value is the fencing token of the lock holder
        /// that the client last saw, or 0 if the lock was free. The node answers when the holder
        /// changes, or after a few seconds.
        known: Option<u64>,
    },
    /// Creates a stream, unless one with this name exists. Leader only. Safe to repeat.
    CreateStream {
        name: String,
        attributes: StreamAttributes,
        is_closed: bool,
        /// Set to create a fork. Names the source stream, whose earlier records the new stream
        /// shares.
        source: Option<StreamSource>,
    },
    /// Closes a named stream, so that it accepts no more records. Leader only. Safe to repeat.
    CloseStream {
        id: u64,
        /// Set by an idempotent producer. Closing the stream then consumes a sequence number, like
        /// an append.
        producer: Option<Producer>,
    },
    /// Deletes a stream. Leader only.
    DropStream {
        id: u64,
    },
    /// Marks a stream as used, which restarts its time to live. Leader only.
    TouchStream {
        id: u64,
    },
    /// Metadata of a stream. Linearizable.
    StreamInfo {
        name: String,
    },
    /// A page of the streams whose names start with `prefix`, sorted by name. Linearizable.
    Streams {
        prefix: String,
        /// The page starts after this name; empty for the first page.
        after: String,
    },
}

/// An access token for the HTTP port, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TokenInfo {
    /// The token's name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with a letter, a digit
    /// or `_`.
    pub name: String,
    pub role: Role,
    /// Time of creation, in milliseconds since 1970.
    pub created_ms: u64,
}

/// Wire number of the last variant of [`Request`].
const NEWEST_REQUEST: u8 = 42;

/// Whether the encoded request in `bytes` has a request type that only newer protocol versions
/// know. The node answers such a request with an error; for a malformed request, it closes the
/// connection.
#[must_use]
pub fn is_newer_request(bytes: &[u8]) -> bool {
    // bincode encodes variant numbers up to 250 in one byte. `Request` will never have that many
    // variants.
    bytes.first().is_some_and(|number| (NEWEST_REQUEST + 1..=250).contains(number))
}

/// The answer to a [`Request`]. Most variants are named after their request. A variant's position
/// is its number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Response {
    SessionOpened {
        /// The session id that the client puts into each append; see [`crate::SESSION_TAG_SHIFT`].
        session: u64,
    },
    NodeStatus(Box<NodeReport>),
    Bounds(Bounds),
    Transferred,
    NodeStats(NodeStats),
    /// The request needs the leader, and this node is not the leader.
    NotLeader(LeaderView),
    Failed(Failure),
    Members(MemberList),
    /// Answers [`Request::ChangeMembers`] and [`Request::MoveMember`].
    MembersChanged,
    NodeHealth(Box<NodeHealth>),
    /// Answers [`Request::Trim`].
    Trimmed {
        /// The log's first offset after the trim. It is higher than requested if an earlier trim
        /// went further.
        first_offset: u64,
    },
    Damage(Option<DamagedRange>),
    /// Answers [`Request::Cursor`], [`Request::AdvanceCursor`] and [`Request::SetCursor`].
    Cursor {
        /// `None` if the cursor does not exist.
        offset: Option<u64>,
    },
    Cursors {
        /// One page of the cursors, as pairs of name and offset, sorted by name.
        cursors: Vec<(String, u64)>,
        /// Whether another page of cursors follows.
        more: bool,
    },
    CursorDropped {
        /// The offset that the deleted cursor had; `None` if the cursor did not exist.
        offset: Option<u64>,
    },
    /// All named snapshots, sorted by name.
    Snapshots(Vec<SnapshotEntry>),
    /// Answers [`Request::DropSnapshot`].
    SnapshotDropped,
    /// The replication lag of each follower, by member id. Empty if this node is not the leader.
    Followers(Vec<(u64, FollowerLag)>),
    StageTimes(StageTimes),
    /// Pairs of a member's name and the ids of the snapshots that it stores durably. Only members
    /// that have reported to this leader are listed.
    SnapshotHolders(Vec<(String, Vec<u64>)>),
    /// The members that have stopped permanently: pairs of member id and reason.
    Stopped(Vec<(u64, String)>),
    NodeValues(NodeValues),
    UpgradeFinished {
        feature_level: u32,
    },
    /// Answers [`Request::Fence`] and [`Request::SetFence`].
    Fence {
        /// The highest fencing token that appends have used, or the value just set; 0 if none.
        fence: u64,
    },
    CanForward(bool),
    /// Answers [`Request::AddToken`] and [`Request::RevokeToken`].
    TokenChanged,
    /// All access tokens, sorted by name.
    Tokens(Vec<TokenInfo>),
    LeaseOpened {
        lease: u64,
    },
    /// Answers [`Request::RenewLeases`].
    LeasesRenewed {
        /// The leases that had already ended, and were not renewed.
        ended: Vec<u64>,
    },
    LeaseEnded,
    LockClaimed {
        /// The lock's fencing token; `None` while the client still waits for the lock.
        fence: Option<u64>,
    },
    LockReleased,
    Locks {
        /// One page of the held locks, sorted by the lock's name.
        holders: Vec<LockHolder>,
        /// Whether another page of locks follows.
        more: bool,
    },
    LockHolder(Option<LockHolder>),
    /// Answers [`Request::CreateStream`].
    StreamOpened {
        id: u64,
        /// `false` if a stream with this name existed already.
        is_new: bool,
    },
    /// Answers [`Request::CloseStream`], [`Request::DropStream`] and [`Request::TouchStream`].
    StreamChanged,
    /// `None` if the stream does not exist.
    StreamInfo(Option<StreamInfo>),
    Streams {
        /// One page of the named streams, sorted by name.
        streams: Vec<StreamInfo>,
        /// Whether another page of streams follows.
        more: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_REQUEST_BYTES;
    use crate::wire::{decode, encode};

    #[test]
    fn requests_behind_the_last_one_are_of_a_later_version() {
        let request = Request::Streams { prefix: String::new(), after: String::new() };
        let last = encode::<MAX_REQUEST_BYTES>(&request).expect("small");
        assert!(!is_newer_request(&last) && is_newer_request(&[last[0] + 1]));
        // Fails if a request was added without updating `NEWEST_REQUEST`.
        assert!(decode::<MAX_REQUEST_BYTES, Request>(&[last[0] + 1]).is_err());
    }
}
