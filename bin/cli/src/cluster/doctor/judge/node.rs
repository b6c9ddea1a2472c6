//! Findings about one node: from its health report, and from its files.

use graven_net::client::{NodeState, NodeStatus};
use graven_node::internals::RECENT_ELECTIONS;

use super::super::facts::{CertificateState, Damaged, FileFacts, LogCondition, NodeFacts, StartBlocker};
use super::{Findings, Growth, Level};
use crate::cluster::status::number_of;
use crate::nodes::start::MIXED_UP;
use crate::out::human_size;

pub(super) fn judge_node(status: &NodeStatus, node: &NodeFacts, found: &mut Findings) {
    let name = status.name.as_str();
    let health = &node.health;

    if let Some(place) = &health.place {
        // Cap the estimated growth at the size of the node's log and archive. When retention
        // deletes old records, a node writes far more than it keeps.
        let archived = number_of(status, "archive_bytes").unwrap_or(0);
        let kept = status.bytes.map_or(u64::MAX, |log| log + archived);
        found.place(name, place, Some(Growth { bytes: health.written_bytes.min(kept), ms: health.uptime_ms }));
    }

    let stall = match status.disk_stalled_ms {
        Some(ms @ STALLED_MS..) if status.state != Some(NodeState::DiskFull) => {
            Some(format!("a write has been waiting for its disk for {ms} ms"))
        }
        _ => health.place.is_none().then(|| "its disk did not answer within half a second".to_owned()),
    };
    if let Some(what) = stall {
        let advice = "check the disk (dmesg, iostat); `graven transfer` moves the leadership to another node";
        found.add(Level::Warning, "disk_stalled", Some(name), what, advice);
    }

    found.syncs(name, &health.syncs);
    found.open_files(name, health.open_files);
    let socket = &health.socket;
    if socket.receive < socket.wanted || socket.send < socket.wanted {
        let what = format!(
            "the kernel gave its socket for peers {} to receive and {} to send instead of {}: bursts lose packets",
            human_size(socket.receive),
            human_size(socket.send),
            human_size(socket.wanted)
        );
        // Advises raising only the sysctl that is too low. The other sysctl may already be larger
        // than graven needs, and must not be lowered.
        let limits = [("rmem_max", socket.receive), ("wmem_max", socket.send)];
        let small = limits.iter().filter(|(_, granted)| *granted < socket.wanted);
        let raise: String = small.map(|(key, _)| format!(" net.core.{key}={}", socket.wanted)).collect();
        let advice = format!("sysctl -w{raise}, then restart it");
        found.add(Level::Warning, "socket_buffers", Some(name), what, advice);
    }

    if let Some(elections @ ELECTIONS_MIN..) = number_of(status, RECENT_ELECTIONS) {
        let what = format!("it has won {elections} elections within an hour");
        let advice =
            "look for pauses of the hosts, disks and network of its peers; or raise raft.election_ms on all nodes";
        found.add(Level::Warning, "elections", Some(name), what, advice);
    }
}

pub(super) fn judge_files(files: &FileFacts, now_ms: u64, found: &mut Findings) {
    let name = files.name.as_str();
    let node = Some(name);
    judge_log(files, found);
    if let Some(denied) = &files.denied_to_owner {
        found.add(Level::Warning, "unreadable", node, &denied.what, &denied.advice);
    }

    found.place(name, &files.place, None);
    if let Some(syncs) = &files.syncs {
        found.syncs(name, syncs);
    }

    let renew = format!("make a new one with `graven certs renew {name} --dir DIR`");
    match &files.certificate {
        CertificateState::Usable => {}
        // The recovery replaces the certificates too.
        _ if matches!(files.log, LogCondition::InterruptedRecovery { .. }) => {}
        CertificateState::Incomplete(what) => {
            found.add(Level::Warning, "certificate", node, what, super::COPY_CERTIFICATE)
        }
        CertificateState::Unusable { what, remedy } => found.add(Level::Error, "certificate", node, what, remedy),
    }
    found.credentials(node, name, &files.credentials, now_ms, &renew);
    found.open_files(name, files.open_files);
}

/// Reports the state of the node's log, and any reason why the node must not start.
fn judge_log(files: &FileFacts, found: &mut Findings) {
    let node = Some(files.name.as_str());
    let start =
        format!("`graven start --config {}` prints the commands that put a new node in its place", files.config);

    match &files.barred {
        Some(StartBlocker::Diverged(why)) => {
            let advice = format!(
                "leave it stopped, keep {}, and see \"Divergence\" in docs/operate/operations.md; {start}",
                files.data_dir
            );
            found.add(Level::Error, "diverged", node, why, advice);
        }
        Some(StartBlocker::InDoubt(why)) => {
            let advice = format!("leave it stopped, and keep {}; {start}", files.data_dir);
            found.add(Level::Error, "vote_in_doubt", node, why, advice);
        }
        None => {}
    }

    match &files.log {
        LogCondition::Running => {}
        // Do not advise starting the node, because an earlier finding says that the node must not
        // start.
        LogCondition::Whole { .. } if files.barred.is_some() => {}
        LogCondition::Whole { torn_bytes } => {
            let start = format!("graven start --config {}", files.config);
            found.add(Level::Note, "not_running", node, "it is stopped, and its log is undamaged", start);
            if *torn_bytes > 0 {
                let what = format!("its log ends with an unfinished write of {torn_bytes} bytes");
                found.add(Level::Note, "torn", node, what, "nothing: the next start cuts it off and keeps a copy");
            }
        }
        LogCondition::Damaged(damage) => {
            for Damaged { what, next } in damage {
                let next = if files.barred.is_some() {
                    "nothing: see the finding that keeps this node from starting"
                } else {
                    next
                };
                found.add(Level::Error, "damaged", node, format!("{}: {what}", files.data_dir), next);
            }
        }
        LogCondition::NotOurs(what) => {
            let advice = format!("check that its disk is mounted, and {MIXED_UP}; if its data is lost, {start}");
            found.add(Level::Error, "data_directory", node, format!("{}: {what}", files.data_dir), advice);
        }
        LogCondition::Newer(what) => {
            let what = format!("{}: {what}", files.data_dir);
            found.add(Level::Error, "newer_format", node, what, "start it with the newer graven");
        }
        LogCondition::InterruptedRecovery { remedy } => {
            found.add(Level::Error, "unreadable", node, "a recovery was interrupted", remedy);
        }
        LogCondition::Denied(denied) => found.add(Level::Error, "unreadable", node, &denied.what, &denied.advice),
        LogCondition::Unreadable(what) => {
            let advice = "check the permissions, and the disk (dmesg, SMART)";
            found.add(Level::Error, "unreadable", node, format!("{}: {what}", files.data_dir), advice);
        }
    }
}

/// A node that wins this many elections within an hour causes a warning. A cluster's first start
/// plus a single crash stay below this threshold.
const ELECTIONS_MIN: u64 = 3;
/// A disk is reported as stalled if a write has waited this long to be synced. The node's `/readyz`
/// fails at the same threshold.
const STALLED_MS: u64 = 5000;
