//! Requests about streams; the replicated table of streams is
//! [`graven_replica::features::streams::table`].

mod compacted;
pub(crate) mod feed;
mod first_append;
pub(crate) mod fork;
pub(crate) mod reads;
pub(crate) mod retention;
pub(crate) mod set_feed;
pub(crate) mod ttl;
pub(crate) mod types;

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure, Response};
use graven_net::tls::Access;
use graven_protocol::stream_retention::{
    CreateStream, DescribeFront, DescribeLocalStream, DescribeStream, Keep, LogFront, SetStream, StreamChanges,
    StreamDetails, StreamRetention, TrimStream,
};
use graven_protocol::streams::{StreamAttributes, StreamInfo};
use graven_replica::features::streams::table::{NewStream, StreamCommand};
use graven_replica::{Answer, Replica, StreamOffset};

use self::feed::first_offset_or_less;
use super::access::audit::describe_retention;
use super::access::reach::{Reach, check_stream, check_stream_id, find_stream};
use super::access::rights::check_create;
use super::operations::execute::{Change, Execute, Target};
use super::storage::trim_times::last_in_stream;
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{inspect, inspect_linearizable, page_of, read_index, submit};
use crate::requests::refused::Refused;

/// Approximate size limit of one page of a stream listing. The last stream on a page may exceed the
/// limit.
const PAGE_BYTES: usize = 32 << 10;
/// Estimated encoded size of one listed stream's numeric fields and string length prefixes.
const NUMBERS_BYTES: usize = 64;

/// Validates a stream's settings. The content type must be valid in an HTTP header. Limits must not
/// be zero, because the log's encoding uses zero for "not set".
pub(super) fn check(attributes: &StreamAttributes, retention: StreamRetention) -> Result<(), Failure> {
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
    if retention.keep_bytes == Some(0)
        || matches!(retention.keep, Keep::For(age) | Keep::AfterRead(age) if age < Duration::from_millis(1))
    {
        return usage("a stream keeps at least a millisecond and a byte; `graven stream trim` empties it".to_owned());
    }
    Ok(())
}

/// Checks the caller's rights and the settings of a stream that is to be created.
pub(super) async fn new_stream(
    log: &ReplicatedLog,
    caller: &Caller,
    request: CreateStream,
) -> Result<NewStream, Failure> {
    let CreateStream { name, attributes, is_closed, source, retention } = request;
    check_create(log, caller, &name, source.map(|source| source.id)).await?;
    check(&attributes, retention)?;
    Ok(NewStream { name, attributes, is_closed, source, retention, ..NewStream::default() })
}

impl Execute for CreateStream {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        let new = new_stream(&context.log, caller, self).await?;
        match submit(&context.log, caller, StreamCommand::Create(new)).await? {
            Answer::StreamOpened { id, is_new } => Ok((id, is_new)),
            other => Err(Failure::unexpected(&other).into()),
        }
    }
}

impl Execute for SetStream {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        Some(Change::new(
            "retention",
            Target::Other(format!("stream {}{}", self.name, describe_retention(&self.changes))),
        ))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        let SetStream { name, changes } = self;
        check_stream(&context.log, caller, &name, Access::Write).await?;
        let StreamChanges { keep, keep_bytes, ttl_seconds } = changes;
        let attributes = StreamAttributes { ttl_seconds: ttl_seconds.flatten(), ..StreamAttributes::default() };
        check(&attributes, StreamRetention { keep: keep.unwrap_or_default(), keep_bytes: keep_bytes.flatten() })?;

        let missing = Failure::refused(ErrorCode::NotFound, format!("there is no stream {name:?}"));
        let id = info(&context.log, caller, &name).await?.ok_or(missing)?.id;
        check_stream_id(&context.log, caller, id, Access::Write).await?;
        if keep.is_none() && keep_bytes == Some(None) {
            check_lifting_size(context, id).await?;
        }
        submit(&context.log, caller, StreamCommand::Set { id, changes }).await.map(drop)
    }
}

/// Refuses to lift a size limit that is all that exempts a stream from the log's retention. Whoever
/// lifts it wants to keep more records, and the log's retention would delete some at once.
async fn check_lifting_size(context: &NodeContext, id: u64) -> Result<(), Failure> {
    let of_log = &context.local.config.retention;
    if of_log.age.is_none() && of_log.bytes.is_none() {
        return Ok(());
    }

    let retention = inspect(&context.log, move |replica| replica.streams().get(id).map(|row| row.retention())).await?;
    if matches!(retention, Some(StreamRetention { keep: Keep::AsLog, keep_bytes: Some(_) })) {
        let message = "without its size limit, the stream would follow the log's retention, and lose its old records; \
            also give `--keep forever`, or `--keep log` to accept that (over HTTP: Stream-Keep)";
        return Err(Failure::refused(ErrorCode::Conflict, message));
    }
    Ok(())
}

impl Execute for TrimStream {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let suffix = format!(" before {}", self.before);
        Some(Change::new("trim", Target::Stream { id: self.id, before: Some(StreamOffset(self.before)), suffix }))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<u64, Refused> {
        let TrimStream { id, before } = self;
        let before = StreamOffset(before);
        check_stream_id(&context.log, caller, id, Access::Write).await?;
        let last_ms = last_in_stream(&context.log, &context.storage, id, before).await;
        submit(&context.log, caller, StreamCommand::Trim { id, before, last_ms }).await?;
        let first =
            inspect(&context.log, move |replica| replica.streams().get(id).map(|stream| stream.first_offset())).await;
        // The trim is committed, so report success even if the lookup of the new first offset
        // failed.
        Ok(first.ok().flatten().unwrap_or(StreamOffset::ZERO).max(before).0)
    }
}

impl Execute for DescribeStream {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<StreamDetails>, Refused> {
        caller.check_stream(&self.0, Access::Read)?;
        read_index(&context.log).await?;

        let found = find_stream(&context.log, caller, &self.0, Access::Read).await?;
        let Some(stream) = found.filter(|stream| !stream.info.is_dropped) else { return Ok(None) };
        let first = feed::first_offset(context, Arc::clone(&stream)).await?;
        Ok(Some(StreamDetails::new(stream.info.clone(), first.0, stream.retention())))
    }
}

impl Execute for DescribeLocalStream {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<StreamDetails>, Refused> {
        let found = find_stream(&context.log, caller, &self.0, Access::Read).await?;
        let Some(stream) = found.filter(|stream| !stream.info.is_dropped) else { return Ok(None) };
        // Finding the exact first offset may need an archive file from the bucket. If the bucket is
        // down, accept a lower bound, so that readers still reach new records. Readers depend on
        // this request whenever there is no leader.
        let first = first_offset_or_less(context, Arc::clone(&stream)).await?;
        Ok(Some(StreamDetails::new(stream.info.clone(), first.0, stream.retention())))
    }
}

impl Execute for DescribeFront {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Option<LogFront>, Refused> {
        Ok(retention::describe(context).await?)
    }
}

/// Information on a stream, including all changes acknowledged before the call.
pub(super) async fn info(log: &ReplicatedLog, caller: &Caller, name: &str) -> Result<Option<StreamInfo>, Failure> {
    read_index(log).await?;
    seen(log, caller, name).await
}

/// Information on a stream from this node's local state, which may be outdated.
pub(super) async fn seen(log: &ReplicatedLog, caller: &Caller, name: &str) -> Result<Option<StreamInfo>, Failure> {
    let found = find_stream(log, caller, name, Access::Read).await?;
    Ok(found.map(|stream| stream.info.clone()))
}

/// Returns one page of the streams whose names start with `prefix` and sort after `after`. Omits
/// the streams that the caller may not read.
pub(super) async fn list(
    log: &ReplicatedLog,
    caller: &Caller,
    prefix: String,
    after: String,
) -> Result<Response, Failure> {
    let reach = Reach::of(caller);
    let page = move |replica: &Replica| {
        let size = |info: &StreamInfo| info.name.len() + info.attributes.content_type.len() + NUMBERS_BYTES;
        let found = reach.list(replica.streams(), Access::Read, &prefix, &after).map(|stream| stream.info.clone());
        let (streams, more) = page_of(found, PAGE_BYTES, size);
        Response::Streams { streams, more }
    };
    inspect_linearizable(log, page).await
}
