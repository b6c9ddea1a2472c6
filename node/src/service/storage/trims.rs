//! Trims of the log that clients request, and the report of the deletions that a restore has
//! paused.

use std::sync::Arc;

use graven_net::server::{Caller, Failure};
use graven_protocol::stream_retention::{DescribePause, ForceTrim, PausedDeletions};
use graven_replica::features::retention::kept::FirstKept;
use graven_replica::features::streams::trim::DueStreams;
use graven_replica::{Answer, LogOffset};

use super::trim_times::timed_trim;
use crate::context::NodeContext;
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::{ask, read_index};
use crate::requests::refused::Refused;
use crate::service::operations::execute::{Change, Execute, Target};

/// Trims the log up to `before`, unless a stream keeps an earlier record by its own retention.
pub(crate) async fn trim(context: &NodeContext, before: LogOffset) -> Result<Answer, Refused> {
    let read = first_kept(context, before).await?;
    let trim = timed_trim(&context.log, &context.storage, before).await;
    ask(&context.log, move |replica, now, request| replica.trim_unless_kept(now, request, trim, &read)).await
}

/// Reads where the records begin that streams keep, for the streams that may keep one before
/// `before`.
async fn first_kept(context: &NodeContext, before: LogOffset) -> Result<FirstKept, Refused> {
    let log = &context.log;
    let candidates = || ask(log, move |replica, now, request| replica.streams_keeping(now, request, before));
    let Some(mut streams) = candidates().await?.typed::<Option<DueStreams>>()? else {
        return Ok(FirstKept::default());
    };

    // A stream may have records before `before` that are acknowledged, and not yet readable here.
    if streams.log_end < before {
        read_index(log).await?;
        streams = candidates().await?.typed::<Option<DueStreams>>()?.unwrap_or(streams);
    }

    let reader = context.storage.records.clone();
    let read = move || Waiter::Hurried.run(|| streams.find_first_kept(&reader));
    Ok(with_permit(&context.storage.disk_reads.old, read).await?)
}

impl Execute for ForceTrim {
    fn change(&self) -> Option<Change> {
        Some(Change::new("trim", Target::Log(LogOffset(self.before))))
    }

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<u64, Refused> {
        let trim = timed_trim(&context.log, &context.storage, LogOffset(self.before)).await;
        match ask(&context.log, move |replica, now, request| replica.trim(now, request, trim)).await? {
            Answer::Trimmed { first_offset } => Ok(first_offset.0),
            other => Err(Failure::unexpected(&other).into()),
        }
    }
}

impl Execute for DescribePause {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Option<PausedDeletions>, Refused> {
        Ok(ask(&context.log, |replica, now, request| replica.paused_deletions(now, request)).await?.typed()?)
    }
}
