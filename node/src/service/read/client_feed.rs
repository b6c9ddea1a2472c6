//! One type for all kinds of subscription, from which the node's servers read records for clients.

use graven_net::server::{Feed, FeedItem};

use super::subscriptions::NodeFeed;
use crate::service::streams::feed::StreamFeed;
use crate::service::streams::set_feed::SetFeed;

/// The source of a client's subscription.
#[derive(Debug)]
pub enum ClientFeed {
    /// Reads the whole log.
    Log(Box<NodeFeed>),
    /// Reads one stream.
    Stream(Box<StreamFeed>),
    /// Reads a topic, or the streams with a prefix.
    Set(Box<SetFeed>),
}

impl Feed for ClientFeed {
    async fn next(&mut self, max_bytes: usize) -> FeedItem {
        match self {
            ClientFeed::Log(feed) => feed.next(max_bytes).await,
            ClientFeed::Stream(feed) => feed.next(max_bytes).await,
            ClientFeed::Set(feed) => Box::pin(feed.next(max_bytes)).await,
        }
    }

    fn is_gap(&self, from: u64) -> bool {
        match self {
            ClientFeed::Log(feed) => feed.is_gap(from),
            ClientFeed::Stream(feed) => feed.is_gap(from),
            ClientFeed::Set(_) => false,
        }
    }

    fn trimmed_stream(&self) -> Option<&str> {
        if let ClientFeed::Set(feed) = self { feed.trimmed_stream() } else { None }
    }
}
