//! Appends and requests of the node's HTTP clients.
//!
//! An HTTP caller has the same limits as a QUIC client of the same name. Requests that a follower
//! forwards for its HTTP clients are subject to them, too.

use std::sync::Arc;

use graven_frame::Group;
use graven_protocol::Action;
use graven_protocol::append::decode_answer;
use tokio::sync::OwnedSemaphorePermit;

use super::answers::Answers;
use super::append::{GROUP_OVERHEAD_BYTES, check_quota, never_stored};
use super::client_limits::LocalAppends;
use super::context::{ServerContext, check_role};
use super::forward::{ForwardedClients, Serve};
use super::{Ack, Busy, Caller, ErrorCode, Failure, KeyReply, KeyWrite, Rejection, Request, Response, Service};

impl ForwardedClients {
    /// Appends a batch of records on behalf of an HTTP client. It needs no session. The records
    /// must be validated already: [`Service::check`] is not called.
    ///
    /// # Errors
    /// The same rejections as for a QUIC client's append.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not an append that the service has accepted.
    pub async fn append(&self, caller: &Caller, group: &Group) -> Result<Ack, Rejection> {
        let server = self.server().map_err(Rejection::Failed)?;
        server.append(caller.clone(), group.clone()).await
    }

    /// Answers an HTTP client's request, with the same role check and limits as for a QUIC client.
    pub async fn ask(&self, caller: &Caller, request: &Request) -> Response {
        match self.server() {
            Ok(server) => server.ask(caller.clone(), request.clone()).await,
            Err(failure) => Response::Failed(failure),
        }
    }

    /// Changes a key for an HTTP client, with the same role check and limits as for a QUIC client.
    pub async fn change_key(&self, caller: &Caller, write: &KeyWrite) -> KeyReply {
        match self.server() {
            Ok(server) => server.change_key(caller.clone(), write.clone()).await,
            Err(failure) => KeyReply::Failed(failure),
        }
    }

    /// Acquires one of the caller's permits for concurrent requests. For HTTP requests that bypass
    /// the listener but must still count against that limit.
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
