//! `graven archive`: archives and compacts the log on demand.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use graven_net::client::{Client, NodeStatus};
use graven_node::internals::ARCHIVE_FIELDS;
use graven_protocol::NodeValue;
use graven_protocol::archive::{ArchiveNow, ArchiveProgress};
use serde_json::json;

use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{human_size, note};
use crate::progress::Progress;
use crate::{Global, context, out};

/// Move old records into compressed files, and compact them
#[derive(Debug, Args)]
pub(crate) struct Archive {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Archive and compact all committed records, and wait until a majority has the files
    #[command(
        after_help = "Example: graven archive now\n\nA later backup cannot be restored to a moment before this. Without the command, records are archived as [archive] in graven.toml says."
    )]
    Now,
}

/// How long to wait for the other nodes to switch to the new archive files.
const FOLLOWERS_WAIT: Duration = Duration::from_secs(3);
/// How often the nodes are asked whether they have switched to the new archive files.
const FOLLOWERS_POLL: Duration = Duration::from_millis(25);

impl Archive {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let Action::Now = self.action;
        context::with_client(global, async |client| {
            let ArchiveProgress { front, step, bytes, raw_bytes, .. } = archive_now(&client, global).await?;
            // Wait briefly for all nodes to use the new archive files. A timeout is harmless,
            // because a lagging node serves the same records from its old files.
            let _ = tokio::time::timeout(FOLLOWERS_WAIT, until_in_use(&client, step)).await;
            let value = json!({"front": front, "bytes": bytes, "raw_bytes": raw_bytes});
            let raw = human_size(raw_bytes);
            let packed = human_size(bytes);
            out::print_done(
                global,
                &value,
                format_args!("archived up to offset {front}; {raw} of records take {packed}"),
            )
        })
    }
}

async fn archive_now(client: &Client, global: &Global) -> CliResult<ArchiveProgress> {
    let mut last = client.run(&ArchiveNow(None)).await?;
    let mut last_progress = Instant::now();
    let first = last.front;
    let mut noted = None;
    let bar = Progress::new(global, last.goal.until.saturating_sub(first), "{bar:30} {percent} % {msg} {elapsed}");

    while !last.is_done {
        if let Some(what) = last.waits_for.as_ref().filter(|what| noted.as_ref() != Some(*what)) {
            note(global, format_args!("waiting for {what}"));
            noted = Some(what.clone());
        }
        if last_progress.elapsed() >= global.timeout {
            let what = last.waits_for.as_deref().unwrap_or("a majority to store its files; see `graven doctor`");
            let message = format!("the archive stands at offset {}, and waits for {what}", last.front);
            return Err(Failure::new(ErrorCode::Timeout, message));
        }

        let next = client.run(&ArchiveNow(Some(last.goal))).await?;
        // The leader's work counter also rises with each failed attempt, so the counter shows
        // progress only while the leader waits for nothing.
        let is_working = next.work != last.work && next.waits_for.is_none();
        if is_working || (next.front, next.step) != (last.front, last.step) {
            last_progress = Instant::now();
        }
        bar.show(
            next.front.saturating_sub(first),
            if next.front < next.goal.until { "archiving" } else { "compacting" },
        );
        last = next;
    }
    Ok(last)
}

/// Waits until every reachable node uses the archive file that was written by the archiving pass
/// with the sequence number `step`.
async fn until_in_use(client: &Client, step: u64) {
    while client.status().await.nodes.iter().any(|node| numbers(node).is_some_and(|[.., own, _]| own < step)) {
        tokio::time::sleep(FOLLOWERS_POLL).await;
    }
}

/// The values of [`ARCHIVE_FIELDS`]; `None` if the node does not report them.
pub(crate) fn numbers(node: &NodeStatus) -> Option<[u64; 5]> {
    let number =
        |field: &str| if let Some(NodeValue::Number(number)) = node.more.get(field)? { Some(*number) } else { None };
    ARCHIVE_FIELDS.into_iter().map(number).collect::<Option<Vec<u64>>>()?.try_into().ok()
}

/// One line that summarises the leader's archive files; `None` if the archive is empty.
pub(crate) fn describe(leader: &NodeStatus) -> Option<String> {
    let [bytes, raw_bytes, front, ..] = numbers(leader).filter(|[bytes, ..]| *bytes > 0)?;
    let is_compacting = leader.more.get("compacting") == Some(&Some(NodeValue::Flag(true)));
    let raw = human_size(raw_bytes);
    let packed = human_size(bytes);
    let more = if is_compacting { "; compacting" } else { "" };
    Some(format!("archive up to offset {front}: {raw} of records in {packed}{more}"))
}
