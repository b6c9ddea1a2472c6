//! Tells a reader which history of the log it reads, and where an earlier one diverges from it.

use std::sync::Arc;

use graven_net::server::{Caller, Failure, Start, SubscribeRequest};
use graven_net::tls::Access;
use graven_protocol::positions::{DescribeSource, ReadSource, SourceState, lost_history};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::StreamStart;
use graven_protocol::topics::partition_name;

use super::positions::{self, ReadPosition};
use crate::context::NodeContext;
use crate::requests::ask::{inspect, read_index};
use crate::requests::refused::Refused;
use crate::service::access::reach::{check_stream, check_stream_id};
use crate::service::operations::execute::Execute;

impl Execute for DescribeSource {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<SourceState, Refused> {
        let log = &context.log;
        let mut stream = None;
        match &self.source {
            ReadSource::Log => caller.check_unrestricted("read the whole log")?,
            ReadSource::Set(StreamSet::Topic { name, .. }) => check_stream(log, caller, name, Access::Read).await?,
            ReadSource::Set(StreamSet::Prefix(_)) => {}
            &ReadSource::Stream(id) => {
                check_stream_id(log, caller, id, Access::Read).await?;
                stream = inspect(log, move |replica| replica.streams().get(id).cloned()).await?;
            }
        }

        // A node that lacks the reader's records may not know the present history yet.
        let end = match self.source {
            ReadSource::Stream(_) => stream.as_ref().map_or(0, |stream| stream.info.next_offset),
            _ => log.view.borrow().next_offset,
        };
        if self.since.is_some_and(|since| since.next > end || since.history != *log.history.borrow()) {
            read_index(log).await?;
        }

        let history = *log.history.borrow();
        let mut diverges_at = None;
        if let Some(since) = self.since.filter(|since| since.history != history) {
            let ms = inspect(log, move |replica| replica.histories().shared_before_ms(since.history)).await?;
            check_partitions(context, caller, &self.source, ms).await?;
            diverges_at = Some(first_offset_from(context, caller, &self.source.whole(), ms).await?);
        }
        Ok(SourceState { history, diverges_at, partitions: stream.map_or(0, |stream| stream.partitions()) })
    }
}

/// Fails if a reader of a topic began after a record that is not older than `shared_before_ms`.
async fn check_partitions(
    context: &Arc<NodeContext>,
    caller: &Caller,
    source: &ReadSource,
    shared_before_ms: u64,
) -> Result<(), Failure> {
    let ReadSource::Set(StreamSet::Topic { name, offsets, .. }) = source else { return Ok(()) };
    for (number, &offset) in (0..).zip(offsets).filter(|(_, offset)| **offset > 0) {
        let name = partition_name(name, number);
        let id = inspect(&context.log, move |replica| replica.streams().named(&name).map(|stream| stream.info.id));
        let partition = ReadSource::Stream(id.await?.ok_or_else(lost_history)?);
        if offset > first_offset_from(context, caller, &partition, shared_before_ms).await? {
            return Err(lost_history());
        }
    }
    Ok(())
}

/// The offset in `source` of the first remaining record from the time `ms` on, or else its end.
async fn first_offset_from(
    context: &Arc<NodeContext>,
    caller: &Caller,
    source: &ReadSource,
    ms: u64,
) -> Result<u64, Failure> {
    let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: true, resume: false };
    Ok(positions::open(context, caller, source, ReadPosition::At(StreamStart::Time(ms)), &request).await?.from)
}
