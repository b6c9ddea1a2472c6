//! Fault injection into a cluster of real processes, at smoke size; `GRAVEN_LONG=1` runs half an
//! hour. `GRAVEN_CHAOS_SEED` sets the seed.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use graven_test_support::{is_long, isolated, skipped};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Enough for about one fault of each kind. `.ci/run` also runs a minute with a new seed.
const SMOKE_SECONDS: u64 = 12;
const LONG_SECONDS: u64 = 30 * 60;
/// A run can keep two cores busy, so parallel runs would slow each other down.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn chaos(temp: &Path, arguments: &[&str]) -> Command {
    let mut command = isolated(env!("CARGO_BIN_EXE_chaos"));
    command.env("TMPDIR", temp).args(arguments);
    command
}

/// Runs `chaos` to its end and prints its output. Returns whether a part was skipped, and the
/// report.
fn run(arguments: &[&str]) -> (bool, Value) {
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let temp = tempfile::tempdir().expect("temporary directory");
    let output = chaos(temp.path(), arguments).output().expect("chaos starts");
    let told = String::from_utf8_lossy(&output.stderr);
    eprintln!("{told}");
    let line = String::from_utf8_lossy(&output.stdout);
    eprintln!("{line}");
    if !output.status.success() {
        eprintln!("kept in {}", temp.keep().display());
        panic!("chaos ended with {}", output.status);
    }
    let report: Value = serde_json::from_str(line.trim_end()).expect("one line of JSON");
    assert_eq!(report["violations"], serde_json::json!([]));
    assert_eq!(temp.path().read_dir().expect("directory exists").count(), 0, "nothing is left");
    for (_, why) in told.lines().filter_map(|line| line.split_once("SKIPPED ")) {
        skipped(why);
    }
    (told.contains("SKIPPED"), report)
}

fn seed() -> String {
    std::env::var("GRAVEN_CHAOS_SEED").unwrap_or_else(|_| "1".to_owned())
}

/// A run with all kinds of faults and calls loses, duplicates, skips and reorders nothing.
#[test]
fn a_cluster_that_is_cut_killed_and_stopped_keeps_its_promises() {
    let minutes = (if is_long() { LONG_SECONDS } else { SMOKE_SECONDS }) as f64 / 60.0;
    let (skipped, report) = run(&["--seed", &seed(), "--minutes", &minutes.to_string(), "--power-cuts", "0"]);
    let mut promised = vec!["kills", "stops", "kill_alls", "appends_ok", "appends_refused", "appends_unknown", "reads"];
    promised.extend(["holds", "subscription_records", "leader_changes", "longest_append_gap_ms"]);
    if skipped {
        // The run itself fails where skipping is forbidden.
        assert_eq!(report["namespaces"], false);
    } else {
        assert_eq!(report["namespaces"], true);
        promised.extend(["partitions", "one_way", "isolated", "bridges"]);
    }
    for key in promised {
        assert!(report[key].as_u64().is_some_and(|count| count > 0), "{key} in {report}");
    }
}

/// Makes `smoke_cuts` or `long_cuts` power cuts. Returns the report, unless a part was skipped.
fn cut_power(smoke_cuts: u64, long_cuts: u64, arguments: &[&str]) -> Option<Value> {
    let cuts = if is_long() { long_cuts } else { smoke_cuts };
    let (skipped, report) =
        run(&[&["--seed", &seed(), "--only-power-cuts", "--power-cuts", &cuts.to_string()], arguments].concat());
    assert!(skipped || report["power_cuts"].as_u64().expect("number") >= cuts, "{report}");
    (!skipped).then_some(report)
}

/// Every acknowledged record survives repeated power cuts of all nodes.
#[test]
fn a_cluster_that_loses_power_keeps_what_it_acknowledged() {
    cut_power(3, 108, &[]);
}

/// With this seed, the last cut hits btrfs soon after nodes start with `wal.sync = "direct"`. If
/// their writes used `O_DIRECT`, about half of the runs would leave a disk that does not mount.
#[test]
fn btrfs_mounts_after_a_power_cut_under_direct_syncs() {
    let runs = if is_long() { 12 } else { 1 };
    for _ in 0..runs {
        let (skipped, report) = run(&["--seed", "2015267355", "--only-power-cuts", "--power-cuts", "3"]);
        assert!(skipped || report["power_cuts"] == 3, "{report}");
    }
}

/// Nine cuts meet each file system with each sync method.
#[test]
fn a_journal_that_loses_power_keeps_what_it_acknowledged() {
    cut_power(9, 900, &["--journal"]);
}

/// The number of cuts under `graven bench cut` that had one of these results. `None` after a skip.
fn count_results(names: &[&str], smoke_cuts: u64, long_cuts: u64, arguments: &[&str]) -> Option<u64> {
    let program = Path::new(env!("CARGO_BIN_EXE_chaos")).with_file_name("graven");
    if !program.exists() {
        skipped(&format!("{} is not built", program.display()));
        return None;
    }

    let program = program.to_str().expect("UTF-8");
    let report = cut_power(smoke_cuts, long_cuts, &[&["--bench-cut", program], arguments].concat())?;
    let all = report["results"].as_object().expect("results").values();
    Some(all.flat_map(|results| names.iter().filter_map(|name| results[*name].as_u64())).sum())
}

#[test]
fn bench_cut_does_not_accuse_an_honest_disk() {
    assert_ne!(count_results(&["held"], 3, 450, &[]), Some(0));
}

#[test]
fn bench_cut_finds_disks_that_lose_synced_data() {
    for flaw in ["ignores-flushes", "no-barriers"] {
        assert_ne!(count_results(&["lost", "unmountable"], 2, 180, &["--flaw", flaw]), Some(0), "{flaw}");
    }
}

/// The key-value example stays linearizable, with its stores as the only copy of old records.
#[test]
fn a_program_that_embeds_nodes_stays_linearizable() {
    let (skipped, report) = run(&["--embedded", "--seed", &seed(), "--minutes", if is_long() { "10" } else { "0" }]);
    let mut promised = vec!["kills", "replaced_members", "restored_states", "puts_ok", "gets"];
    promised.extend((!skipped).then_some("power_cuts"));
    for key in promised {
        assert!(report[key].as_u64().is_some_and(|count| count > 0), "{key} in {report}");
    }
}

/// The faults that remain without network namespaces.
#[test]
fn without_namespaces_processes_are_killed_and_stopped() {
    let (_, report) = run(&["--seed", &seed(), "--minutes", "0.05", "--loopback", "--nodes", "3"]);
    assert_eq!((&report["namespaces"], &report["nodes"]), (&Value::from(false), &Value::from(3)));
    for key in ["kills", "stops", "kill_alls"] {
        assert!(report[key].as_u64().is_some_and(|count| count > 0), "{key} in {report}");
    }
}

/// A run in progress.
struct Running {
    child: Child,
    temp: tempfile::TempDir,
}

impl Running {
    /// Starts a run without power cuts, and waits until all its nodes run.
    fn storm() -> Running {
        let arguments = ["--seed", "1", "--minutes", "10", "--nodes", "3", "--power-cuts", "0"];
        Running::start(&arguments, "acknowledged").expect("runs with or without namespaces")
    }

    /// Starts a run, and waits until a line with `sign` shows that all its nodes run. `None` if the
    /// run was skipped.
    fn start(arguments: &[&str], sign: &str) -> Option<Running> {
        let temp = tempfile::tempdir().expect("temporary directory");
        let mut command = chaos(temp.path(), arguments);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("chaos starts");
        let mut lines = BufReader::new(child.stderr.take().expect("piped"));
        let mut line = String::new();
        let mut has_skipped = false;
        while !line.contains(sign) {
            line.clear();
            if lines.read_line(&mut line).expect("readable") == 0 {
                assert!(has_skipped && child.wait().expect("child exits").success(), "the run ended early");
                return None;
            }
            if let Some((_, why)) = line.split_once("SKIPPED ") {
                skipped(why.trim_end());
                has_skipped = true;
            }
        }
        // Read on, or the process would block on a full pipe.
        std::thread::spawn(move || lines.read_to_end(&mut Vec::new()));
        let running = Running { child, temp };
        assert!(running.processes() > 3, "the run itself and its nodes");
        Some(running)
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("valid process id");
        kill_process(pid, signal).expect("process exists");
    }

    /// Number of processes of this run, found by the directory in their environment.
    fn processes(&self) -> usize {
        let mark = format!("TMPDIR={}", self.temp.path().display());
        let all = std::fs::read_dir("/proc").expect("procfs").flatten();
        let of_run = |environment: Vec<u8>| environment.windows(mark.len()).any(|window| window == mark.as_bytes());
        all.filter(|entry| std::fs::read(entry.path().join("environ")).is_ok_and(of_run)).count()
    }

    /// Number of loop devices on files of this run.
    fn loop_devices(&self) -> usize {
        let path = self.temp.path().display().to_string();
        let all = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let file = |entry: std::fs::DirEntry| std::fs::read_to_string(entry.path().join("loop/backing_file"));
        all.filter(|entry| entry.file_name().to_string_lossy().starts_with("loop"))
            .filter_map(|entry| file(entry).ok())
            .filter(|file| file.contains(&path))
            .count()
    }

    #[track_caller]
    fn expect_nothing_left(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.processes() + self.loop_devices() > 0 {
            let (processes, devices) = (self.processes(), self.loop_devices());
            assert!(Instant::now() < deadline, "{processes} processes and {devices} loop devices are left");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// An interrupted run removes its processes, namespaces and directory.
#[test]
fn an_interrupted_run_leaves_nothing() {
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let mut running = Running::storm();
    running.signal(Signal::INT);
    let status = running.child.wait().expect("child exits");
    assert_eq!(status.code(), Some(130));
    running.expect_nothing_left();
    assert_eq!(running.temp.path().read_dir().expect("directory exists").count(), 0, "nothing is left");
}

/// A killed run leaves no process, not even suspended ones. The next run removes its directory.
#[test]
fn a_killed_run_leaves_no_process() {
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let mut running = Running::storm();
    running.signal(Signal::KILL);
    running.child.wait().expect("child exits");
    running.expect_nothing_left();
}

/// The kernel unmounts and detaches the disks of a run that is killed.
#[test]
fn a_killed_run_leaves_no_loop_device() {
    let _one = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let arguments = ["--seed", "1", "--only-power-cuts", "--power-cuts", "100"];
    let Some(mut running) = Running::start(&arguments, "n1 gives all records") else { return };
    assert!(running.loop_devices() > 0, "loop devices are visible");
    running.signal(Signal::KILL);
    running.child.wait().expect("child exits");
    running.expect_nothing_left();
}
