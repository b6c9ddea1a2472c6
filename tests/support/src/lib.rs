//! The rules that all of graven's Rust tests share: sizes, skips, deadlines and child processes.

mod child;
mod skip;
mod watchdog;

pub use self::child::isolated;
pub use self::skip::{is_strict, skipped, skipped_as_long};
pub use self::watchdog::{DEADLINE_VARIABLE, watch};

/// Whether tests run at their full sizes, which `GRAVEN_LONG=1` asks for.
#[must_use]
pub fn is_long() -> bool {
    is_on("GRAVEN_LONG")
}

/// Whether an environment variable is 1. Every other value means off.
fn is_on(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value == "1")
}

/// Whether `path` lies on btrfs, where graven writes without `O_DIRECT`.
#[cfg(target_os = "linux")]
#[must_use]
#[allow(clippy::useless_conversion, reason = "the type of `f_type` differs by architecture")]
pub fn is_on_btrfs(path: &std::path::Path) -> bool {
    const MAGIC: i64 = 0x9123_683e;
    rustix::fs::statfs(path).is_ok_and(|stat| i64::from(stat.f_type) & 0xffff_ffff == MAGIC)
}
