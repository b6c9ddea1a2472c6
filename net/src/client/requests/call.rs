//! Sends two kinds of request, which use the same framing. An *operation* is a named request to a
//! node. A *call* is a request to the application that embeds the nodes.

use std::sync::Arc;

use bytes::Bytes;
use graven_protocol::call::{CALL_BYTES_MAX, CallReply};
use graven_protocol::operation::{Operation, Semantics};
use graven_protocol::receipts::{IssueReceipt, Receipt};
use graven_protocol::{ErrorCode, Failure, StreamKind, operation};

use super::attempts::{Answering, Attempts, Exchange, Reply, Target};
use crate::client::calls::Budget;
use crate::client::connection::link::{Link, TransportChoice};
use crate::client::{Ack, Client, Inner, RequestError};
use crate::framing::error::ExchangeError;
use crate::framing::replies;
use crate::framing::tcp_frames::Kind;

impl Client {
    /// Sends an [`Operation`] to the leader and returns its reply. Public only for the `graven`
    /// command.
    ///
    /// # Errors
    /// The operation's own failure; `unavailable` or `timeout` when there is no leader;
    /// `forbidden`.
    #[doc(hidden)]
    pub async fn run<O: Operation>(&self, operation: &O) -> Result<O::Reply, RequestError> {
        Ok(self.inner.run(operation).await?)
    }

    /// Sends a read-only operation to the named node, without retries. Public only for the `graven`
    /// command.
    ///
    /// # Errors
    /// The operation's own failure; `usage` for an unknown node; `unavailable`; `forbidden`.
    #[doc(hidden)]
    pub async fn run_at<O: Operation>(&self, node: &str, operation: &O) -> Result<O::Reply, RequestError> {
        let link = self.inner.pool.link_to(node).await?;
        let envelope = operation::seal(operation)?;

        let lost = |cause: ExchangeError| Failure::refused(ErrorCode::Unavailable, link.lost(&cause));
        let answer =
            tokio::time::timeout(self.inner.pool.timeout, exchange(link.clone(), StreamKind::Operation, envelope));
        match answer.await.unwrap_or(Err(ExchangeError::NoAnswer)).map_err(lost)? {
            Reply::Done(reply) => Ok(operation::decode_reply::<O>(&reply)?),
            Reply::Failed(failure) => Err(failure.into()),
            Reply::NotLeader(_) => Err(Failure::leader_changed().into()),
        }
    }

    /// Gets the signed receipt for an acknowledged append to the log, or to the named stream.
    /// `graven verify` checks a receipt that was saved as JSON. Needs the role append.
    ///
    /// # Errors
    /// `too_large` for more than 16,384 records; `trimmed`; `unavailable` or `timeout` when there
    /// is no leader; `forbidden`. The append itself stays committed in any case.
    pub async fn receipt(&self, stream: Option<&str>, ack: &Ack) -> Result<Receipt, RequestError> {
        self.run(&IssueReceipt { stream: stream.map(str::to_owned), offset: ack.first, count: ack.records }).await
    }

    /// Sends a request to the application that embeds the cluster's nodes, and returns the
    /// application's answer. The request runs on the leader. The application receives the name in
    /// the caller's certificate. Needs the role append. Request and answer have at most 1 MiB each.
    ///
    /// ```no_run
    /// # use graven_net::client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let balance = client.call("deposit 5").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The program's own failure; `usage` when the nodes run no such program; `too_large`;
    /// `unavailable` or `timeout` when there is no leader; `forbidden`. With the outcome *unknown*
    /// the call may have taken effect; it is not retried.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the program's work at its next await point, but not a record
    /// that it has already proposed.
    pub async fn call(&self, request: impl Into<Bytes>) -> Result<Bytes, RequestError> {
        let request = request.into();
        if request.len() > CALL_BYTES_MAX {
            let message = format!("the request has {} bytes, the limit is {CALL_BYTES_MAX}", request.len());
            return Err(Failure::refused(ErrorCode::TooLarge, message).into());
        }

        let leader = Target::Leader(TransportChoice::Quic);
        let attempts = Attempts::new(&self.inner.pool, leader, Budget::Program, Semantics::AtMostOnce);
        Ok(attempts.request(move |link| exchange(link, StreamKind::Call, request.clone())).await?)
    }
}

impl Inner {
    /// Sends an operation to the leader, and retries if the operation's [`Semantics`] allow that.
    pub(crate) async fn run<O: Operation>(&self, request: &O) -> Result<O::Reply, Failure> {
        self.run_on(Budget::Short, request).await
    }

    /// Like [`Inner::run`], on the given `budget`.
    pub(crate) async fn run_on<O: Operation>(&self, budget: Budget, request: &O) -> Result<O::Reply, Failure> {
        operation::decode_reply::<O>(&self.run_sealed(budget, operation::seal(request)?, O::SEMANTICS).await?)
    }

    fn run_sealed(&self, budget: Budget, envelope: Bytes, semantics: Semantics) -> Answering<Bytes> {
        let leader = Target::Leader(TransportChoice::of_operation(&envelope));
        let attempts = Attempts::new(&self.pool, leader, budget, semantics);
        attempts.request(move |link| exchange(link, StreamKind::Operation, envelope.clone()))
    }
}

fn exchange(link: Arc<Link>, kind: StreamKind, request: Bytes) -> Exchange<Bytes> {
    Box::pin(async move {
        let reply = match link.tcp() {
            Some(tcp) => replies::decode(tcp.ask(Kind::Operation, request).await?)?,
            None => match link.open(kind).await {
                Ok((send, recv)) => replies::exchange(send, recv, request).await?,
                Err(cause) => return Ok(Reply::not_sent(&link, &cause)),
            },
        };
        Ok(match reply {
            (CallReply::Answered { .. }, answer) => Reply::Done(answer),
            (CallReply::NotLeader(view), _) => Reply::NotLeader(view),
            (CallReply::Failed(failure), _) => Reply::Failed(failure),
            (other, _) => Reply::Failed(Failure::unexpected(&other)),
        })
    })
}

/// Maps a node's refusal of an operation that it does not know to `None`, and passes other results
/// through.
pub(crate) fn if_supported<T>(reply: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match reply {
        Err(failure) if failure.is_node_too_old() => Ok(None),
        reply => reply.map(Some),
    }
}
