//! Requests of callers that have no connection to the listener, such as those of the HTTP and Kafka
//! ports. Such a caller has the same limits as a QUIC client of the same name. The node submits
//! their appends itself, under its [`CallerLimits`](super::CallerLimits).

use std::sync::Arc;

use super::forward::{ListenerHandle, Serve};
use super::{Caller, ErrorCode, Failure, KeyReply, KeyWrite, Request, Response};
use crate::in_process::InProcess;

impl ListenerHandle {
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
