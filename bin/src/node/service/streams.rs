//! Requests about streams; their table is [`crate::replica::tables::streams`].

use graven_net::protocol::streams::{STREAMS_LEVEL, StreamAttributes, StreamInfo};
use graven_net::server::{ErrorCode, Failure, Request, Response};

use super::ask::{ask, look, look_linearizable, read_index};
use super::errors::{Refused, client_error};
use crate::node::context::NodeContext;
use crate::node::replica_requests::{StreamChanged, StreamOpened};
use crate::replica::tables::streams::StreamCommand;
use crate::replica::{Rejection, Replica};

/// A page ends after the stream that exceeds this size.
const PAGE_BYTES: usize = 32 << 10;
/// Size of a stream's numbers and lengths.
const NUMBERS_BYTES: usize = 64;

/// Answers a request about streams.
pub(crate) async fn answer(context: &NodeContext, request: Request) -> Result<Response, Refused> {
    let command = match request {
        Request::CreateStream { name, attributes, is_closed, source } => {
            check(&attributes)?;
            let command = StreamCommand::Create { name, attributes, is_closed, source };
            let opened = ask(context, move |replica, now, request| replica.change_stream(now, request, command));
            let StreamOpened { id, is_new } = opened.await?;
            return Ok(Response::StreamOpened { id, is_new });
        }
        Request::StreamInfo { name } => return Ok(Response::StreamInfo(info(context, name).await?)),
        Request::Streams { prefix, after } => {
            let found = look_linearizable(context, move |replica| page(replica, &prefix, &after)).await?;
            let (streams, more) = found?;
            return Ok(Response::Streams { streams, more });
        }
        Request::CloseStream { id, producer } => StreamCommand::Close { id, producer },
        Request::DropStream { id } => StreamCommand::Drop(id),
        Request::TouchStream { id } => StreamCommand::Touch(id),
        _ => return Err(Failure::refused(ErrorCode::Usage, "this is not a request about streams").into()),
    };
    let StreamChanged {} =
        ask(context, move |replica, now, request| replica.change_stream(now, request, command)).await?;
    Ok(Response::StreamChanged)
}

/// Rejects attributes that HTTP headers cannot carry, and zeros, which the log uses for absent
/// values.
fn check(attributes: &StreamAttributes) -> Result<(), Failure> {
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
pub(crate) async fn info(context: &NodeContext, name: String) -> Result<Option<StreamInfo>, Failure> {
    read_index(context).await?;
    seen(context, name).await
}

/// Information on a stream as this node has it, which may be outdated.
pub(crate) async fn seen(context: &NodeContext, name: String) -> Result<Option<StreamInfo>, Failure> {
    let named = move |replica: &Replica| {
        check_level(replica).map(|()| replica.streams().named(&name).map(|stream| stream.info.clone()))
    };
    look(context, named).await?
}

fn check_level(replica: &Replica) -> Result<(), Failure> {
    let is_high = replica.feature_level() >= STREAMS_LEVEL;
    is_high.then_some(()).ok_or_else(|| client_error(Rejection::Level { needed: STREAMS_LEVEL }))
}

fn page(replica: &Replica, prefix: &str, after: &str) -> Result<(Vec<StreamInfo>, bool), Failure> {
    check_level(replica)?;
    let (mut page, mut bytes) = (Vec::new(), 0);
    for stream in replica.streams().list(prefix, after) {
        if bytes > PAGE_BYTES {
            return Ok((page, true));
        }
        bytes += stream.info.name.len() + stream.info.attributes.content_type.len() + NUMBERS_BYTES;
        page.push(stream.info.clone());
    }
    Ok((page, false))
}
