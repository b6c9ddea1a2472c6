//! A listener that serves only other nodes.

use std::sync::Arc;

use graven_frame::Group;
use tokio::sync::watch;

use super::{
    AppendReply, Busy, Caller, ErrorCode, Failure, Feed, FeedItem, LeaderView, Opened, Rejection, Request, Response,
    Server, ServerConfig, Service, StartError, SubscribeRequest,
};
use crate::bulk::BulkSource;
use crate::tls::TlsIdentity;

impl Server {
    /// Like [`Server::start_with_bulk`], for a program without a [`Service`]. Every request of a
    /// client is refused.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_bulk_only(
        config: ServerConfig,
        tls: TlsIdentity,
        bulk: Arc<dyn BulkSource>,
    ) -> Result<Server, StartError> {
        // This future is not boxed, so that only its callers compile a listener for this service.
        let service = RefuseClients { leader: watch::Sender::default() };
        Server::start_with_bulk(config, tls, service, bulk).await
    }
}

struct RefuseClients {
    leader: watch::Sender<LeaderView>,
}

impl Service for RefuseClients {
    type Feed = NoFeed;

    fn append(&self, _group: Group, reply: AppendReply) -> Result<(), Busy> {
        reply.done(Err(Rejection::Failed(refusal())));
        Ok(())
    }

    async fn ready(&self) {}

    async fn unary(&self, _caller: Caller, _request: Request) -> Response {
        Response::Failed(refusal())
    }

    async fn subscribe(&self, _caller: Caller, _request: SubscribeRequest) -> Result<Opened<NoFeed>, Failure> {
        Err(refusal())
    }

    fn leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.subscribe()
    }
}

enum NoFeed {}

impl Feed for NoFeed {
    async fn next(&mut self, _max_bytes: usize) -> FeedItem {
        match *self {}
    }
}

fn refusal() -> Failure {
    Failure::refused(ErrorCode::Usage, "this port serves only other nodes; check the address")
}
