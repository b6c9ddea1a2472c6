//! The role that each action of a client needs.

use crate::Request;
use crate::access::Role;

/// A client's action, for which the node checks the client's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Action<'a> {
    Unary(&'a Request),
    /// Opening an append stream, changing a key, or calling an embedded program.
    Append,
    /// Any read of records or keys.
    Subscribe,
    PutSnapshot,
    GetSnapshot,
    /// Downloading the whole log, or the saved state of a state machine embedded in the node.
    Backup,
}

/// The lowest role that may perform an action.
///
/// Uploading a snapshot needs the same role as appending: both take disk space on every node.
/// Deleting a snapshot needs the same role as trimming: both destroy data for good.
#[must_use]
pub fn role_needed(action: Action<'_>) -> Role {
    match action {
        Action::Subscribe | Action::GetSnapshot => Role::Read,
        Action::Unary(
            Request::NodeStatus
            | Request::Bounds { .. }
            | Request::NodeStats
            | Request::NodeHealth
            | Request::Members
            | Request::Damage
            | Request::Followers
            | Request::Stopped
            | Request::NodeValues
            | Request::CanForward
            | Request::StageTimes
            | Request::Cursor { .. }
            | Request::Cursors { .. }
            // A client with the role `Read` may also store its read position in a cursor.
            | Request::AdvanceCursor { .. }
            | Request::Snapshots
            | Request::SnapshotHolders
            | Request::Fence
            | Request::Locks { .. }
            | Request::LockHolder { .. }
            | Request::StreamInfo { .. }
            | Request::Streams { .. }
            // Readers may restart a stream's time to live, because reading counts as using it.
            | Request::TouchStream { .. },
        ) => Role::Read,

        Action::Append
        | Action::PutSnapshot
        | Action::Unary(
            Request::OpenSession
            | Request::OpenLease { .. }
            | Request::RenewLeases { .. }
            | Request::EndLease { .. }
            | Request::ClaimLock(_)
            | Request::ReleaseLock { .. }
            | Request::CreateStream { .. }
            | Request::CloseStream { .. }
            | Request::DropStream { .. },
        ) => Role::Append,

        // Admin only: a backup exposes append sessions, and trimmed records that are still on disk.
        Action::Backup => Role::Admin,
        Action::Unary(
            Request::Transfer { .. }
            | Request::ChangeMembers(_)
            | Request::MoveMember { .. }
            | Request::FinishUpgrade
            | Request::SetFence { .. }
            | Request::AddToken(..)
            | Request::RevokeToken { .. }
            | Request::Tokens
            | Request::Trim { .. }
            | Request::SetCursor { .. }
            | Request::DropCursor { .. }
            | Request::DropSnapshot { .. },
        ) => Role::Admin,
    }
}
