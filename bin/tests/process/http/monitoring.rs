//! Tests the files in `docs/monitoring` with a real Prometheus.

use std::path::Path;

use super::page::has;
use crate::common::skip::skipped;
use crate::common::{finish, isolated};

/// The quick scenarios, in two runs with a time limit each, because `files` is slow on a busy
/// machine. The other scenarios take 90 seconds together.
const QUICK: [&[&str]; 2] = [&["files"], &["node_down_and_no_leader", "leader_changes"]];

#[test]
fn alerts_fire_for_their_causes_only() {
    let programs = ["prometheus", "promtool", "strace", "openssl", "curl", "jq", "python3"];
    if !programs.into_iter().all(has) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        return skipped("only root can provoke the faults");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/monitoring/alerts.sh");
    let runs: &[&[&str]] = if std::env::var_os("GRAVEN_LONG").is_some() { &[&[]] } else { &QUICK };
    for scenarios in runs {
        let work = tempfile::tempdir().expect("a directory");
        let mut command = isolated("bash");
        command.arg(&script).args(*scenarios).env("GRAVEN", env!("CARGO_BIN_EXE_graven")).env("WORK", work.path());
        let done = finish(&mut command, b"");
        assert!(done.code() == 0, "{}\n{}", done.text(), done.stderr);
    }
}
