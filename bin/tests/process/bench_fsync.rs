//! `graven bench fsync`: the structure of its output, its warnings, and its clean-up. No test
//! depends on a figure.

use std::path::Path;
use std::process::Stdio;

use graven_test_support::skipped;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::tempdir;

use crate::common::{PATIENCE, graven, run, signal, wait_for, wait_for_exit};

fn fsync(dir: &Path, options: &[&str]) -> Vec<String> {
    let dir = dir.to_str().expect("UTF-8");
    let args = ["bench", "fsync", "--dir", dir, "--size", "4M", "--seconds", "0.005"];
    args.iter().chain(options).map(|arg| (*arg).to_owned()).collect()
}

pub(crate) fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).expect("list").next().is_none()
}

/// Returns these figures, which must be positive.
#[track_caller]
pub(crate) fn positive<const N: usize>(report: &Value, keys: [&str; N]) -> [f64; N] {
    let number = |key: &str| report[key].as_f64().filter(|number| *number > 0.0);
    keys.map(|key| number(key).unwrap_or_else(|| panic!("{key}: {report}")))
}

fn check_row(row: &Value) {
    let text = |key: &str| row[key].as_str().unwrap_or_else(|| panic!("{key}: {row}"));
    let number = |key: &str| row[key].as_f64().unwrap_or_else(|| panic!("{key}: {row}"));
    assert!(["pwrite+fdatasync", "dsync", "direct+dsync", "msync"].contains(&text("method")), "{row}");
    assert!(["nothing", "fallocate", "zero-fill", "recycled"].contains(&text("prepared")), "{row}");
    assert!([512.0, 4096.0, 65_536.0, 1_048_576.0].contains(&number("batch_bytes")), "{row}");
    let times = ["p50_us", "p99_us", "p999_us", "max_us"].map(number);
    assert!(times[0] >= 1.0 && times.is_sorted(), "{row}");
    assert!(number("spread") >= 0.0, "{row}");
    let syncs = number("syncs_per_second");
    let expected = syncs * number("batch_bytes") / 1e6;
    assert!(syncs > 0.0 && (number("mb_per_second") - expected).abs() <= expected * 0.1 + 0.001, "{row}");
}

fn check_report(report: &Value) {
    for key in ["filesystem", "device", "mount_options", "write_cache"] {
        assert!(report[key].as_str().is_some_and(|text| !text.is_empty()), "{key}: {report}");
    }
    assert!(report["warnings"].is_array());
    let raw = report["raw"].as_array().expect("raw");
    raw.iter().for_each(check_row);
    let wal = report["wal"].as_array().expect("wal");
    for row in wal {
        check_row(row);
        check_row(&row["raw_same_method"]);
        let calls =
            if row["method"] == "direct+dsync" { "direct+fdatasync" } else { row["method"].as_str().expect("a name") };
        assert_eq!(row["calls"], calls);
        assert!(raw.contains(&row["raw_same_method"]), "{row}");
        for key in ["method", "prepared", "batch_bytes"] {
            assert_eq!(row[key], row["raw_same_method"][key]);
        }
        let rate = |row: &Value| row["syncs_per_second"].as_f64().expect("a rate");
        let share = rate(row) / rate(&row["raw_same_method"]);
        assert!((row["share"].as_f64().expect("share") - share).abs() < 0.01 + share * 0.01, "{row}");
    }
}

fn rows<'a>(report: &'a Value, list: &str, method: &str, prepared: &str) -> Vec<&'a Value> {
    let all = report[list].as_array().expect("rows").iter();
    all.filter(|row| row["method"] == method && row["prepared"] == prepared).collect()
}

#[test]
fn fsync_measures_group_commit_for_1_to_64_writers() {
    let dir = tempdir().expect("a directory");
    let done = run(fsync(dir.path(), &["--json"])).expect(0);
    let report: Value = serde_json::from_str(&done.text()).expect("JSON");

    let rows = report["group_commit"].as_array().expect("rows");
    assert_eq!(Vec::from_iter(rows.iter().filter_map(|row| row["writers"].as_u64())), [1, 2, 4, 8, 16, 32, 64]);
    for row in rows {
        let [writers, _, per_sync, p50, p99] =
            positive(row, ["writers", "appends_per_second", "appends_per_sync", "p50_us", "p99_us"]);
        assert!(per_sync <= writers && p50 <= p99, "{row}");
    }
}

#[test]
fn fsync_says_everything_its_interface_names() {
    let temp = tempdir().expect("a directory");
    let done = run(fsync(temp.path(), &["--json"])).expect(0);
    assert_eq!(done.text().lines().count(), 1);
    let report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
    check_report(&report);
    for list in ["raw", "wal"] {
        assert_eq!(rows(&report, list, "pwrite+fdatasync", "zero-fill").len(), 4, "{report}");
    }
    positive(&report["verdict"], ["synced_appends_per_second", "bulk_mb_per_second"]);
    assert!(positive(&report["verdict"], ["p99_samples", "max_samples"]).is_sorted(), "{report}");
    assert!(report["verdict"]["rate_fell"].is_boolean() && report["verdict"]["too_short"].is_boolean(), "{report}");
    assert!(is_empty(temp.path()), "nothing stays behind");
}

#[test]
fn fsync_is_tables_and_histograms_for_people() {
    let temp = tempdir().expect("a directory");
    let text = run(fsync(temp.path(), &["--quick"])).expect(0).text();
    assert!(text.contains("SYNCS/S") && text.contains("SHARE") && text.contains("P99.9"), "{text}");
    assert!(text.lines().any(|line| line.starts_with("log pwrite+fdatasync") && line.contains('|')), "{text}");
    assert_eq!(text.lines().nth(2), Some("verdict"), "{text}");
    let (verdict, tables) = text.split_once("\nraw, ").expect("tables");
    assert!(tables.contains("\nWAL.SYNC ") && verdict.contains("synced appends a second"), "{text}");
    assert!(tables.contains("\nSPREAD ") && verdict.contains("than the default, with a spread of"), "{text}");
    let names = |setting| verdict.contains(&format!("wal.sync = \"{setting}\""));
    assert!(["fdatasync", "dsync", "direct"].into_iter().any(names), "{text}");
}

#[test]
fn fsync_says_plainly_that_memory_is_no_disk() {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let in_memory = mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs "));
    let Some(temp) = in_memory.then(|| tempfile::tempdir_in("/dev/shm").ok()).flatten() else {
        return skipped("/dev/shm is no writable tmpfs");
    };
    let done = run(fsync(temp.path(), &["--json"])).expect(0);
    let report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
    assert_eq!(report["filesystem"], "tmpfs");
    let warnings = report["warnings"].to_string();
    assert!(warnings.contains("tmpfs"), "{warnings}");
    assert_eq!(report["verdict"]["durability"], "implausible");
    assert_eq!(report["verdict"]["durability_basis"], "memory");
    assert_eq!(report["verdict"]["suitability"], "unsuitable");
}

#[test]
fn fsync_that_is_interrupted_cleans_up() {
    for kind in [Signal::INT, Signal::HUP] {
        let temp = tempdir().expect("a directory");
        let dir = temp.path().to_str().expect("UTF-8");
        let mut command = graven();
        command.args(["bench", "fsync", "--dir", dir, "--size", "8M", "--full", "--seconds", "60"]);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts");
        wait_for("its files", || (!is_empty(temp.path())).then_some(()));

        signal(i32::try_from(child.id()).expect("a process id"), kind);

        assert_eq!(wait_for_exit(&mut child, PATIENCE).code(), Some(3), "{kind:?}");
        assert!(is_empty(temp.path()), "nothing stays behind after {kind:?}");
    }
}

#[test]
fn fsync_needs_a_directory() {
    let temp = tempdir().expect("a directory");
    let done = run(fsync(&temp.path().join("missing"), &[])).expect(2);
    assert!(done.stderr.contains("no such directory"), "{}", done.stderr);
    run(["bench", "fsync", "--quick", "--full"]).expect(2);
    run(["bench", "fsync", "--seconds", "never"]).expect(2);
}

#[test]
fn fsync_measures_several_writers_at_once() {
    let temp = tempdir().expect("a directory");
    let report = run(fsync(temp.path(), &["--writers", "3", "--json"])).expect(0);
    let report: Value = serde_json::from_slice(&report.stdout).expect("JSON");
    check_report(&report);
    assert_eq!(rows(&report, "raw", "pwrite+fdatasync", "zero-fill").len(), 4, "{report}");
    positive(&report["verdict"], ["synced_appends_per_second", "bulk_mb_per_second", "p99_us", "max_us"]);
    assert!(is_empty(temp.path()), "nothing stays behind");
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::process::Command;

    use graven_test_support::isolated;

    use super::*;
    use crate::common::finish;

    /// The first sync of a directory is a part of preparing the first file, and no row measures it.
    #[test]
    fn fsync_counts_a_stall_that_it_meets_outside_its_measurements() {
        let temp = tempdir().expect("a directory");
        if !Command::new("strace").args(["-o", "/dev/null", "true"]).status().is_ok_and(|status| status.success()) {
            return skipped("strace is missing, or may not trace");
        }
        let mut command = isolated("strace");
        command.args(["-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fsync"]);
        command.args(["-e", "inject=fsync:delay_exit=2100000:when=1", env!("CARGO_BIN_EXE_graven")]);

        let done = finish(command.args(fsync(temp.path(), &["--json", "--writers", "1"])), b"").expect(0);

        let report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
        assert!(positive(&report["verdict"], ["max_us"])[0] >= 2_100_000.0, "{report}");
        assert_eq!(report["verdict"]["suitability"], "unsuitable");
    }

    #[test]
    fn fsync_full_measures_every_combination() {
        let temp = tempdir().expect("a directory");
        let done = run(fsync(temp.path(), &["--json", "--full"])).expect(0);
        let report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
        check_report(&report);
        for method in ["pwrite+fdatasync", "dsync", "msync"] {
            for prepared in ["nothing", "fallocate", "zero-fill", "recycled"] {
                assert_eq!(rows(&report, "raw", method, prepared).len(), 4, "{method} {prepared}");
            }
        }
        for method in ["pwrite+fdatasync", "dsync"] {
            assert_eq!(rows(&report, "wal", method, "zero-fill").len(), 4, "{method}");
        }
        assert!(is_empty(temp.path()), "nothing stays behind");
    }
}
