//! Sends a [`Request`], which has one [`Response`].

use std::sync::Arc;

use bytes::Bytes;
use graven_protocol::operation::Semantics;
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, Request, Response, StreamKind};

use super::attempts::{Answering, Attempts, Exchange, Reply, Target};
use crate::client::Inner;
use crate::client::calls::Budget;
use crate::client::connection::link::{Link, TransportChoice, exchange};
use crate::client::connection::pool::ConnectionPool;
use crate::framing::tcp_frames::Kind;
use crate::wire;

impl Inner {
    /// Sends a request that changes nothing to `node`, or to any node.
    pub(crate) fn ask(&self, node: Option<&str>, request: &Request) -> Answering<Response> {
        let budget = match request {
            Request::LockHolder { known: Some(_), .. } => Budget::Waiting,
            Request::Bounds { linearizable: false } => Budget::Urgent,
            // Requests to a dead node must not fill the queue of those that can use any node.
            _ if node.is_some() => Budget::Waiting,
            _ => Budget::Short,
        };
        let target = node.map_or(Target::AnyNode, |node| Target::Node(node.to_owned()));
        send(Attempts::new(&self.pool, target, budget, Semantics::Read), request)
    }
}

impl ConnectionPool {
    /// Sends an idempotent request to the leader.
    pub(crate) fn ask_leader(self: &Arc<Self>, request: &Request) -> Answering<Response> {
        let is_urgent =
            matches!(request, Request::RenewLeases { .. } | Request::ReleaseLock { .. } | Request::OpenSession);
        self.ask_leader_on(if is_urgent { Budget::Urgent } else { Budget::Short }, request)
    }

    /// Like [`ConnectionPool::ask_leader`], on the given `budget`.
    pub(crate) fn ask_leader_on(self: &Arc<Self>, budget: Budget, request: &Request) -> Answering<Response> {
        let leader = Target::Leader(TransportChoice::of_request(request));
        send(Attempts::new(self, leader, budget, Semantics::Idempotent), request)
    }

    /// Sends a request to the leader, and does not retry after a lost answer. Use it for requests
    /// that could undo another client's change if repeated.
    pub(crate) fn ask_leader_once(self: &Arc<Self>, request: &Request) -> Answering<Response> {
        let leader = Target::Leader(TransportChoice::Quic);
        send(Attempts::new(self, leader, Budget::Short, Semantics::AtMostOnce), request)
    }
}

fn send(attempts: Attempts, request: &Request) -> Answering<Response> {
    match wire::encode::<MAX_MESSAGE_BYTES>(request).map(Bytes::from) {
        Ok(request) => attempts.request(move |link| attempt(link, request.clone())),
        Err(cause) => Box::pin(std::future::ready(Err(Failure::refused(ErrorCode::Usage, cause.to_string())))),
    }
}

fn attempt(link: Arc<Link>, request: Bytes) -> Exchange<Response> {
    Box::pin(async move {
        let response = match link.tcp() {
            Some(tcp) => wire::decode::<MAX_MESSAGE_BYTES, _>(&tcp.ask(Kind::Request, request).await?)?,
            None => match link.open(StreamKind::Unary).await {
                Ok((send, recv)) => exchange(send, recv, request.into()).await?,
                Err(cause) => return Ok(Reply::not_sent(&link, &cause)),
            },
        };
        Ok(match response {
            Response::NotLeader(view) => Reply::NotLeader(view),
            Response::Failed(failure) => Reply::Failed(failure),
            response => Reply::Done(response),
        })
    })
}
