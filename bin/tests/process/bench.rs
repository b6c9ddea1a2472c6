//! `graven bench`: the structure of its output, its warnings, and its clean-up. No test depends on
//! a figure.

use std::process::Stdio;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::tempdir;

use crate::bench_fsync::{is_empty, positive};
use crate::common::{Dev, finish, graven, run, signal, wait_for};

#[test]
fn append_never_reports_more_than_its_rate() {
    let report = measured("append --dev --batch 2 --rate 300 --seconds 2");

    let [per_second, _] = positive(&report, ["records_per_second", "p99_us"]);
    assert!(per_second <= 600.0, "{report}");
}

#[test]
fn append_counts_the_calls_that_it_could_not_send() {
    let report = measured(&format!("append --dev --rate {} --seconds 1", u64::MAX));

    positive(&report, ["unsent_calls"]);
}

#[test]
fn http_never_reports_more_than_its_rate_after_a_stall_in_the_warm_up() {
    /// Longer than the warm-up, so that its requests are answered in the measured time.
    const STALL: Duration = Duration::from_millis(1200);
    let dev = Dev::start(1, &[]);
    let node = dev.node_pid("n1").expect("the node runs");

    let done = thread::scope(|scope| {
        let args = ["bench", "http", "--live", "--rate", "100", "--batch", "1", "--seconds", "2", "--json"];
        let dev = &dev;
        let bench = scope.spawn(move || dev.run(&args));

        dev.run(&["read", "--follow", "--count", "1"]).expect(0);
        signal(node, Signal::STOP);
        thread::sleep(STALL);
        signal(node, Signal::CONT);
        bench.join().expect("the benchmark ends")
    });

    let report: Value = serde_json::from_slice(&done.expect(0).stdout).expect("JSON");
    assert!(report["records_per_second"].as_f64().expect("a rate") <= 100.0, "{report}");
}

#[test]
fn read_does_not_report_a_rate_that_a_stall_delayed() {
    /// Outlasts the warm-up and the measured second, so that the records take two seconds or more.
    const STALL: Duration = Duration::from_secs(3);
    let dev = Dev::start(1, &[]);
    let node = dev.node_pid("n1").expect("the node runs");

    let done = thread::scope(|scope| {
        let dev = &dev;
        let bench =
            scope.spawn(move || dev.run(&["bench", "read", "--live", "--rate", "100", "--seconds", "1", "--json"]));

        dev.run(&["read", "--follow", "--count", "1"]).expect(0);
        signal(node, Signal::STOP);
        thread::sleep(STALL);
        signal(node, Signal::CONT);
        bench.join().expect("the benchmark ends")
    });

    let report: Value = serde_json::from_slice(&done.expect(0).stdout).expect("JSON");
    let [appended, delivered, longest_us] = positive(&report, ["appended_per_second", "records_per_second", "max_us"]);
    // On a busy machine, the stall may begin only after the measurement.
    assert!(longest_us < 2e6 || (appended < 75.0 && delivered < 75.0), "{report}");
}

/// Keeping to either schedule would take longer than a command may.
#[test]
fn http_ends_on_time_at_any_rate() {
    let dev = Dev::start(1, &[]);

    for (rate, connections) in [("1", "200"), ("4000000000", "2")] {
        dev.run(&["bench", "http", "--live", "--rate", rate, "--connections", connections, "--seconds", "1"]).expect(0);
    }
}

#[test]
fn quic_alone_is_measured_between_two_processes() {
    let args = ["bench", "quic", "--bytes", "1M", "--seconds", "0.02", "--rounds", "1", "--mtu", "1452,6500"];
    let told = run(args.iter().chain(&["--window", "256K,1M", "--json"])).expect(0).text();
    let told: Value = serde_json::from_str(&told).expect("JSON");
    let rows = told["settings"].as_array().expect("rows");
    let of = |row: &Value| (row["mtu"].as_u64(), row["window_bytes"].as_u64());
    let expected =
        [(1452, 256 << 10), (6500, 256 << 10), (1452, 1 << 20)].map(|(mtu, window)| (Some(mtu), Some(window)));
    assert_eq!(rows.iter().map(of).collect::<Vec<_>>(), expected);
    for row in rows {
        assert!(row["datagram_bytes"].as_u64() <= row["mtu"].as_u64(), "{row}");
        for figure in ["p50_us", "p99_us", "send_mb_per_second", "receive_mb_per_second"] {
            assert!(row[figure].as_f64().expect("a figure") > 0.0, "{figure} of {row}");
        }
    }
    assert_eq!(run(args).expect(0).text().lines().count(), 5);
    run(["bench", "quic", "--window", "1K"]).expect(2);
}

/// Runs `graven bench ARGS --json` in an empty directory, which must be empty afterwards.
fn measured(args: &str) -> Value {
    let temp = tempdir().expect("a directory");
    let done =
        finish(graven().current_dir(temp.path()).arg("bench").args(args.split(' ')).arg("--json"), b"").expect(0);
    assert!(is_empty(temp.path()), "nothing stays behind");
    serde_json::from_slice(&done.stdout).expect("JSON")
}

/// As [`measured`], but repeats a measurement that other load on the machine disturbed.
fn measured_calmly(args: &str, is_calm: impl Fn(&Value) -> bool) -> Value {
    const ATTEMPTS: usize = 10;
    for _ in 0..ATTEMPTS {
        let report = measured(args);
        if is_calm(&report) {
            return report;
        }
        println!("disturbed: {report}");
    }
    panic!("{ATTEMPTS} measurements, and each was disturbed");
}

#[test]
fn append_tells_what_a_record_takes_and_costs() {
    let args = "append --dev --clients 2 --connections 1 --batch 4 --seconds 1 --runs 2";
    // A frame holds one to eight calls of four records each. Records and frames are not counted at
    // exactly the same time, so a busy machine distorts their ratio.
    let is_plausible = |in_frame: f64| (3.5..=36.0).contains(&in_frame);
    let report = measured_calmly(args, |report| {
        report["elections"] == 0 && report["records_per_frame"].as_f64().is_some_and(is_plausible)
    });
    let [rate, mb, records] = positive(&report, ["records_per_second", "mb_per_second", "records"]);
    assert!((mb / (rate * 256.0 / 1e6) - 1.0).abs() < 0.01 && (rate / records - 1.0).abs() < 0.1, "{report}");
    assert!(positive(&report, ["p50_us", "p99_us", "p999_us", "max_us"]).is_sorted());
    assert_eq!(report["errors"], 0);
    positive(&report, ["clients_cpu_seconds_per_million_records"]);
    let nodes = report["nodes"].as_array().expect("nodes");
    assert_eq!(
        nodes.iter().map(|node| node["name"].as_str()).collect::<Vec<_>>(),
        [Some("n1"), Some("n2"), Some("n3")]
    );
    for node in nodes {
        let keys = ["rss_anon_bytes", "cpu_seconds", "cpu_seconds_per_million_records", "syncs", "frames"];
        positive(node, keys);
    }
}

#[test]
fn floor_sends_the_same_bytes_through_three_logs() {
    let report = measured("floor --size 1000 --batch 3 --seconds 1");
    let [rate, mb, records] = positive(&report, ["records_per_second", "mb_per_second", "records"]);
    assert!((mb / (rate * 1000.0 / 1e6) - 1.0).abs() < 0.01 && records % 3.0 == 0.0, "{report}");
    assert!(positive(&report, ["p50_us", "p99_us"]).is_sorted());
}

#[test]
fn floor_that_is_killed_leaves_nothing() {
    let temp = tempdir().expect("a directory");
    let mut command = graven();
    command.current_dir(temp.path()).args(["bench", "floor", "--seconds", "60"]).stdout(Stdio::null());
    let mut child = command.spawn().expect("starts");
    let logs = || Some(std::fs::read_dir(std::fs::read_dir(temp.path()).ok()?.next()?.ok()?.path()).ok()?.count());
    // Three logs, and three files of certificates.
    wait_for("its logs", || logs().filter(|files| *files == 6));
    child.kill().expect("killed");
    child.wait().expect("waited for");
    wait_for("its nodes to clean up", || is_empty(temp.path()).then_some(()));
}

#[test]
fn read_tells_how_fast_subscribers_catch_up() {
    let report = measured("read --dev --subscribers 3 --size 100 --records 20000");
    assert_eq!((&report["subscribers"], &report["records"]), (&3.into(), &60_000.into()));
    let [all, slowest] = positive(&report, ["records_per_second", "slowest_records_per_second"]);
    let [all_mb, slowest_mb] = positive(&report, ["mb_per_second", "slowest_mb_per_second"]);
    assert!(slowest <= all && (all_mb / all * 1e6 - 100.0).abs() < 0.1, "{report}");
    assert!((slowest_mb / slowest * 1e6 - 100.0).abs() < 0.1, "{report}");
    assert_eq!(report["nodes"].as_array().map(Vec::len), Some(3));
}

#[test]
fn read_tells_how_soon_subscribers_have_what_is_appended() {
    let args = "read --dev --subscribers 3 --connections 2 --rate 500 --seconds 1";
    let report = measured_calmly(args, |report| {
        let [appended, all] = positive(report, ["appended_per_second", "records_per_second"]);
        assert!(appended <= 550.0 && all <= 3.0 * 550.0, "{report}");
        appended >= 450.0 && all >= 3.0 * 450.0
    });
    assert!(positive(&report, ["p50_us", "p99_us", "worst_p99_us", "max_us"]).is_sorted(), "{report}");
    run(["bench", "read", "--rate", "10", "--size", "8"]).expect(2);
}

#[test]
fn append_tells_where_the_time_of_a_call_went() {
    let told = measured("append --dev --clients 8 --batch 1 --seconds 1 --stages");
    let row = |stage: &str, at: &str| {
        let rows = told["stages"].as_array().expect("rows").iter();
        rows.clone().find(|row| row["stage"] == stage && row["at"] == at).unwrap_or_else(|| panic!("{stage}: {told}"))
    };
    let mean = |stage: &str, at: &str| row(stage, at)["mean_us"].as_f64().expect("a mean");
    for stage in ["queue", "commit", "commit.hand_over", "commit.log_wait", "commit.log", "commit.follower", "answer"] {
        assert!(row(stage, "leader")["records"].as_u64() > Some(0), "{stage}: {told}");
    }
    // A part of a stage takes no longer than the stage.
    assert!(mean("log", "followers") > 0.0 && mean("commit.hand_over", "leader") < mean("commit", "leader"), "{told}");
    let shares = [("queue", "leader"), ("commit", "leader"), ("answer", "leader"), ("outside", "client")];
    let shares: f64 = shares.iter().map(|(stage, at)| row(stage, at)["share"].as_f64().expect("a share")).sum();
    assert!((0.99..1.1).contains(&shares), "{shares}: {told}");
}

#[test]
fn failover_tells_how_long_a_dead_leader_is_missed() {
    let report = measured("failover --runs 1");
    let [median, min, max] = positive(&report, ["median_ms", "min_ms", "max_ms"]);
    // The minimum election timeout is 150 ms, and the leader's last heartbeat may be 50 ms old when
    // it is killed.
    assert!(median == min && median == max && median >= 100.0, "{report}");
    assert_eq!(report["runs_ms"].as_array().map(Vec::len), Some(1));
}

#[test]
fn failover_tells_when_all_clients_append_again_after_a_restart() {
    let report = measured("failover --runs 1 --restart 20");
    let [median, elections] = positive(&report, ["median_ms", "elections"]);
    assert!(median >= 100.0 && elections >= 1.0, "{report}");
}

#[test]
fn catch_up_tells_how_fast_a_follower_has_what_it_missed() {
    let report = measured("catch-up --missed 16M --rate 1000");
    let [mb, seconds, missed] = positive(&report, ["mb_per_second", "seconds", "missed_bytes"]);
    assert!(missed >= f64::from(16 << 20) && (mb * seconds * 1e6 / missed - 1.0).abs() < 0.01, "{report}");
    let [p99, before, ratio] = positive(&report, ["p99_us", "p99_before_us", "p99_ratio"]);
    assert!((ratio * before / p99 - 1.0).abs() < 0.01, "{report}");
    run(["bench", "catch-up", "--missed", "1K"]).expect(2);

    let idle = measured("catch-up --missed 4M --rate 0");
    assert!(idle["missed_bytes"].as_u64() >= Some(4 << 20) && idle["p99_us"].is_null(), "{idle}");
}

#[test]
fn report_is_a_page_with_each_figure_beside_its_limit() {
    let args = ["bench", "report", "--quick", "--only", "16 KiB", "--output", "page", "--json"];
    // On a busy machine, the measured second may pass without an acknowledgement.
    let (temp, report) = wait_for("a figure above zero", || {
        let temp = tempdir().expect("a directory");
        let done = finish(graven().current_dir(temp.path()).args(args), b"");
        assert!(done.stderr.contains("1 of 2: graven bench floor --size 16K"), "{}", done.stderr);
        let report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
        assert_eq!(done.code() == 0, report["rows"][0]["share"].is_f64(), "{report}");
        (done.code() == 0).then_some((temp, report))
    });
    let rows = report["rows"].as_array().expect("rows");
    // The latency of a call, and the memory of the same run, which has no limit.
    assert_eq!(rows.len(), 2);
    let [figure, limit, ratio] = positive(&rows[0], ["figure", "limit", "ratio"]);
    assert!((ratio - figure / limit).abs() < 1e-9 && rows[1]["limit"].is_null(), "{report}");
    let page = std::fs::read_to_string(temp.path().join("page/README.md")).expect("a page");
    for row in rows {
        let (what, command) = (row["what"].as_str().expect("text"), row["command"].as_str().expect("text"));
        assert!(page.lines().any(|line| line.contains(what) && line.contains(command)), "{page}");
    }
    for picture in ["shares.svg", "latencies.svg"] {
        let drawn = std::fs::read_to_string(temp.path().join("page").join(picture)).expect("a picture");
        assert!(page.contains(picture) && drawn.contains("bulk, 16 records of 16 KiB"), "{drawn}");
    }
    assert_eq!(std::fs::read_dir(temp.path()).expect("list").count(), 1, "only the page stays");
    run(["bench", "report", "--only", "nothing like it"]).expect(2);
}

#[test]
fn http_measures_requests_and_followers() {
    let args = [
        "bench",
        "http",
        "--dev",
        "--connections",
        "4",
        "--batch",
        "3",
        "--followers",
        "2",
        "--seconds",
        "1",
        "--json",
    ];
    let told: Value = serde_json::from_slice(&run(args).expect(0).stdout).expect("JSON");
    let number =
        |pointer: &str| told.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("{pointer}: {told}"));
    assert!(
        number("/requests") > 0.0 && number("/records").to_bits() == (3.0 * number("/requests")).to_bits(),
        "{told}"
    );
    assert!(number("/followers/events_per_second") > 0.0 && number("/followers/p50_us") <= number("/followers/p99_us"));
}
