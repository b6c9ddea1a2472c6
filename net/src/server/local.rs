//! Appends and requests of the node's HTTP clients.
//!
//! A caller has the role and the limits of a client with the same name, on whichever node: the
//! functions here also serve the streams that a follower forwards for HTTP clients.

use std::sync::Arc;

use graven_frame::Group;
use tokio::sync::OwnedSemaphorePermit;

use super::answers::Answers;
use super::append::{GROUP_OVERHEAD_BYTES, check_quota, never_stored};
use super::client_limits::LocalAppends;
use super::context::{ServerContext, check_role};
use super::forward::{ForwardedClients, Serve};
use super::{Ack, Busy, Caller, ErrorCode, Failure, KeyReply, KeyWrite, Rejection, Request, Response, Service};
use crate::protocol::Action;
use crate::protocol::append::decode_answer;

impl ForwardedClients {
    /// Appends a group on behalf of `caller`. The caller of this function has validated the
    /// records: [`Service::check`] is not called. The group needs no session.
    ///
    /// # Errors
    /// As on an append stream.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not an append that the service has accepted.
    pub async fn append(&self, caller: &Caller, group: &Group) -> Result<Ack, Rejection> {
        let server = self.server().map_err(Rejection::Failed)?;
        server.append(caller.clone(), group.clone()).await
    }

    /// Answers a request, subject to the caller's role and limits.
    pub async fn ask(&self, caller: &Caller, request: &Request) -> Response {
        match self.server() {
            Ok(server) => server.ask(caller.clone(), request.clone()).await,
            Err(failure) => Response::Failed(failure),
        }
    }

    /// Changes a key, subject to the caller's role and limits.
    pub async fn change_key(&self, caller: &Caller, write: &KeyWrite) -> KeyReply {
        match self.server() {
            Ok(server) => server.change_key(caller.clone(), write.clone()).await,
            Err(failure) => KeyReply::Failed(failure),
        }
    }

    /// Waits until the caller may have one more request in progress, for a request that does not
    /// pass through the listener. The request counts until the permit is dropped.
    ///
    /// # Errors
    /// The node is starting or stopping.
    pub async fn turn(&self, caller: &Caller) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        let permits = self.server()?.limits().active_requests(&caller.name);
        // Fails only if the semaphore is closed, which never happens.
        Ok(permits.acquire_owned().await.ok())
    }

    fn server(&self) -> Result<Arc<dyn Serve>, Failure> {
        let gone = || Failure::refused(ErrorCode::Unavailable, "the node is starting or stopping; ask another one");
        self.get().ok_or_else(gone)
    }
}

pub(super) async fn append<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    group: Group,
) -> Result<Ack, Rejection> {
    check_role(caller, Action::Append).map_err(Rejection::Failed)?;
    caller.check_append(&group).map_err(Rejection::Failed)?;
    let limits = &context.client_limits;
    let answers = Arc::new(Answers::default());
    let (number, client) = limits.appends(&caller.name);
    let LocalAppends { turn, bytes } = limits.local_appends(&caller.name);
    // Fails only when the semaphore is closed, which never happens.
    let turn = turn.acquire_owned().await;
    let wait = limits.delay_after_refusals(&caller.name, 0);
    if !wait.is_zero() {
        tokio::time::sleep(wait).await;
    }
    let len = group.body().len() + GROUP_OVERHEAD_BYTES;
    let charges = [bytes.charge(len).await, client.charge(len).await, context.appends.charge(len).await];
    let mut offer = (group, answers.reply(number, (0, 1), charges));
    if let Err(failure) = check_quota(&context.service, caller).await {
        offer = never_stored(&offer.0, offer.1, failure);
    }
    while let Err(Busy(back)) = context.service.append(offer.0, offer.1) {
        offer = *back;
        context.service.ready().await;
    }
    drop(turn);
    let answer = answers.next().await;
    limits.add_refusals(&caller.name, answers.take_refused());
    match answer.map(|mut bytes| decode_answer(&mut bytes)) {
        Some(Ok(Some(answer))) => answer.result,
        other => {
            debug_assert!(false, "the service answered {other:?}");
            Err(Rejection::Unsure)
        }
    }
}
