//! Derives the findings of `graven doctor` from the collected data, without any I/O.
//!
//! The codes and their levels are listed under "Doctor" in `docs/operate/operations.md`.

mod cluster;
mod inventory;
mod machine;
mod network;
mod node;
mod settings;
mod slow_disks;
mod space;
mod tables;

use graven_net::open_files;
use graven_node::internals::is_remote;
use graven_protocol::{StorageHealth, SyncHealth, Usage};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::facts::{Credentials, Facts};
use crate::out::human_size;

/// Severity of a finding. The variants are ordered from most to least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Error,
    Warning,
    Note,
}

impl Level {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Level::Error => "error",
            Level::Warning => "warning",
            Level::Note => "note",
        }
    }
}

/// A problem that `graven doctor` reports, with advice on what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    pub(super) code: &'static str,
    /// The affected node; `None` for the cluster or this host.
    pub(super) node: Option<String>,
    pub(super) what: String,
    #[serde(rename = "do")]
    pub(super) advice: String,
}

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut found = Findings::default();
    if let Some(cluster) = &facts.cluster {
        cluster::judge(cluster, facts.now_ms, &mut found);
        inventory::judge(&cluster.shortfalls, &mut found);
        inventory::judge_checkpoints(&cluster.without_checkpoint, &mut found);
        machine::judge(&cluster.status.nodes, &mut found);
        tables::judge(&cluster.tables, &mut found);
        space::judge(cluster, &mut found);
    }
    if let Some(files) = &facts.files {
        node::judge_files(files, facts.now_ms, &mut found);
    }
    let mut findings = found.findings;
    findings.sort_by(|a, b| (a.level, &a.node, a.code).cmp(&(b.level, &b.node, b.code)));
    findings
}

/// The exit status of `graven doctor`: 0 without errors. If errors of several kinds were found, the
/// kind listed first in `KINDS` decides.
pub(super) fn exit_code(findings: &[Finding]) -> u8 {
    const KINDS: [(u8, &[&str]); 4] = [
        (6, &["damaged", "diverged", "vote_in_doubt", "no_copy"]),
        (3, &["no_leader", "cannot_commit", "unreachable", "disk_stalled", "machine_failed", "machine_stuck"]),
        (5, &["certificate", "certificate_refused", "disowned"]),
        (4, &["disk_full", "disk_space", "no_room"]),
    ];
    let errors: Vec<&Finding> = findings.iter().filter(|finding| finding.level == Level::Error).collect();
    let of_kind = |codes: &[&str]| errors.iter().any(|finding| codes.contains(&finding.code));
    match KINDS.iter().find(|(_, codes)| of_kind(codes)) {
        Some((status, _)) => *status,
        // Errors that are not in `KINDS` count as configuration errors, with exit status 2.
        None => u8::from(!errors.is_empty()) * 2,
    }
}

/// The growth of a node's data: `bytes` were added in `ms` milliseconds.
struct Growth {
    bytes: u64,
    ms: u64,
}

#[derive(Debug, Default)]
struct Findings {
    findings: Vec<Finding>,
}

impl Findings {
    fn add(
        &mut self,
        level: Level,
        code: &'static str,
        node: Option<&str>,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) {
        let node = node.map(str::to_owned);
        self.findings.push(Finding { level, code, node, what: what.into(), advice: advice.into() });
    }

    /// Adds an error if the certificate has expired, or a warning if it expires within `near_days`.
    fn certificate(
        &mut self,
        node: Option<&str>,
        certificate: &str,
        expires: Option<&str>,
        near_days: i64,
        now_ms: u64,
        advice: &str,
    ) {
        let Some(at) = expires else { return };
        let Ok(expires) = OffsetDateTime::parse(at, &Rfc3339) else { return };
        let left = expires.unix_timestamp() - i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
        if left < 0 {
            self.add(Level::Error, "certificate", node, format!("{certificate} expired at {at}"), advice);
        } else if left < near_days * DAY_SECONDS {
            let what = format!("{certificate} expires in {} days, at {at}", left / DAY_SECONDS);
            self.add(Level::Warning, "certificate", node, what, advice);
        }
    }

    /// Adds a note if the certificate authority's certificate expires soon or has expired. This
    /// finding is only a note, because nodes and clients do not check the authority's own dates.
    fn authority(&mut self, node: Option<&str>, expires: Option<&str>, now_ms: u64) {
        let mut near = Findings::default();
        let advice = "nothing for graven; other programs that verify nodes by ca.crt may refuse them from then on";
        near.certificate(node, "the authority's certificate", expires, NEAR_DAYS, now_ms, advice);
        self.findings.extend(near.findings.into_iter().map(|finding| Finding { level: Level::Note, ..finding }));
    }

    fn readable_keys(&mut self, node: Option<&str>, keys: &[String]) {
        for key in keys {
            let what = format!("every user of the host can read {key}, and use the certificate with it");
            let advice = format!("chmod 600 {key}, and make a new certificate if another user may have read it");
            self.add(Level::Warning, "readable_keys", node, what, advice);
        }
    }

    fn credentials(&mut self, node: Option<&str>, holder: &str, own: &Credentials, now_ms: u64, renew: &str) {
        let certificate = format!("the certificate of {holder}");
        self.certificate(node, &certificate, own.certificate_expires.as_deref(), NEAR_DAYS, now_ms, renew);
        self.authority(node, own.ca_expires.as_deref(), now_ms);
        self.readable_keys(node, &own.readable_keys);
    }

    fn place(&mut self, name: &str, place: &StorageHealth, growth: Option<Growth>) {
        let node = Some(name);
        let filesystem = &place.filesystem;
        if place.is_in_memory() {
            let what = format!("its data directory is in memory ({filesystem}): a power failure loses all of it");
            self.add(Level::Error, "memory_disk", node, what, "put data_dir on a disk, by replacing the node");
        } else if place.lacks_flushes() {
            let what = format!("its data directory is on {filesystem}: a power failure can lose acknowledged records");
            let advice = "turn the write barriers on again; `graven bench fsync --dir DATA_DIR` on its host names the \
                mount option or the device";
            self.add(Level::Error, "no_sync", node, what, advice);
        } else if is_remote(filesystem) {
            let what =
                format!("its data directory is on {filesystem}: whether a sync reaches a disk is up to the server");
            self.add(Level::Warning, "network_disk", node, what, "put data_dir on a local disk, by replacing the node");
        }

        if place.sync == "none" {
            let what = "wal.sync is \"none\": a power failure loses acknowledged records";
            let advice = "remove wal.sync and wal.unsafe_no_sync from its graven.toml, and restart it";
            self.add(Level::Error, "no_sync", node, what, advice);
        }

        self.space(name, place, growth);
        self.readable_keys(node, &place.readable_keys);
        if !place.quarantined.is_empty() {
            let what = format!(
                "damaged files, or old segments that a copy had kept, were moved to {}",
                place.quarantined.join(", ")
            );
            let advice = "unless the node's files were copied, check the disk (dmesg, SMART); remove the directory when \
                the node has all records that you expect";
            self.add(Level::Warning, "quarantine", node, what, advice);
        }
        if place.cut_files > 0 {
            let what =
                format!("{} cut files hold {} of unfinished writes", place.cut_files, human_size(place.cut_bytes));
            let advice = "they may be removed: this node has never acknowledged anything in them";
            self.add(Level::Note, "cut_files", node, what, advice);
        }
    }

    fn space(&mut self, name: &str, place: &StorageHealth, growth: Option<Growth>) {
        if place.total_bytes == 0 {
            return;
        }

        let free = place.free_bytes;
        let node = Some(name);
        let advice = "enlarge the file system, remove other files from it (never from the data directory), or see `graven space`";
        let left = format!("{} of {} are free", human_size(free), human_size(place.total_bytes));
        if free < place.reserve_bytes {
            let what = format!("{left}, the log's next segments need {}", human_size(place.reserve_bytes));
            self.add(Level::Error, "disk_space", node, what, advice);
            return;
        }

        let hours = growth.filter(|growth| growth.ms >= GROWTH_SEEN_MS && growth.bytes > 0).map(|growth| {
            let hours = u128::from(free) * u128::from(growth.ms) / u128::from(growth.bytes) / 3_600_000;
            u64::try_from(hours).unwrap_or(u64::MAX)
        });
        if let Some(hours) = hours.filter(|hours| *hours < SPACE_HOURS) {
            let what = format!("{left}, enough for {hours} hours of growth at the average rate since its start");
            self.add(Level::Warning, "disk_space", node, what, advice);
        } else if free < place.total_bytes / SPACE_PART {
            self.add(Level::Warning, "disk_space", node, left, advice);
        }
    }

    fn syncs(&mut self, name: &str, syncs: &SyncHealth) {
        let is_always_slow = syncs.count >= SYNCS_FOR_MEDIAN && syncs.p50_us >= SLOW_SYNC_US;
        let is_often_slow = syncs.count >= SYNCS_FOR_P99 && syncs.p99_us >= SLOW_SYNC_US;
        if is_always_slow || is_often_slow {
            let [p50, p99, max] = [syncs.p50_us, syncs.p99_us, syncs.max_us].map(|us| us as f64 / 1000.0);
            let what = format!(
                "1 of 100 syncs takes {p99:.1} ms or longer (half of them {p50:.1} ms, the longest of {} took {max:.1} ms)",
                syncs.count
            );
            let advice = "see what else uses the disk; `graven bench fsync --dir DIR` measures what it can do";
            self.add(Level::Warning, "slow_sync", Some(name), what, advice);
        }
    }

    fn open_files(&mut self, name: &str, open: Option<Usage>) {
        let is_short = |open: &Usage| open.used >= open_files::http_max(open.limit);
        let Some(open) = open.filter(|open| open.limit < FILES_MIN || is_short(open)) else { return };

        let what = format!("the process has {} files open, and its limit is {}", open.used, open.limit);
        let wanted = FILES_WANTED.max(open.limit.saturating_mul(2));
        let advice = format!("raise the limit to {wanted} (LimitNOFILE in its unit, ulimit -n), and restart it");
        self.add(Level::Warning, "open_files", Some(name), what, advice);
    }
}

/// Tells the user how to install a new node certificate.
const COPY_CERTIFICATE: &str = "copy the new node.key and then node.crt to the node's directory, and `chown` them to its user; it loads them without a restart (docs/install/certificates.md)";
const DAY_SECONDS: i64 = 86_400;
/// A certificate is reported at most this many days before it expires.
const NEAR_DAYS: i64 = 30;
/// Minimum uptime before a node's write rate is used to predict when its disk will be full.
const GROWTH_SEEN_MS: u64 = 600_000;
/// A warning is given if the free disk space lasts fewer hours than this at the node's write rate.
const SPACE_HOURS: u64 = 24;
/// A warning is given if less than `1 / SPACE_PART` of the file system is free, because such a file
/// system is slow and will soon be full.
const SPACE_PART: u64 = 20;
/// The p99 sync latency that causes a warning: a third of the default minimum election timeout.
/// `graven bench fsync` and the alert `GravenSlowSyncs` have the same limit.
pub(crate) const SLOW_SYNC_US: u64 = 50_000;
/// Minimum numbers of timed syncs for judging the median and the p99 of the sync latency. With
/// fewer, one slow sync would decide the result.
const SYNCS_FOR_MEDIAN: u64 = 3;
const SYNCS_FOR_P99: u64 = 200;
/// An open-file limit below this causes a warning. This value is the default of most shells, and is
/// enough for a node with a few clients.
const FILES_MIN: u64 = 1024;
/// The recommended open-file limit, as in the systemd unit `dist/graven@.service`.
const FILES_WANTED: u64 = 65_536;

#[cfg(test)]
mod tests;
