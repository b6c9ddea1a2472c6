//! The part of the verdict that says whether syncs reach stable storage, as far as the kernel
//! shows it. The first row that applies decides:
//!
//! | evidence | `durability` |
//! |---|---|
//! | the file system is in memory | `implausible` |
//! | barriers are off, and the drive does not report a write-through cache | `implausible` |
//! | syncs are faster than any disk's | `implausible` |
//! | the drive reports a write-through cache | `plausible` |
//! | a write-back cache completes a flush for at least every second sync | `plausible` |
//! | a write-back cache completes fewer | `implausible` |
//! | none | `doubtful` |
//!
//! No row shows that a drive does what it reports. That takes `graven bench cut`.

use std::path::Path;

use super::drives::CacheMode;
use crate::bench::place::Place;

/// A sync rate (per second) that is too high for any disk that really makes writes durable.
pub(super) const TOO_GOOD: f64 = 100_000.0;
/// Mount options with which a sync sends no flush.
const NO_BARRIERS: [&str; 5] = ["nobarrier", "barrier=0", "fsync_mode=nobarrier", "volatile", "fsync=volatile"];
/// File systems that flush the drive for each `fdatasync`. Others may use forced writes instead, or
/// further drives.
const FLUSHING: [&str; 4] = ["ext3", "ext4", "xfs", "btrfs"];

/// What the kernel has reported about the drives.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Evidence {
    pub(super) cache_mode: Option<CacheMode>,
    pub(super) flushes: Option<FlushCount>,
}

/// The flushes that the drives completed during some syncs, including those of other programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlushCount {
    pub(super) flushes: u64,
    pub(super) syncs: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    Memory,
    NoBarriers,
    TooFast,
    WriteThrough,
    Flushed(FlushCount),
    Unflushed(FlushCount),
    Untested,
}

impl Durability {
    pub(super) fn of(place: &Place, evidence: Evidence, syncs_per_second: f64) -> Durability {
        let has_no_barriers = place.mount_options.split(',').any(|option| NO_BARRIERS.contains(&option));
        let flushes = evidence.flushes.filter(|_| FLUSHING.contains(&place.filesystem.as_str()));

        match (evidence.cache_mode, flushes) {
            _ if place.is_memory() => Durability::Memory,
            (None | Some(CacheMode::WriteBack), _) if has_no_barriers => Durability::NoBarriers,
            _ if syncs_per_second > TOO_GOOD => Durability::TooFast,
            _ if place.is_remote() => Durability::Untested,
            (Some(CacheMode::WriteThrough), _) => Durability::WriteThrough,
            (Some(CacheMode::WriteBack), Some(count)) if 2 * count.flushes >= count.syncs => Durability::Flushed(count),
            (Some(CacheMode::WriteBack), Some(count)) => Durability::Unflushed(count),
            (Some(CacheMode::WriteBack), None) | (None, _) => Durability::Untested,
        }
    }

    pub(super) fn is_implausible(self) -> bool {
        matches!(self, Durability::Memory | Durability::NoBarriers | Durability::TooFast | Durability::Unflushed(_))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            _ if self.is_implausible() => "implausible",
            Durability::Untested => "doubtful",
            _ => "plausible",
        }
    }

    pub(super) fn basis(self) -> &'static str {
        match self {
            Durability::Memory => "memory",
            Durability::NoBarriers => "no_barriers",
            Durability::TooFast => "too_fast",
            Durability::WriteThrough => "write_through",
            Durability::Flushed(_) => "flushes",
            Durability::Unflushed(_) => "no_flushes",
            Durability::Untested => "untested",
        }
    }

    /// The finding, and the commands that test `dir` with the sync method `wal_sync`.
    pub(super) fn lines(self, dir: &Path, wal_sync: &str) -> Vec<String> {
        let finding = match self {
            Durability::Memory => return vec!["This is memory and no disk: a power cut loses all records.".to_owned()],
            Durability::NoBarriers => {
                "The mount options turn flushes off, so a power cut can lose synced records.".to_owned()
            }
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
        };

        let dir = word_for_ssh(&dir.display().to_string());
        let sync = if wal_sync == "fdatasync" { String::new() } else { format!(" --sync {wal_sync}") };
        vec![
            finding,
            "To test that, run the first command on a second machine, cut this HOST's power, and then run the other:"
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
    use super::CacheMode::{WriteBack, WriteThrough};
    use super::*;

    #[test]
    fn the_kernels_evidence_decides_and_not_the_speed() {
        for (filesystem, options, cache_mode, flushes, rate, expected) in [
            ("ext4", "rw", Some(WriteBack), Some(64), 30_000.0, ["plausible", "flushes"]),
            ("ext4", "rw", Some(WriteBack), Some(3), 90.0, ["implausible", "no_flushes"]),
            ("ext4", "rw", Some(WriteBack), None, 900.0, ["doubtful", "untested"]),
            ("ext4", "rw", Some(WriteBack), Some(64), 200_000.0, ["implausible", "too_fast"]),
            ("xfs", "rw", Some(WriteThrough), Some(0), 30_000.0, ["plausible", "write_through"]),
            ("ext4", "rw,nobarrier", Some(WriteBack), Some(64), 900.0, ["implausible", "no_barriers"]),
            ("ext4", "rw,nobarrier", Some(WriteThrough), Some(0), 900.0, ["plausible", "write_through"]),
            ("f2fs", "rw", Some(WriteBack), Some(0), 900.0, ["doubtful", "untested"]),
            ("overlay", "rw", None, None, 900.0, ["doubtful", "untested"]),
            ("fuseblk", "rw", Some(WriteThrough), None, 900.0, ["doubtful", "untested"]),
            ("tmpfs", "rw", None, None, 900.0, ["implausible", "memory"]),
        ] {
            let evidence = Evidence { cache_mode, flushes: flushes.map(|flushes| FlushCount { flushes, syncs: 64 }) };
            let durability = Durability::of(&Place::mounted(filesystem, options), evidence, rate);
            assert_eq!([durability.name(), durability.basis()], expected, "{filesystem} {options} {evidence:?}");
        }
    }

    #[test]
    fn the_commands_to_type_have_the_directory_and_the_method() {
        let lines = Durability::Untested.lines(Path::new("/my disk"), "direct");
        assert_eq!(lines[2], r"  ssh HOST graven bench cut write --dir ''\''/my disk'\''' --sync direct >acks");
        assert_eq!(
            Durability::Untested.lines(Path::new("/d"), "fdatasync")[2],
            "  ssh HOST graven bench cut write --dir /d >acks"
        );
    }
}
