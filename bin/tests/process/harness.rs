//! The fixtures themselves: isolation of child processes, and the deadline of each test.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use graven_test_support::{DEADLINE_VARIABLE, isolated, skipped, watch};

use crate::bare_cluster::works;
use crate::common::{SCRIPT_PATIENCE, finish, finish_within, is_running, wait_for};

/// Variables that would redirect a client, a node or curl.
const FOREIGN: [&str; 4] = ["GRAVEN_CLIENT", "NOTIFY_SOCKET", "http_proxy", "ALL_PROXY"];
/// Marks the process in which a test hangs on purpose.
const HANGS: &str = "GRAVEN_TEST_HANGS";

#[test]
fn a_child_has_default_signals_and_no_foreign_variables() {
    let status = finish(isolated("cat").arg("/proc/self/status"), b"").expect(0).text();
    for field in ["SigIgn:", "SigBlk:"] {
        let digits = status.lines().find_map(|line| line.strip_prefix(field)).expect(field);
        let mask = u64::from_str_radix(digits.trim(), 16).expect("a mask");
        assert_eq!(mask & 0x7FFF_FFFF, 0, "{field}{digits}");
    }
    for name in FOREIGN {
        finish(isolated("printenv").arg(name), b"").expect(1);
    }
}

/// `nohup` ignores SIGHUP, and a script's `&` ignores SIGINT and SIGQUIT.
#[test]
fn tests_pass_with_ignored_and_blocked_signals_and_foreign_variables() {
    let tests = [
        "harness::a_child_has_default_signals_and_no_foreign_variables",
        "guard::the_command_gets_a_signal_once_whoever_else_gets_it",
    ];
    if !works("env", &["--default-signal", "true"]) {
        return skipped("env cannot change signals before coreutils 8.31");
    }
    let temp = tempfile::tempdir().expect("a directory");
    let mut command = isolated("env");
    command.args(["--ignore-signal=HUP,INT,QUIT", "--block-signal=TERM"]);
    command.arg(std::env::current_exe().expect("a path")).arg("--exact").args(tests);
    command.envs(FOREIGN.map(|name| (name, temp.path().join("missing"))));
    // The inner deadline comes first, because the outer one would leave the cluster running.
    command.env(DEADLINE_VARIABLE, (SCRIPT_PATIENCE.as_secs() - 30).to_string());
    let said = finish_within(&mut command, b"", SCRIPT_PATIENCE).expect(0).text();
    assert!(said.contains("2 passed"), "{said}");
}

#[test]
fn a_test_that_hangs_is_named_and_its_processes_are_killed() {
    let test = "harness::a_test_that_hangs_is_named_and_its_processes_are_killed";
    if std::env::var_os(HANGS).is_some() {
        return hang();
    }
    let mut command = isolated(std::env::current_exe().expect("a path"));
    command.args(["--exact", test, "--nocapture"]).env(HANGS, "1").env(DEADLINE_VARIABLE, "1");
    let said = finish(&mut command, b"").expect(101).stderr;
    assert!(said.contains(&format!("test {test} did not end within 1 s")), "{said}");
    let grandchild = said.lines().find_map(|line| line.strip_prefix("grandchild ")?.parse().ok()).expect(&said);
    wait_for("the grandchild to be gone", || (!is_running(grandchild)).then_some(()));
}

/// Waits for a child whose own child sleeps. The deadline starts only when both run.
fn hang() {
    let mut command = Command::new("sh");
    command.args(["-c", "sleep 600 & echo $!; wait"]).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut shell = command.spawn().expect("starts");
    let mut pid = String::new();
    BufReader::new(shell.stdout.take().expect("piped")).read_line(&mut pid).expect("stdout is read");
    eprintln!("grandchild {}", pid.trim_end());
    watch();
    shell.wait().expect("wait");
}
