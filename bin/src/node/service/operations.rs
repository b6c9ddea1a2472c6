//! The registry of [operations](graven_protocol::operation).
//!
//! A feature implements [`Execute`] for each of its operations in its own file, and adds a line to
//! [`OPERATIONS`].

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_net::server::Caller;
use graven_protocol::{
    archive, audit, keys, operation, receipts as receipt, stream_retention, tokens, topics as kafka, work,
};

use super::audit::audited;
use super::execute::Execute;
use super::requests::unknown_request;
use crate::node::context::NodeContext;
use crate::node::refused::Refused;

/// The handler of each client operation, by the name that identifies it on the wire.
const OPERATIONS: &[(&str, Handler)] = &[
    entry::<archive::ArchiveRange>(),
    entry::<audit::ReadAudit>(),
    entry::<audit::RecordEvent>(),
    entry::<kafka::ChangeTopic>(),
    entry::<kafka::CreateTopic>(),
    entry::<keys::ApplyChanges>(),
    entry::<receipt::FindEvidence>(),
    entry::<receipt::IssueReceipt>(),
    entry::<receipt::StoreAuthorities>(),
    entry::<stream_retention::CreateStream>(),
    entry::<stream_retention::DescribeFront>(),
    entry::<stream_retention::DescribeStream>(),
    entry::<stream_retention::SetStream>(),
    entry::<stream_retention::TrimStream>(),
    entry::<tokens::AddRestrictedToken>(),
    entry::<tokens::TokenScopes>(),
    entry::<work::DescribeCursors>(),
    entry::<work::FinishWork>(),
    entry::<work::ManageCursor>(),
    entry::<work::MoveCursor>(),
    entry::<work::TakeWork>(),
];

type Handler = for<'a> fn(&'a Arc<NodeContext>, &'a Caller, &'a [u8]) -> BoxFuture<'a, Result<Bytes, Refused>>;

const fn entry<O: Execute>() -> (&'static str, Handler) {
    (O::NAME, |context, caller, body| {
        Box::pin(async move {
            let reply = execute(context, caller, operation::decode::<O>(body)?).await?;
            Ok(operation::encode_reply::<O>(&reply)?)
        })
    })
}

/// Decodes an operation (its name and arguments) from `envelope`, executes it on this node, and
/// returns the encoded reply.
pub(super) async fn dispatch(context: &Arc<NodeContext>, caller: &Caller, envelope: &[u8]) -> Result<Bytes, Refused> {
    let (name, body) = operation::open(envelope).ok_or_else(unknown_request)?;
    let (_, handler) = OPERATIONS.iter().find(|(known, _)| *known == name).ok_or_else(unknown_request)?;
    handler(context, caller, body).await
}

/// Executes an operation on this node, if the caller's role and scope allow it.
pub(super) async fn execute<O: Execute>(
    context: &Arc<NodeContext>,
    caller: &Caller,
    request: O,
) -> Result<O::Reply, Refused> {
    caller.check_role(O::ROLE)?;
    if !O::CHECKS_SCOPE {
        caller.check_unrestricted(&format!("run the operation {}", O::NAME))?;
    }
    let Some(change) = request.change() else { return request.execute(context, caller).await };
    let (node, by) = (Arc::clone(context), caller.clone());
    audited(context, caller, change, async move { request.execute(&node, &by).await }).await
}
