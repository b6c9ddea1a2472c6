//! Reports of skipped tests. Rust's test harness counts them as passed and hides what they print,
//! so these functions write to stderr directly.
#![allow(dead_code, reason = "each test program uses a part of it")]

use std::io::Write;

/// Reports that the machine lacks something that this test, or a part of it, needs. With
/// `GRAVEN_NO_SKIP=1` that is a failure.
pub(crate) fn skipped(why: &str) {
    report(why);
    assert!(std::env::var_os("GRAVEN_NO_SKIP").is_none_or(|value| value != "1"), "this test must run here: {why}");
}

/// Reports that this test, or a part of it, is too slow for an ordinary run.
pub(crate) fn skipped_as_long() {
    report("runs in full only with GRAVEN_LONG=1");
}

fn report(why: &str) {
    // The harness names each thread after its test. A single write keeps the line whole.
    let line = format!("SKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}
