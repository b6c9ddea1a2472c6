//! Log lines on the leader that name the client behind an irreversible change.
//! `raft/replica/src/journal.rs` logs the change itself on every node.

use graven_net::server::{MemberChange, Request};

/// Describes an irreversible request for the audit log, as in "NAME asked to trim the log ...".
/// `None` for requests that are reversible or routine.
pub(super) fn describe(request: &Request) -> Option<String> {
    Some(match request {
        Request::Trim { before } => format!("to trim the log before offset {before}"),
        Request::AddToken(token, _) => format!("to create the access token {:?}", token.name),
        Request::RevokeToken { name } => format!("to revoke the access token {name:?}"),
        Request::DropSnapshot { name } => format!("to delete the named snapshot {name:?}"),
        Request::ChangeMembers(MemberChange::Remove { name }) => format!("to remove the member {name:?}"),
        Request::ChangeMembers(_) | Request::MoveMember { .. } => "to change the members".to_owned(),
        Request::FinishUpgrade => "to finish the upgrade".to_owned(),
        Request::SetFence { fence } => format!("to set the fence to {fence}"),
        Request::Transfer { node } => format!("to hand the leadership to {node:?}"),
        _ => return None,
    })
}
