//! Reports of skipped tests. Rust's test harness counts them as passed and hides what they print,
//! so these functions write to stderr directly.

use std::io::Write;

/// Whether a skip is a failure, which `GRAVEN_NO_SKIP=1` asks for.
#[must_use]
pub fn is_strict() -> bool {
    crate::is_on("GRAVEN_NO_SKIP")
}

/// Reports that the machine lacks something that this test, or a part of it, needs. With
/// `GRAVEN_NO_SKIP=1` that is a failure.
pub fn skipped(why: &str) {
    report(why);
    assert!(!is_strict(), "this test must run here: {why}");
}

/// Reports that this test, or a part of it, is too slow for an ordinary run.
pub fn skipped_as_long() {
    report("runs in full only with GRAVEN_LONG=1");
}

fn report(why: &str) {
    // The harness names each thread after its test. A single write keeps the line whole.
    let line = format!("SKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}
