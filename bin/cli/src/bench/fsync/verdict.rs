//! The conclusion of `graven bench fsync`: the rate of synced appends, the recommended value of
//! `wal.sync`, and whether syncs appear to really reach the disk.

use serde_json::{Value, json};

use super::place::Place;
use super::raw::Method;

/// A sync rate (per second) that is too high for any disk that really makes writes durable.
pub(super) const TOO_GOOD: f64 = 100_000.0;
/// A sync rate (per second) that an SSD reaches only if its write cache does not have to be
/// flushed.
const CACHED: f64 = 5_000.0;
/// The minimum speed-up over the default sync method for which another method is recommended. A
/// smaller gain may be measurement noise.
const CLEAR_GAIN: f64 = 1.15;

/// The measured sync rate of one sync method at one batch size.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) method: Method,
    pub(super) batch_bytes: usize,
    pub(super) syncs_per_second: f64,
}

#[derive(Debug)]
pub(super) struct Verdict {
    method: Method,
    /// The speed-up of the recommended sync method over the default method, as the geometric mean
    /// over all batch sizes.
    gain: f64,
    /// The recommended sync method's measurements at the smallest and the largest batch size.
    single: Sample,
    bulk: Sample,
    durability: Durability,
}

/// A guess, from the sync rate and the file system type, at whether syncs really make data durable.
/// Only a power failure test could prove that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Durability {
    Plausible,
    Cached,
    Remote,
    Implausible,
    Memory,
}

impl Verdict {
    /// Derives the benchmark's conclusion; `None` unless `log` has measurements of the default sync
    /// method.
    pub(super) fn of(place: &Place, log: &[Sample], raw: &[Sample]) -> Option<Verdict> {
        let samples = |method| log.iter().copied().filter(move |sample| sample.method == method);
        let (mut method, mut gain) = (Method::Fdatasync, 1.0);
        for other in [Method::Dsync, Method::DirectDsync] {
            let pairs = samples(other).zip(samples(Method::Fdatasync));
            let ratios: Vec<f64> =
                pairs.map(|(own, default)| own.syncs_per_second / default.syncs_per_second).collect();
            let mean = ratios.iter().product::<f64>().powf(1.0 / ratios.len().max(1) as f64);
            // Do not recommend a method that is faster for large batches but slower for single
            // appends (the first batch size).
            if mean >= CLEAR_GAIN && mean > gain && ratios[0] >= 1.0 {
                (method, gain) = (other, mean);
            }
        }
        let fastest = raw.iter().map(|sample| sample.syncs_per_second).fold(0.0, f64::max);
        let (single, bulk) = (samples(method).next()?, samples(method).next_back()?);
        Some(Verdict { method, gain, single, bulk, durability: Durability::of(place, fastest) })
    }

    fn bulk_mb_per_second(&self) -> f64 {
        self.bulk.syncs_per_second * self.bulk.batch_bytes as f64 / 1e6
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "synced_appends_per_second": self.single.syncs_per_second.round(),
            "bulk_mb_per_second": (self.bulk_mb_per_second() * 10.0).round() / 10.0,
            "wal_sync": self.method.setting(),
            "durability": self.durability.name_and_text().0,
        })
    }

    pub(super) fn text(&self) -> String {
        let percent = (self.gain - 1.0) * 100.0;
        let reason = match self.method {
            Method::Fdatasync => "the default; no other value is clearly faster".to_owned(),
            Method::DirectDsync => {
                format!("{percent:.0} % faster than the default, but recent records bypass the page cache")
            }
            _ => format!("{percent:.0} % faster than the default"),
        };
        format!(
            "\nverdict\n  This disk allows {:.0} synced appends a second, one after the other.\n  \
             Concurrent appends share their syncs, up to {:.0} MB/s.\n  \
             Choose wal.sync = \"{}\": {reason}.\n  {}.\n",
            self.single.syncs_per_second,
            self.bulk_mb_per_second(),
            self.method.setting().unwrap_or_default(),
            self.durability.name_and_text().1,
        )
    }
}

impl Durability {
    fn of(place: &Place, syncs_per_second: f64) -> Durability {
        let has_no_barriers = place.mount_options.split(',').any(|it| matches!(it, "nobarrier" | "barrier=0"));
        if place.is_memory() {
            Durability::Memory
        } else if syncs_per_second > TOO_GOOD {
            Durability::Implausible
        } else if place.is_remote() {
            Durability::Remote
        } else if syncs_per_second > CACHED || has_no_barriers {
            Durability::Cached
        } else {
            Durability::Plausible
        }
    }

    fn name_and_text(self) -> (&'static str, &'static str) {
        match self {
            Durability::Plausible => {
                ("plausible", "The disk does not seem to lie, but only a power cut can prove that")
            }
            Durability::Cached => (
                "doubtful",
                "The disk may lie: its syncs seem to end in a cache, which is safe only with power-loss protection",
            ),
            Durability::Remote => ("doubtful", "The disk may lie: a server decides whether a sync reaches it"),
            Durability::Implausible => ("implausible", "The disk seems to lie: no real sync is this fast"),
            Durability::Memory => ("implausible", "This is memory and no disk: a power cut loses all records"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(filesystem: &str, options: &str) -> Place {
        let (device, write_cache) = Default::default();
        Place { filesystem: filesystem.to_owned(), device, mount_options: options.to_owned(), write_cache }
    }

    /// Returns the verdict if direct I/O reaches the sync rates `direct` for small and large
    /// batches, while the default method reaches 1,000 and 100 syncs per second.
    fn verdict(direct: [f64; 2]) -> Value {
        let samples = |method, [single, bulk]: [f64; 2]| {
            [(512, single), (1_000_000, bulk)].map(|(batch_bytes, syncs_per_second)| Sample {
                method,
                batch_bytes,
                syncs_per_second,
            })
        };
        let log = [samples(Method::Fdatasync, [1000.0, 100.0]), samples(Method::DirectDsync, direct)].concat();
        Verdict::of(&place("ext4", "rw"), &log, &log).expect("a verdict").json()
    }

    #[test]
    fn the_default_stays_unless_another_method_is_clearly_faster() {
        assert_eq!(verdict([1090.0, 109.0])["wal_sync"], "fdatasync");
        assert_eq!(verdict([900.0, 300.0])["wal_sync"], "fdatasync");
        let expected = json!({
            "wal_sync": "direct", "synced_appends_per_second": 1200.0, "bulk_mb_per_second": 130.0, "durability": "plausible",
        });
        assert_eq!(verdict([1200.0, 130.0]), expected);
    }

    #[test]
    fn speed_and_file_system_decide_whether_syncs_seem_real() {
        for (filesystem, options, rate, expected) in [
            ("ext4", "rw", 900.0, Durability::Plausible),
            ("ext4", "rw,nobarrier", 900.0, Durability::Cached),
            ("ext4", "rw", 20_000.0, Durability::Cached),
            ("ext4", "rw", 200_000.0, Durability::Implausible),
            ("nfs4", "rw", 900.0, Durability::Remote),
            ("tmpfs", "rw", 900.0, Durability::Memory),
        ] {
            assert_eq!(Durability::of(&place(filesystem, options), rate), expected);
        }
    }
}
