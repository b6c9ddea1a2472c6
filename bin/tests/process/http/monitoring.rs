//! Tests the files in `docs/monitoring` with a real Prometheus.

use std::collections::BTreeSet;
use std::path::Path;

use graven_test_support::{is_long, isolated, skipped};

use super::status_page::has;
use crate::common::{SCRIPT_PATIENCE, finish_within};

/// The quick scenarios. The others take 90 seconds together.
const QUICK: &[&str] = &["files", "node_down_and_no_leader", "settings_differ", "leader_changes"];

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
    let scenarios = if is_long() { &[] } else { QUICK };
    let work = tempfile::tempdir().expect("a directory");
    let mut command = isolated("bash");
    command.arg(&script).args(scenarios).env("GRAVEN", env!("CARGO_BIN_EXE_graven")).env("WORK", work.path());
    finish_within(&mut command, b"", SCRIPT_PATIENCE).expect(0);
}

/// The cells of each row of a page's tables.
fn rows(page: &str) -> impl Iterator<Item = Vec<&str>> {
    page.lines().filter_map(|line| line.strip_prefix("| ")).map(|row| row.split(" | ").collect())
}

fn quoted_words(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

#[test]
fn every_error_of_doctor_has_an_alert() {
    let findings = rows(include_str!("../../../../docs/operate/operations.md"));
    let errors =
        BTreeSet::from_iter(findings.filter(|row| row[1].starts_with("error")).flat_map(|row| quoted_words(row[0])));

    let rules = include_str!("../../../../docs/monitoring/alerts.yml");
    let mut covered = BTreeSet::new();
    for row in rows(include_str!("../../../../docs/operate/monitoring.md")).filter(|row| row[1].starts_with("`Graven"))
    {
        covered.extend(quoted_words(row[0]));
        for alert in quoted_words(row[1]).filter(|word| word.starts_with("Graven")) {
            assert!(rules.contains(&format!("alert: {alert}\n")), "there is no rule {alert}");
        }
    }
    assert!(errors.contains("no_leader"));
    assert_eq!(covered, errors);
}
