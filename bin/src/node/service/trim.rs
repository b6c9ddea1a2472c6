//! `graven trim`: deletes all records before an offset.

use graven_net::server::Response;

use super::ask::ask;
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::node::replica_requests::Trimmed;

/// Trims the log and waits for the commit; leader only.
pub(super) async fn trim(context: &NodeContext, before: u64) -> Result<Response, Refused> {
    let Trimmed { first_offset } =
        ask(context, move |replica, now, request| replica.trim(now, request, before)).await?;
    Ok(Response::Trimmed { first_offset })
}
