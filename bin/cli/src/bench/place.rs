//! The benchmarks' words about the place where they run: the directory's volume, and the machine.

use std::fs;

use graven_node::internals::{CacheMode, Hazard, Volume, is_remote};
use serde_json::{Value, json};

const UNKNOWN: &str = "unknown";

/// The file system, its device and options, and the drives with their write cache.
pub(super) fn describe(volume: &Volume) -> String {
    let Some(mount) = &volume.mount else { return "the kernel does not name this directory's mount".to_owned() };
    let drives = volume.drives.names().join(" ");
    let drives = if drives.is_empty() { UNKNOWN } else { &drives };
    format!(
        "{} on {} ({}), drives: {drives}, write cache: {}",
        mount.filesystem,
        mount.source,
        mount.options,
        write_cache(volume)
    )
}

/// The same as [`describe`], for `--json`.
pub(super) fn json(volume: &Volume) -> Value {
    json!({
        "filesystem": volume.filesystem(),
        "device": volume.mount.as_ref().map_or(UNKNOWN, |mount| &mount.source),
        "mount_options": volume.mount.as_ref().map_or(UNKNOWN, |mount| &mount.options),
        "drives": volume.drives.names(),
        "write_cache": write_cache(volume),
    })
}

fn write_cache(volume: &Volume) -> &'static str {
    match volume.drives.cache_mode() {
        Some(CacheMode::WriteBack | CacheMode::Mixed) => "write back",
        Some(CacheMode::WriteThrough) => "write through",
        None => UNKNOWN,
    }
}

/// Warnings for a volume on which a sync may not reach a local disk.
pub(super) fn warnings(volume: &Volume) -> Vec<String> {
    let mut warnings = Vec::from_iter(volume.hazard.as_ref().map(hazard_warning));

    let remote = Some(&volume.storing_filesystem).filter(|filesystem| is_remote(filesystem));
    if let Some(filesystem) = remote.or(volume.drives.remote_backing.as_ref()) {
        warnings.push(format!("the data is on {filesystem}: whether a sync reaches a disk is up to the server"));
    }
    if volume.filesystem() == "overlay" {
        let warning = "this directory is on an overlay file system: the figures include this layer; a data directory \
            belongs on its own volume";
        warnings.push(warning.to_owned());
    }
    warnings
}

fn hazard_warning(hazard: &Hazard) -> String {
    match hazard {
        Hazard::Memory(_) => {
            format!("{hazard}: a power failure loses all of it; name a directory on a disk with --dir")
        }
        _ => format!("{hazard}: a power failure can lose synced data, although a reset may not"),
    }
}

/// Returns a warning if the load average exceeds the number of cores. On such a busy machine, the
/// benchmark would wait for a CPU after each sync.
pub(super) fn busy() -> Option<String> {
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    let load: f64 = load.split(' ').next()?.parse().ok()?;
    let cores = std::thread::available_parallelism().ok()?.get();
    (load > cores as f64)
        .then(|| format!("this machine is busy (load {load} on {cores} cores): other processes slow the disk down"))
}
