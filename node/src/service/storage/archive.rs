//! Archiving on demand, and the requests about compaction.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_net::wall_clock::now_ms;
use graven_protocol::archive::{
    ArchiveGoal, ArchiveNow, ArchiveProgress, CLEANUP_POLICY, CreateCompacted, IsCompacted, ListUncompacted,
    SetCompacted, asks_for_compaction, cleanup_policy,
};
use graven_protocol::topics::CreateTopic;
use graven_replica::features::archive::timing::Demand;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::topics::commands::TopicCommand;
use graven_replica::{LogOffset, Rejection, Replica};

use crate::context::NodeContext;
use crate::context::archive_state::ArchiveSummary;
use crate::requests::ask::{inspect, inspect_linearizable, read_index, report, submit};
use crate::requests::refused::Refused;
use crate::service::access::reach::check_stream;
use crate::service::operations::execute::{Change, Execute, Target};
use crate::service::work::named;

/// How long [`ArchiveNow`] waits for archiving to reach the requested offset, before it replies
/// with the progress so far.
const REPORT_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of names in the reply to [`ListUncompacted`].
const NAMES_MAX: usize = 8;

impl Execute for ArchiveNow {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<ArchiveProgress, Refused> {
        if context.local.is_embedded {
            let message = "a cluster with an embedded state machine has no archive";
            return Err(Failure::refused(ErrorCode::Usage, message).into());
        }

        inspect(&context.log, Replica::check_machine_runs).await??;

        let goal = match self.0 {
            Some(goal) => goal,
            None => ArchiveGoal { until: read_index(&context.log).await?.0, since_ms: now_ms() },
        };
        let wanted = LogOffset(goal.until);
        let waits_for =
            inspect(&context.log, move |replica| replica.leads().then(|| obstacle(replica, wanted))).await?;
        let waits_for = waits_for.ok_or(Rejection::NotLeader { leader: None })?;

        // Cap the requested archive offset at the log's end. The requests of all callers are
        // merged, so an unreachable offset would block the other callers.
        let until = wanted.min(read_index(&context.log).await?);
        context.archive.add_demand(Demand { until, since_ms: goal.since_ms });

        let is_done = |summary: &ArchiveSummary| {
            summary.served.is_some_and(|served| served.until >= until && served.since_ms >= goal.since_ms)
        };
        let mut summaries = context.archive.summary.subscribe();
        let _ = tokio::time::timeout(REPORT_AFTER, async { summaries.wait_for(is_done).await.is_ok() }).await;

        let summary = context.archive.summary();
        let ArchiveSummary { front, step, bytes, raw_bytes, .. } = summary;
        let is_done = is_done(&summary);
        let work = context.archive.work();
        let front = front.max(context.storage.records.first_offset());
        let waits_for = summary.problem.map(|problem| format!("the end of this problem: {problem}")).or(waits_for);
        Ok(ArchiveProgress { goal, is_done, front: front.0, step, work, bytes, raw_bytes, waits_for })
    }
}

/// The reason why the log cannot be archived up to `until`, if there is one.
fn obstacle(replica: &Replica, until: LogOffset) -> Option<String> {
    let front = replica.archive().front().max(LogOffset(replica.view().first_offset));
    match replica.transactional_ids().holder().filter(|(_, offset)| *offset < until && *offset <= front) {
        Some((id, _)) => Some(format!("the end of the Kafka transaction {id:?}")),
        None => {
            (replica.archive().used_percent() >= 100).then(|| "a trim, because the list of files is full".to_owned())
        }
    }
}

impl Execute for CreateCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        compacted(self.0).execute(context, caller).await
    }
}

/// Adds the setting that turns compaction on.
pub(crate) fn compacted(mut create: CreateTopic) -> CreateTopic {
    create.settings.insert(CLEANUP_POLICY.to_owned(), cleanup_policy(create.stream.retention).to_owned());
    create
}

impl Execute for SetCompacted {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let option = if self.is_on { "compact" } else { "no-compact" };
        Some(Change::new("retention", Target::Other(format!("stream {} {option}", self.name))))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        caller.check_stream(&self.name, Access::Write)?;
        read_index(&context.log).await?;
        let id = named(&context.log, caller, &self.name, Access::Write).await?.info.id;
        submit(&context.log, caller, TopicCommand::Compact(id, self.is_on)).await.map(drop)
    }
}

impl Execute for IsCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<bool>, Refused> {
        check_stream(&context.log, caller, &self.0, Access::Read).await?;
        let find = move |replica: &Replica| {
            replica
                .streams()
                .named(&self.0)
                .filter(|stream| !stream.info.is_dropped)
                .map(|stream| stream.is_compacted())
        };
        Ok(inspect_linearizable(&context.log, find).await?)
    }
}

impl Execute for ListUncompacted {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(u64, Vec<String>), Refused> {
        let list = |tables: &TableView| {
            let streams = tables.streams().list("", "");
            let mut topics = streams.filter(|topic| !topic.is_compacted() && asks_for_compaction(topic.settings()));
            let names: Vec<String> = topics.by_ref().take(NAMES_MAX).map(|topic| topic.info.name.clone()).collect();
            ((names.len() + topics.count()) as u64, names)
        };
        Ok(report(&context.log, list).await?)
    }
}
