//! The health of a node's files and of their disk, whether the node runs or not.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use graven_net::tls::{self, Dates, UnixTime};
use graven_protocol::{StorageHealth, Usage};

use super::volume::{Hazard, Volume};
use crate::config::{NodeConfig, SyncMode};

/// Number of segment files that the log preallocates ahead of the active segment. One of these
/// files is a reserve for when the disk is full.
const PREPARED_SEGMENTS: u64 = 2;
/// Bytes that are preallocated in the file `cut`, in which startup saves the torn tail that it
/// truncates from the log.
const CUT_AREA_BYTES: u64 = 1 << 20;

/// Checks the node's files and the file system of its data directory. Reads from the disk, so it
/// can take long.
#[must_use]
pub fn place(config: &NodeConfig) -> StorageHealth {
    let disk = rustix::fs::statvfs(&config.data_dir).ok();
    let LeftOver { cut_files, cut_bytes, quarantined } = left_over(&config.data_dir);
    let ports = config.http.chain.iter().chain(&config.kafka.chain);
    StorageHealth {
        filesystem: filesystem(&Volume::of(&config.data_dir)),
        total_bytes: disk.as_ref().map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        free_bytes: disk.as_ref().map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
        reserve_bytes: config.wal.segment_bytes.saturating_mul(PREPARED_SEGMENTS),
        sync: sync_word(config.wal.sync).to_owned(),
        cut_files,
        cut_bytes,
        quarantined,
        readable_keys: readable_keys(ports.map(|files| files.key.as_path()).chain([config.tls.key.as_path()])),
    }
}

/// The value of `wal.sync` in `graven.toml`.
fn sync_word(mode: SyncMode) -> &'static str {
    match mode {
        SyncMode::Fdatasync => "fdatasync",
        SyncMode::Dsync => "dsync",
        SyncMode::Direct => "direct",
        SyncMode::None => "none",
    }
}

/// The files that startup and repairs have set aside.
#[derive(Debug, Default, PartialEq, Eq)]
struct LeftOver {
    /// Number of files with truncated log tails.
    cut_files: u64,
    cut_bytes: u64,
    /// Names of the quarantine directories.
    quarantined: Vec<String>,
}

fn left_over(dir: &Path) -> LeftOver {
    let mut found = LeftOver::default();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let len = entry.metadata().map_or(0, |meta| meta.len());
        // The file `cut` always exists and is preallocated. It counts as a saved log tail only if
        // it has grown beyond the preallocated size.
        let kept = match name.as_str() {
            "cut" => len.saturating_sub(CUT_AREA_BYTES),
            name if name.starts_with("cut-") => len,
            _ => 0,
        };
        if kept > 0 {
            found.cut_files += 1;
            found.cut_bytes += kept;
        } else if name.starts_with("quarantine") && !is_empty_directory(&entry.path()) {
            found.quarantined.push(name);
        }
    }

    found.quarantined.sort();
    found
}

/// Detects an empty quarantine directory. The repair of a deleted log segment leaves one behind,
/// because it has no damaged file to keep.
fn is_empty_directory(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

/// Returns the paths of the private key files that are accessible to every user of the host.
#[must_use]
pub fn readable_keys<'a>(keys: impl IntoIterator<Item = &'a Path>) -> Vec<String> {
    let is_readable = |key: &&Path| fs::metadata(key).is_ok_and(|meta| meta.permissions().mode() & 0o007 != 0);
    keys.into_iter().filter(is_readable).map(|key| key.display().to_string()).collect()
}

/// The earliest expiry date of the certificates in `file`, in RFC 3339 format. `None` if no
/// certificate can be read.
#[must_use]
pub fn expires(file: &Path) -> Option<String> {
    let reports = tls::check([file]).ok()?;
    reports.into_iter().map(|report| report.not_after).min().map(|at| at.to_string())
}

/// Like [`expires`], but considers only certificates whose renewal is overdue, and which the
/// authorities in `ca` need.
#[must_use]
pub fn expires_soon(file: &Path, ca: &Path) -> Option<String> {
    let inspected = tls::inspect([file, ca], tls::Leaves::Identities).ok()?.into_iter();
    let reports = inspected.filter(|one| one.report.file == file && !one.is_surplus).map(|one| one.report);
    let dates = reports.map(|report| Dates { not_before: report.not_before, not_after: report.not_after });
    dates.filter(|dates| dates.is_ending(UnixTime::now())).map(|dates| dates.not_after).min().map(|at| at.to_string())
}

/// The number of files that the process has open, and the limit on open files. `None` if the system
/// does not report these numbers.
#[must_use]
pub fn open_files(pid: u32) -> Option<Usage> {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
    let limit = limit.map(|limit| limit.parse().unwrap_or(u64::MAX))?;
    let used = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64;
    Some(Usage { used, limit })
}

/// The value of [`StorageHealth::filesystem`].
fn filesystem(volume: &Volume) -> String {
    let filesystem = volume.filesystem();
    match &volume.hazard {
        Some(Hazard::Memory(kind)) if *kind != filesystem => format!("{filesystem} on {kind}"),
        Some(Hazard::NoBarriers(_) | Hazard::IgnoredCache(_)) => format!("{filesystem} without flushes"),
        Some(Hazard::Memory(_)) | None => filesystem.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_put_aside_is_counted_and_the_log_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["0000000000000001.seg", "cut-0001", "cut-0002", "LOCK"] {
            fs::write(dir.path().join(name), b"12345").expect("written");
        }
        fs::write(dir.path().join("cut"), vec![0; 1 << 20]).expect("written");
        for name in ["quarantine-1", "quarantine-2"] {
            fs::create_dir(dir.path().join(name)).expect("made");
        }
        fs::write(dir.path().join("quarantine-1/0000000000000002.seg"), b"12345").expect("written");
        assert_eq!(
            left_over(dir.path()),
            LeftOver { cut_files: 2, cut_bytes: 10, quarantined: vec!["quarantine-1".to_owned()] }
        );
    }

    #[test]
    fn a_hazard_reaches_those_who_read_the_health() {
        for (hazard, is_in_memory, lacks_flushes) in [
            (None, false, false),
            (Some(Hazard::Memory("brd")), true, false),
            (Some(Hazard::NoBarriers("nobarrier")), false, true),
            (Some(Hazard::IgnoredCache("sda".to_owned())), false, true),
        ] {
            let filesystem = filesystem(&Volume { hazard, ..Volume::default() });
            let health = StorageHealth { filesystem, ..StorageHealth::default() };
            assert_eq!((health.is_in_memory(), health.lacks_flushes()), (is_in_memory, lacks_flushes), "{health:?}");
        }
    }

    #[test]
    fn keys_that_others_may_read_are_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = dir.path().join("node.key");
        fs::write(&key, b"secret").expect("written");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).expect("set");
        assert!(readable_keys([key.as_path()]).is_empty());
        fs::set_permissions(&key, fs::Permissions::from_mode(0o604)).expect("set");
        assert_eq!(readable_keys([key.as_path()]), [key.display().to_string()]);
    }

    #[test]
    fn this_process_has_files_open_and_a_limit() {
        let usage = open_files(std::process::id());
        assert!(usage.is_none_or(|usage| usage.used > 2 && usage.used <= usage.limit), "{usage:?}");
    }
}
