//! `graven fence`: reads and sets the lowest fencing token that appends may carry.

use graven_net::server::Response;

use super::ask::ask;
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::node::replica_requests::Fence;

/// Returns the fence; leader only.
pub(super) async fn get(context: &NodeContext) -> Result<Response, Refused> {
    let Fence { fence } = ask(context, |replica, now, request| replica.fence(now, request)).await?;
    Ok(Response::Fence { fence })
}

/// Raises the fence and waits for the commit; leader only.
pub(super) async fn set(context: &NodeContext, fence: u64) -> Result<Response, Refused> {
    let Fence { fence } = ask(context, move |replica, now, request| replica.set_fence(now, request, fence)).await?;
    Ok(Response::Fence { fence })
}
