//! Tests the files in `docs/monitoring` with a real Prometheus.

use std::path::Path;

use super::status_page::has;
use crate::common::skip::skipped;
use crate::common::{SCRIPT_PATIENCE, finish_within, isolated};

/// The quick scenarios. The others take 90 seconds together.
const QUICK: &[&str] = &["files", "node_down_and_no_leader", "leader_changes"];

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
    let scenarios = if std::env::var_os("GRAVEN_LONG").is_some() { &[] } else { QUICK };
    let work = tempfile::tempdir().expect("a directory");
    let mut command = isolated("bash");
    command.arg(&script).args(scenarios).env("GRAVEN", env!("CARGO_BIN_EXE_graven")).env("WORK", work.path());
    finish_within(&mut command, b"", SCRIPT_PATIENCE).expect(0);
}
