//! `graven doctor`: finds problems of a cluster or a node, and advises what to do about each.
//!
//! [`gather`] collects [`facts`], [`judge`] derives the findings from those facts without any I/O,
//! and this module prints them.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use self::facts::Facts;
pub(crate) use self::judge::SLOW_SYNC_US;
use self::judge::{Finding, Level};
use crate::error::CliResult;
use crate::{Global, out};

mod facts;
mod gather;
mod judge;
#[cfg(target_os = "linux")]
mod owner;

/// Find problems of a cluster or a node, and say what to do about each
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  graven doctor\n  graven doctor --config /var/lib/graven/n1/graven.toml\n\nThe first checks the cluster. The second checks the files of a running or stopped node on its host.\n\nExits with 0 when no finding is an error. Else the first of these that applies: 6 damage, 3 no leader or an unreachable node, 5 certificates, 4 full disks, 2 configuration."
)]
pub(crate) struct Doctor {
    /// Check the files of this node instead of a cluster
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// The time between two status queries. A healthy node receives every committed entry within this
/// time, so a node that takes longer is reported as lagging.
pub(crate) const LAG_INTERVAL: Duration = Duration::from_millis(500);

impl Doctor {
    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        out::note_slow_build(global);

        let facts = match &self.config {
            Some(file) => gather::files(file)?,
            None => gather::cluster(global)?,
        };
        let findings = judge::judge(&facts);
        let checked = checked(&facts);
        let tables = facts.cluster.as_ref().map(|cluster| &cluster.tables);
        let report = json!({"findings": findings, "checked": checked, "tables": tables});
        out::print_result(global, &report, || text(&findings, &checked))?;
        Ok(judge::exit_code(&findings).into())
    }
}

fn text(findings: &[Finding], checked: &[String]) -> String {
    let count = |level: Level| findings.iter().filter(|finding| finding.level == level).count();
    let summary = match (count(Level::Error), count(Level::Warning)) {
        (0, 0) => "nothing is wrong".to_owned(),
        (errors, warnings) => format!("errors: {errors}, warnings: {warnings}"),
    };
    let lines: String = findings.iter().map(line).collect();
    format!("{lines}{summary}; checked {}\n", checked.join(", "))
}

fn line(finding: &Finding) -> String {
    let node = finding.node.as_deref().unwrap_or("-");
    format!("{:<7}  {node}  {}: {}; to do: {}\n", finding.level.as_str(), finding.code, finding.what, finding.advice)
}

/// Lists what was checked, for the summary line of the output.
fn checked(facts: &Facts) -> Vec<String> {
    let mut checked = Vec::new();
    if let Some(cluster) = &facts.cluster {
        let here = ["leader", "client certificate"].map(str::to_owned);
        checked.extend(here);
        checked.extend(cluster.members.iter().map(|_| "members".to_owned()));
        checked.extend(crate::recovery::bucket::Uploads::of(&cluster.status).map(|_| "bucket".to_owned()));
        let nodes = cluster.status.nodes.iter().filter(|node| node.reachable);
        checked.extend(nodes.map(|node| match cluster.nodes.get(&node.name) {
            Some(_) => format!("{} (state, lag, clock, disk, syncs, socket, peers, files, versions)", node.name),
            None => format!("{} (state, lag)", node.name),
        }));
    }
    if let Some(files) = &facts.files {
        let log = if files.log == facts::LogCondition::Running {
            "the log was not read, because the node runs"
        } else {
            "log"
        };
        checked.push(format!("{} (configuration, certificates, keys, disk, syncs, {log})", files.name));
    }
    checked
}
