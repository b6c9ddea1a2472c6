//! State that the [bucket thread](crate::threads::bucket) shares with the rest of the node.

use std::time::Instant;

use graven_protocol::bucket::BucketVerdict;
use graven_replica::archive::table::FileId;
use graven_replica::bucket::Progress;
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::range::now_ms;

/// Maximum number of findings in the status, which must fit into one message.
const FINDINGS_SHOWN: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Uploads {
    /// The progress of the uploads. Normally only the leader reports it. If the leader has no
    /// bucket, every node with a bucket does.
    pub(crate) progress: watch::Sender<Option<Reported>>,
    /// The last known extent of the backup. It outlasts elections, also while the bucket is down.
    pub(crate) extent: watch::Sender<Option<Extent>>,
    /// The number of the last verification that a caller has asked for.
    pub(crate) wanted: watch::Sender<u64>,
    /// The last verification that has ended.
    pub(crate) verified: watch::Sender<Verification>,
    /// Whether the node has started with index files, but without a bucket.
    pub(crate) needs_bucket: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Reported {
    pub(crate) progress: Progress,
    /// When this node began to report the progress.
    pub(crate) since: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Verification {
    /// The number of this verification; see [`Uploads::wanted`].
    pub(crate) run: u64,
    pub(crate) verdict: BucketVerdict,
}

/// How far the backup in the bucket reaches. A later recovery point compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub(crate) recovery_point_ms: Option<u64>,
    /// The last entry that needs no upload.
    pub(crate) uploaded: u64,
    pub(crate) earliest_ms: Option<u64>,
}

/// The state of a leader's uploads to the bucket.
#[derive(Debug, Clone)]
pub struct UploadSummary {
    /// A restore has everything that was committed up to this time; `None` if that is unknown.
    pub recovery_point_ms: Option<u64>,
    /// The age of the recovery point, or the time for which it has been unknown.
    pub lag_ms: u64,
    /// The earliest moment that a restore reaches.
    pub earliest_ms: Option<u64>,
    /// The size of the entries, files and snapshots that are not known to be uploaded.
    pub waiting_bytes: u64,
    /// Number of archive files that are only in another cluster's folder.
    pub inherited_files: u64,
    /// The most recent failure.
    pub problem: Option<String>,
}

impl Uploads {
    pub(crate) fn new(config: &NodeConfig) -> Uploads {
        let names = std::fs::read_dir(&config.data_dir).into_iter().flatten().flatten();
        let mut indexes = names.filter_map(|entry| FileId::of_index_name(entry.file_name().to_str()?));
        Uploads { needs_bucket: config.bucket.is_none() && indexes.next().is_some(), ..Uploads::default() }
    }

    /// Publishes `progress`, or withdraws the report if either argument is `None`.
    pub(crate) fn report(&self, progress: Option<Progress>, since: Option<Instant>) {
        self.progress.send_replace(progress.zip(since).map(|(progress, since)| Reported { progress, since }));
    }

    pub(crate) fn extent(&self) -> Option<Extent> {
        *self.extent.borrow()
    }

    pub(crate) fn summary(&self) -> Option<UploadSummary> {
        let Reported { progress, since } = self.progress.borrow().clone()?;
        let Progress { recovery_point_ms, earliest_ms, inherited_files, .. } = progress;
        Some(UploadSummary {
            recovery_point_ms,
            lag_ms: recovery_point_ms.map_or(since.elapsed().as_millis() as u64, |ms| now_ms().saturating_sub(ms)),
            earliest_ms,
            waiting_bytes: progress.waiting_log_bytes + progress.waiting_file_bytes,
            inherited_files,
            problem: progress.log_problem.or(progress.files_problem).map(|problem| problem.to_string()),
        })
    }

    /// One line for each of the first findings: the object's key, a tab, and the problem.
    pub(crate) fn findings(&self) -> Option<String> {
        let reported = self.progress.borrow();
        let findings = reported.as_ref()?.progress.findings.keys().take(FINDINGS_SHOWN);
        lines(findings.map(|(key, problem)| format!("{key}\t{}", problem.word())))
    }

    /// One line for each failing task: its name, a tab, and its last error.
    pub(crate) fn failing_tasks(&self) -> Option<String> {
        let reported = self.progress.borrow();
        let progress = &reported.as_ref()?.progress;
        let failing = progress.log_problem.iter().map(|cause| (&"log", cause)).chain(&progress.failing);
        lines(failing.map(|(task, cause)| format!("{task}\t{cause}")))
    }

    /// The recovery point; on a follower, as last learned from the leader.
    pub(crate) fn recovery_point_ms(&self) -> Option<u64> {
        match self.summary() {
            Some(own) => own.recovery_point_ms,
            None => self.extent()?.recovery_point_ms,
        }
    }

    /// The earliest moment that a restore reaches; on a follower, as last learned from the leader.
    pub(crate) fn earliest_ms(&self) -> Option<u64> {
        match self.summary() {
            Some(own) => own.earliest_ms,
            None => self.extent()?.earliest_ms,
        }
    }
}

fn lines(lines: impl Iterator<Item = String>) -> Option<String> {
    lines.reduce(|text, line| text + "\n" + &line)
}
