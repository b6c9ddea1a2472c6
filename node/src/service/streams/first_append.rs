//! Creates a stream for its [first append](graven_protocol::first_append).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_protocol::first_append::{CreateForAppend, FirstAppend, Identity, UndoCreation};
use graven_protocol::operation::{self, Operation as _};
use graven_protocol::stream_retention::CreateStream;
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::streams::first_append::Creation;
use graven_replica::{Answer, Rejection};

use super::{info, new_stream};
use crate::context::NodeContext;
use crate::requests::ask::{ask, submit, submitter};
use crate::requests::refused::Refused;
use crate::requests::write_error::WriteError;
use crate::service::Admitted;
use crate::service::access::reach::check_stream;
use crate::service::access::rights::admit_records;
use crate::service::operations::execute::Execute;

impl Admitted {
    /// Drops the stream that [`Admitted::create_stream`] has created for an append, which was then
    /// refused. Best effort: the caller reports the refusal in any case.
    pub fn undo_creation<'a>(&'a self, name: &'a str, id: u64) -> BoxFuture<'a, ()> {
        Box::pin(async move { drop(self.run(&UndoCreation { name: name.to_owned(), id }).await) })
    }

    /// Creates `stream` for the `append` that will follow. Creates nothing if the stream exists, or
    /// if the leader would refuse that append. Returns the stream's id, and whether this call
    /// created the stream.
    pub fn create_stream(
        &self,
        stream: CreateStream,
        append: Option<FirstAppend>,
    ) -> BoxFuture<'_, Result<(u64, bool), WriteError>> {
        Box::pin(async move {
            if let Some(append) = append {
                let envelope = operation::seal(&CreateForAppend { stream, append })?;
                let reply = self.run_sealed(envelope, CreateForAppend::SEMANTICS).await?;
                return Ok(operation::decode_reply::<CreateForAppend>(&reply)??);
            }
            Ok(self.run(&stream).await?)
        })
    }
}

impl Execute for CreateForAppend {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Self::Reply, Refused> {
        let failure = match create(context, caller, self).await {
            Ok(opened) => return Ok(Ok(opened)),
            Err(Refused::Failed(failure)) => failure,
            Err(Refused::Rejected(Rejection::Failed(failure))) => *failure,
            // Report the outcome as refused, because the append's records have not been sent yet.
            Err(Refused::Rejected(Rejection::SessionExpired)) => {
                Failure::refused(ErrorCode::SessionExpired, "the session has expired; open a new one")
            }
            Err(refused) => return Err(refused),
        };
        if failure.code == ErrorCode::Usage { Ok(Err(failure)) } else { Err(failure.into()) }
    }
}

impl Execute for UndoCreation {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        check_stream(&context.log, caller, &self.name, Access::Write).await?;
        submit(&context.log, caller, self).await.map(drop)
    }
}

async fn create(context: &NodeContext, caller: &Caller, request: CreateForAppend) -> Result<(u64, bool), Refused> {
    let CreateForAppend { stream, append } = request;
    let stream = new_stream(&context.log, caller, stream).await?;
    if let Identity::Session { session, .. } = append.identity {
        if session & KEY_BIT != 0 {
            return Err(Failure::refused(ErrorCode::Usage, "no session has this id").into());
        }
        caller.check_session(session)?;
    }

    // If the caller may not append new records, create nothing, but still return an existing
    // stream. The append may succeed there all the same: it may be a retry of a stored append, or
    // consist of tombstones, which have a separate quota.
    if let Err(failure) = admit_records(context, caller, std::future::ready(false)).await {
        let existing = info(&context.log, caller, &stream.name).await?.filter(|info| !info.is_dropped);
        return Ok((existing.ok_or(failure)?.id, false));
    }

    let client = context.clients.limits.number(caller);
    let creation = Creation { client, by: submitter(caller), stream, append };
    match ask(&context.log, move |replica, now, request| replica.create_for_append(now, request, creation)).await? {
        Answer::StreamOpened { id, is_new } => Ok((id, is_new)),
        other => Err(Failure::unexpected(&other).into()),
    }
}
