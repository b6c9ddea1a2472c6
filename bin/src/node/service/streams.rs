//! Requests about streams; their table is [`crate::replica::tables::streams`].

use graven_net::protocol::streams::{STREAMS_LEVEL, StreamAttributes, StreamInfo};
use graven_net::server::{ErrorCode, Failure, Response};

use super::ask::{check_level, look, look_linearizable, page_of, read_index};
use crate::node::context::NodeContext;
use crate::replica::Replica;

/// A page ends after the stream that exceeds this size.
const PAGE_BYTES: usize = 32 << 10;
/// Size of a stream's numbers and lengths.
const NUMBERS_BYTES: usize = 64;

/// Rejects attributes that HTTP headers cannot carry, and zeros, which the log uses for absent
/// values.
pub(super) fn check(attributes: &StreamAttributes) -> Result<(), Failure> {
    let StreamAttributes { content_type, ttl_seconds, expires_ms } = attributes;
    let usage = |message: String| Err(Failure::refused(ErrorCode::Usage, message));
    if content_type.chars().any(char::is_control) {
        return usage(format!("the type {content_type:?} of the stream has control characters"));
    }
    if *ttl_seconds == Some(0) {
        return usage("the time to live of a stream is at least a second".to_owned());
    }
    if *expires_ms == Some(0) {
        return usage("the stream would expire in 1970; choose a time in the future".to_owned());
    }
    Ok(())
}

/// Information on a stream, including all changes acknowledged before the call.
pub(super) async fn info(context: &NodeContext, name: String) -> Result<Option<StreamInfo>, Failure> {
    read_index(context).await?;
    seen(context, name).await
}

/// Information on a stream as this node has it, which may be outdated.
pub(super) async fn seen(context: &NodeContext, name: String) -> Result<Option<StreamInfo>, Failure> {
    let named = move |replica: &Replica| {
        check_level(replica.feature_level(), STREAMS_LEVEL)
            .map(|()| replica.streams().named(&name).map(|stream| stream.info.clone()))
    };
    look(context, named).await?
}

/// Lists one page of the streams with a prefix, after the name `after`.
pub(super) async fn list(context: &NodeContext, prefix: String, after: String) -> Result<Response, Failure> {
    let page = move |replica: &Replica| {
        check_level(replica.feature_level(), STREAMS_LEVEL)?;
        let size = |info: &StreamInfo| info.name.len() + info.attributes.content_type.len() + NUMBERS_BYTES;
        let found = replica.streams().list(&prefix, &after).map(|stream| stream.info.clone());
        let (streams, more) = page_of(found, PAGE_BYTES, size);
        Ok(Response::Streams { streams, more })
    };
    look_linearizable(context, page).await?
}
