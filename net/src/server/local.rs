//! Requests of callers that have no connection to the listener, such as those of the HTTP and Kafka
//! ports. Such a caller has the same limits as a QUIC client of the same name.
//!
//! graven's own node does not use the append methods of this module: it submits the appends of
//! these callers directly, under its [`CallerLimits`]. The methods exist for other implementations
//! of [`Service`].

use std::sync::Arc;

use futures_core::future::BoxFuture;
use graven_frame::Group;
use graven_protocol::Action;
use graven_protocol::append::Answer;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::answers::Answers;
use super::append::{check_quota, never_stored};
use super::caller_limits::{AppendPermit, CallerLimits, charged_bytes};
use super::context::{ServerContext, check_role};
use super::forward::{ListenerHandle, Serve};
use super::{Ack, Caller, ErrorCode, Failure, KeyReply, KeyWrite, Rejection, Request, Response, Service};
use crate::in_process::InProcess;

/// Receives the result of each append of [`ListenerHandle::append_all`], in order.
pub type AppendsDone = Box<dyn FnOnce(Vec<Result<Ack, Rejection>>) + Send>;

impl ListenerHandle {
    /// Appends a batch of records on behalf of an HTTP client. It needs no session. The records
    /// must be validated already: [`Service::check`] is not called.
    ///
    /// # Errors
    /// The same rejections as for a QUIC client's append.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not an append that the service has accepted.
    pub async fn append(&self, caller: &Caller, group: &Group) -> Result<Ack, Rejection> {
        let (reply, answered) = oneshot::channel();
        self.append_all(caller, vec![group.clone()], Box::new(|results| drop(reply.send(results)))).await;
        answered.await.ok().and_then(|mut results| results.pop()).unwrap_or(Err(Rejection::Unsure))
    }

    /// Hands several appends to the service at once, each as in [`ListenerHandle::append`]. The
    /// future ends when the service has accepted them. A caller's appends reach the service in the
    /// order in which their futures were first polled.
    ///
    /// `done` gets the results when all are known. It may run on the service's thread, so it must
    /// not block. `done` is dropped without being called only if the service has seen none of the
    /// appends.
    pub fn append_all(&self, caller: &Caller, groups: Vec<Group>, done: AppendsDone) -> BoxFuture<'static, ()> {
        match self.server() {
            Ok(server) => server.append_all(caller.clone(), groups, done),
            Err(failure) => Box::pin(async move { done(vec![Err(Rejection::Failed(failure)); groups.len()]) }),
        }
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

    /// Acquires a permit under the caller's limit on concurrent requests. Used for HTTP requests
    /// that do not go through the client listener, but must still count against that limit.
    ///
    /// # Errors
    /// The node is starting or stopping.
    pub async fn turn(&self, caller: &Caller) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        let permits = self.server()?.limits().active_requests(&caller.name);
        // Fails only if the semaphore is closed, which never happens.
        Ok(permits.acquire_owned().await.ok())
    }

    /// The number that identifies the caller on this node. The node uses it to schedule the appends
    /// of different clients fairly.
    ///
    /// # Errors
    /// The node is starting or stopping.
    pub fn number(&self, caller: &Caller) -> Result<u64, Failure> {
        Ok(self.server()?.limits().appends(&caller.name).0)
    }

    /// Checks the disk quota of a caller with a restricted scope. Used for appends that do not go
    /// through the client listener.
    ///
    /// # Errors
    /// As [`Service::check_quota`], or the node is starting or stopping.
    pub async fn check_quota(&self, caller: &Caller) -> Result<(), Failure> {
        if caller.scope.is_some() { self.server()?.check_quota(caller.clone()).await } else { Ok(()) }
    }

    /// Creates the in-memory QUIC endpoint for a client that runs in this process. The client gets
    /// the permissions of `caller`.
    ///
    /// # Errors
    /// The node is starting or stopping.
    #[doc(hidden)]
    pub fn serve_in_process(&self, caller: Caller) -> Result<InProcess, Failure> {
        self.server()?.serve_in_process(caller)
    }

    fn server(&self) -> Result<Arc<dyn Serve>, Failure> {
        let gone = || Failure::refused(ErrorCode::Unavailable, "the node is starting or stopping; ask another one");
        self.get().ok_or_else(gone)
    }
}

pub(super) async fn append_all<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    groups: Vec<Group>,
    done: AppendsDone,
) {
    let check = |group| check_role(caller, Action::Append).and_then(|()| caller.check_append(group));
    // Appends that fail the checks get their error now. All other appends start with the result
    // "outcome unknown", which their answer replaces.
    let mut results: Vec<_> =
        groups.iter().map(|group| Err(check(group).map_or_else(Rejection::Failed, |()| Rejection::Unsure))).collect();
    let allowed: Vec<(u64, Group)> = (1..)
        .zip(groups)
        .filter(|(position, _)| matches!(results[*position as usize - 1], Err(Rejection::Unsure)))
        .collect();
    if allowed.is_empty() {
        return done(results);
    }

    let limits = CallerLimits { clients: Arc::clone(&context.client_limits), appends: Arc::clone(&context.appends) };
    let AppendPermit { number, mut charges, turn: _turn } =
        limits.reserve_appends(caller, allowed.iter().map(|(_, group)| group)).await;
    let permission = context.service.may_append(caller);
    let quota = check_quota(&context.service, caller).await;

    let name = Arc::clone(&caller.name);
    let deliver = move |answers: Vec<Answer>, refused| {
        limits.add_refusals(&name, refused);
        for answer in answers {
            results[answer.sequence as usize - 1] = answer.result;
        }
        done(results);
    };
    let answers = Arc::new(Answers::collecting(allowed.len(), Box::new(deliver)));

    let mut offers = Vec::with_capacity(allowed.len());
    for (position, group) in allowed {
        let reach = context.service.check_reach(caller, &group).await;
        let is_waived = reach.is_ok() && quota.is_err() && context.service.waives_quota(caller, &group).await;
        let reply =
            answers.reply(number, 0, position, charges.each_mut().map(|charge| charge.split(charged_bytes(&group))));
        if let Err(rejection) = reach {
            reply.done(Err(rejection));
            continue;
        }
        offers.push(match permission.as_ref().err().or(quota.as_ref().err().filter(|_| !is_waived)) {
            Some(failure) => never_stored(&group, reply, failure.clone()),
            None => (group, reply),
        });
    }

    loop {
        context.service.append_all(&mut offers);
        if offers.is_empty() {
            return;
        }
        context.service.ready().await;
    }
}
