//! Opens append sessions.

use graven_net::server::Response;

use super::ask::ask;
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::node::replica_requests::SessionOpened;
use crate::replica::Rejection;

/// Opens a session; leader only.
pub(super) async fn open(context: &NodeContext) -> Result<Response, Refused> {
    match ask(context, |replica, now, request| replica.open_session(now, request)).await {
        Ok(SessionOpened { session }) => Ok(Response::SessionOpened { session }),
        // The session may exist, but nothing was appended in it, so the client can open another one
        // at the next leader.
        Err(Refused::Rejected(Rejection::LostLeadership { leader })) => Err(Rejection::NotLeader { leader }.into()),
        Err(refused) => Err(refused),
    }
}
