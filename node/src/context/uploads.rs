//! State that the [bucket thread](crate::threads::bucket) shares with the rest of the node.
//!
//! The thread publishes the progress of the backup here, for the node's status and metrics. The
//! main figure is the *recovery point*: a restore has everything that was committed up to then.
//!
//! Requests to verify the bucket travel the other way. Verifications are numbered: a caller raises
//! [`Uploads::requested_run`], and waits until [`Uploads::verified`] reaches that number.

use std::path::Path;
use std::time::Instant;

use graven_net::wall_clock::now_ms;
use graven_protocol::bucket::BucketVerdict;
use graven_raft::Index;
use graven_replica::features::archive::table::FileId;
use graven_replica::workers::bucket::uploader::Progress;
use tokio::sync::watch;

use crate::config::NodeConfig;

/// Maximum number of missing or damaged objects that the node's status lists. The status must fit
/// into one message.
const FINDINGS_SHOWN: usize = 64;

/// This node's view of the backup in the bucket.
#[derive(Debug, Default)]
pub(crate) struct Uploads {
    /// The upload status that this node reports; normally `None` on a follower. If the leader has
    /// no bucket configured, nothing is uploaded, and each follower with a bucket reports the last
    /// known status.
    pub(crate) progress: watch::Sender<Option<Reported>>,
    /// How far the backup reached when this node last heard of it. The value is kept across
    /// elections, even while the bucket is unreachable.
    pub(crate) extent: watch::Sender<Option<Extent>>,
    /// The number of the last verification that a caller has asked for.
    pub(crate) requested_run: watch::Sender<u64>,
    /// The last verification that has ended.
    pub(crate) verified: watch::Sender<Verification>,
    /// Whether the node needs a bucket, but has none configured. It needs one if it found archive
    /// index files at startup, because the records that they index were uploaded to a bucket.
    pub(crate) needs_bucket: bool,
}

/// The bucket thread's latest report.
#[derive(Debug, Clone)]
pub(crate) struct Reported {
    pub(crate) progress: Progress,
    /// When this node began to report the progress.
    pub(crate) since: Instant,
}

/// A finished check of the objects in the bucket.
#[derive(Debug, Default)]
pub(crate) struct Verification {
    /// The number of this verification; see [`Uploads::requested_run`].
    pub(crate) run: u64,
    pub(crate) verdict: BucketVerdict,
}

/// How far the backup in the bucket reaches. A later recovery point compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub(crate) recovery_point_ms: Option<u64>,
    /// The index up to which no log entry remains to be uploaded.
    pub(crate) uploaded: Index,
    /// The earliest moment that a restore reaches.
    pub(crate) earliest_ms: Option<u64>,
}

/// The state of a leader's uploads to the bucket.
#[derive(Debug, Clone)]
pub struct UploadSummary {
    /// A restore has everything that was committed up to this time; `None` if that is unknown.
    pub recovery_point_ms: Option<u64>,
    /// The age of the recovery point. If the recovery point is unknown, the time since this node
    /// began to report progress.
    pub lag_ms: u64,
    /// The earliest point in time to which the backup can be restored.
    pub earliest_ms: Option<u64>,
    /// The size of the entries, files and snapshots that are not known to be uploaded.
    pub waiting_bytes: u64,
    /// Number of archive files that are stored only in an earlier cluster's folder in the bucket.
    pub inherited_files: u64,
    /// The most recent failure.
    pub problem: Option<String>,
}

impl Uploads {
    pub(crate) fn new(config: &NodeConfig) -> Uploads {
        Uploads { needs_bucket: config.bucket.is_none() && has_index_files(&config.data_dir), ..Uploads::default() }
    }

    /// Publishes `progress`, which this node has been reporting from the time `since` on. Clears
    /// the published progress if either argument is `None`.
    pub(crate) fn report(&self, progress: Option<Progress>, since: Option<Instant>) {
        let report = progress.zip(since).map(|(progress, since)| Reported { progress, since });
        self.progress.send_replace(report);
    }

    pub(crate) fn extent(&self) -> Option<Extent> {
        *self.extent.borrow()
    }

    /// `None` unless this node reports [progress](Uploads::progress).
    pub(crate) fn summary(&self) -> Option<UploadSummary> {
        let Reported { progress, since } = self.progress.borrow().clone()?;
        let Progress { recovery_point_ms, earliest_ms, inherited_files, .. } = progress;
        let lag_ms = match recovery_point_ms {
            Some(point_ms) => now_ms().saturating_sub(point_ms),
            None => since.elapsed().as_millis() as u64,
        };

        Some(UploadSummary {
            recovery_point_ms,
            lag_ms,
            earliest_ms,
            waiting_bytes: progress.waiting_log_bytes + progress.waiting_file_bytes,
            inherited_files,
            problem: progress.log_problem.or(progress.files_problem).map(|problem| problem.to_string()),
        })
    }

    /// One line for each missing or damaged object, up to [`FINDINGS_SHOWN`]: the object's key, a
    /// tab, and the problem.
    pub(crate) fn findings(&self) -> Option<String> {
        let reported = self.progress.borrow();
        let findings = reported.as_ref()?.progress.findings.keys().take(FINDINGS_SHOWN);
        join_lines(findings.map(|(key, problem)| format!("{key}\t{}", problem.word())))
    }

    /// One line for each failing task: its name, a tab, and its last error.
    pub(crate) fn failing_tasks(&self) -> Option<String> {
        let reported = self.progress.borrow();
        let progress = &reported.as_ref()?.progress;
        let failing = progress.log_problem.iter().map(|cause| (&"log", cause)).chain(&progress.failing);
        join_lines(failing.map(|(task, cause)| format!("{task}\t{cause}")))
    }

    /// The recovery point; on a follower, as last learned from the leader.
    pub(crate) fn recovery_point_ms(&self) -> Option<u64> {
        match self.summary() {
            Some(summary) => summary.recovery_point_ms,
            None => self.extent()?.recovery_point_ms,
        }
    }

    /// The earliest moment that a restore reaches; on a follower, as last learned from the leader.
    pub(crate) fn earliest_ms(&self) -> Option<u64> {
        match self.summary() {
            Some(summary) => summary.earliest_ms,
            None => self.extent()?.earliest_ms,
        }
    }
}

fn has_index_files(data_dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(data_dir) else { return false };
    entries.flatten().any(|entry| entry.file_name().to_str().and_then(FileId::of_index_name).is_some())
}

/// `None` if there are no lines.
fn join_lines(lines: impl Iterator<Item = String>) -> Option<String> {
    lines.reduce(|text, line| text + "\n" + &line)
}
