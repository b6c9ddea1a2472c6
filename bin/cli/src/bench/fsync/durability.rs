//! The part of the verdict that says whether syncs reach stable storage, as far as the kernel
//! shows it. The first row that applies decides:
//!
//! | evidence | `durability` |
//! |---|---|
//! | a [`Hazard`]: the data is in memory, or a volatile cache can get no flushes | `implausible` |
//! | syncs are faster than any disk's | `implausible` |
//! | all drives report a write-through cache | `plausible` |
//! | a write-back cache completes a flush for at least every second sync | `plausible` |
//! | all drives have write-back caches, and complete fewer | `implausible` |
//! | none | `doubtful` |
//!
//! No row shows that a drive does what it reports. That takes `graven bench cut`.

use std::path::Path;

use graven_node::internals::{CacheMode, Hazard, Volume, is_remote};

/// A sync rate (per second) that is too high for any disk that really makes writes durable.
pub(super) const TOO_GOOD: f64 = 100_000.0;
/// File systems that flush the drive for each `fdatasync`. Others may use forced writes instead, or
/// further drives.
const FLUSHING: [&str; 4] = ["ext3", "ext4", "xfs", "btrfs"];

/// What the kernel has reported about a directory.
#[derive(Debug)]
pub(super) struct Evidence<'a> {
    /// The type of the file system that stores the data.
    filesystem: &'a str,
    hazard: Option<Hazard>,
    cache_mode: Option<CacheMode>,
    flushes: Option<FlushCount>,
}

impl Evidence<'_> {
    pub(super) fn of(volume: &Volume, flushes: Option<FlushCount>) -> Evidence<'_> {
        let hazard = volume.hazard.clone();
        Evidence { filesystem: &volume.storing_filesystem, hazard, cache_mode: volume.drives.cache_mode(), flushes }
    }
}

/// The flushes that the drives completed during some syncs, including those of other programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlushCount {
    pub(super) flushes: u64,
    pub(super) syncs: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Durability {
    Hazard(Hazard),
    TooFast,
    WriteThrough,
    Flushed(FlushCount),
    Unflushed(FlushCount),
    Untested,
}

impl Durability {
    pub(super) fn of(evidence: Evidence<'_>, syncs_per_second: f64) -> Durability {
        if let Some(hazard) = evidence.hazard {
            return Durability::Hazard(hazard);
        }

        let flushes = evidence.flushes.filter(|_| FLUSHING.contains(&evidence.filesystem));
        match (evidence.cache_mode, flushes) {
            _ if syncs_per_second > TOO_GOOD => Durability::TooFast,
            _ if is_remote(evidence.filesystem) => Durability::Untested,
            (Some(CacheMode::WriteThrough), _) => Durability::WriteThrough,
            (Some(_), Some(count)) if 2 * count.flushes >= count.syncs => Durability::Flushed(count),
            (Some(CacheMode::WriteBack), Some(count)) => Durability::Unflushed(count),
            // Among mixed drives, one without a volatile cache may receive all synced writes.
            _ => Durability::Untested,
        }
    }

    pub(super) fn is_implausible(&self) -> bool {
        matches!(self, Durability::Hazard(_) | Durability::TooFast | Durability::Unflushed(_))
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            _ if self.is_implausible() => "implausible",
            Durability::Untested => "doubtful",
            _ => "plausible",
        }
    }

    pub(super) fn basis(&self) -> &'static str {
        match self {
            Durability::Hazard(Hazard::Memory(_)) => "memory",
            Durability::Hazard(Hazard::NoBarriers(_)) => "no_barriers",
            Durability::Hazard(Hazard::IgnoredCache(_)) | Durability::Unflushed(_) => "no_flushes",
            Durability::TooFast => "too_fast",
            Durability::WriteThrough => "write_through",
            Durability::Flushed(_) => "flushes",
            Durability::Untested => "untested",
        }
    }

    pub(super) fn finding(&self) -> String {
        match self {
            Durability::Hazard(Hazard::Memory(kind)) => {
                format!("This is memory ({kind}) and no disk: a power cut loses all records.")
            }
            Durability::Hazard(hazard) => format!("A power cut can lose synced records: {hazard}."),
            Durability::TooFast => "The disk seems to lie: no real sync is this fast.".to_owned(),
            Durability::WriteThrough => {
                "The drive reports no volatile cache, and so gets no flushes. Whether that is true is untested."
                    .to_owned()
            }
            Durability::Flushed(FlushCount { flushes, syncs }) => {
                format!(
                    "The drive completed {flushes} flushes during {syncs} syncs. Whether it obeys them is untested."
                )
            }
            Durability::Unflushed(FlushCount { flushes, syncs }) => format!(
                "The drive has a volatile cache, but got only {flushes} flushes during {syncs} syncs: a power \
                 cut can lose synced records."
            ),
            Durability::Untested => {
                "Durability is untested: the kernel does not show whether these syncs reach a drive.".to_owned()
            }
        }
    }

    /// The commands that test `dir` with the sync method `wal_sync`. Memory needs no test.
    pub(super) fn how_to_test(&self, dir: &Path, wal_sync: &str) -> Vec<String> {
        if let Durability::Hazard(Hazard::Memory(_)) = self {
            return Vec::new();
        }

        let dir = word_for_ssh(&dir.display().to_string());
        let sync = if wal_sync == "fdatasync" { String::new() } else { format!(" --sync {wal_sync}") };
        vec![
            "To test durability, run the first command on a second machine, cut HOST's power, and then run the other:"
                .to_owned(),
            format!("  ssh HOST graven bench cut write --dir {dir}{sync} >acks"),
            format!("  ssh HOST graven bench cut verify --dir {dir} <acks"),
        ]
    }
}

/// Quotes `text` for two shells, the local one and that of ssh, unless it needs no quotes.
fn word_for_ssh(text: &str) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    if text.chars().all(|c| c.is_alphanumeric() || "/._-+:@".contains(c)) {
        text.to_owned()
    } else {
        quoted(&quoted(text))
    }
}

#[cfg(test)]
mod tests {
    use super::CacheMode::{Mixed, WriteBack, WriteThrough};
    use super::*;

    #[test]
    fn the_kernels_evidence_decides_and_not_the_speed() {
        let no_barriers = Some(Hazard::NoBarriers("nobarrier"));
        let ignored_cache = Some(Hazard::IgnoredCache("sda".to_owned()));
        for (filesystem, hazard, cache_mode, flushes, rate, expected) in [
            ("ext4", None, Some(WriteBack), Some(64), 30_000.0, ["plausible", "flushes"]),
            ("ext4", None, Some(WriteBack), Some(3), 90.0, ["implausible", "no_flushes"]),
            ("ext4", None, Some(WriteBack), None, 900.0, ["doubtful", "untested"]),
            ("ext4", None, Some(WriteBack), Some(64), 200_000.0, ["implausible", "too_fast"]),
            ("ext4", None, Some(Mixed), Some(64), 900.0, ["plausible", "flushes"]),
            ("ext4", None, Some(Mixed), Some(0), 900.0, ["doubtful", "untested"]),
            ("ext4", None, None, Some(64), 900.0, ["doubtful", "untested"]),
            ("xfs", None, Some(WriteThrough), Some(0), 30_000.0, ["plausible", "write_through"]),
            ("ext4", no_barriers, Some(WriteBack), Some(64), 900.0, ["implausible", "no_barriers"]),
            ("ext4", ignored_cache, Some(WriteBack), None, 900.0, ["implausible", "no_flushes"]),
            ("f2fs", None, Some(WriteBack), Some(0), 900.0, ["doubtful", "untested"]),
            ("overlay", None, None, None, 900.0, ["doubtful", "untested"]),
            ("fuseblk", None, Some(WriteThrough), None, 900.0, ["doubtful", "untested"]),
            ("ext4", Some(Hazard::Memory("zram")), Some(WriteThrough), None, 900.0, ["implausible", "memory"]),
        ] {
            let flushes = flushes.map(|flushes| FlushCount { flushes, syncs: 64 });
            let durability = Durability::of(Evidence { filesystem, hazard, cache_mode, flushes }, rate);
            assert_eq!([durability.name(), durability.basis()], expected, "{filesystem} {cache_mode:?} {flushes:?}");
        }
    }

    #[test]
    fn the_commands_to_type_have_the_directory_and_the_method() {
        let lines = Durability::Untested.how_to_test(Path::new("/my disk"), "direct");
        assert_eq!(lines[1], r"  ssh HOST graven bench cut write --dir ''\''/my disk'\''' --sync direct >acks");
        assert_eq!(
            Durability::Untested.how_to_test(Path::new("/d"), "fdatasync")[1],
            "  ssh HOST graven bench cut write --dir /d >acks"
        );
    }
}
