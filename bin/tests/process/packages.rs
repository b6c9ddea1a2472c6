//! Distribution: the packages of the crates, the commit in the version, and the systemd service.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use graven_test_support::{is_long, isolated, skipped, skipped_as_long, watch};

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, can_trace, lines, works};
use crate::common::{Done, finish, run};

/// The published crates.
const CRATES: [&str; 12] = [
    "graven",
    "graven-cli",
    "graven-frame",
    "graven-http",
    "graven-kafka",
    "graven-net",
    "graven-node",
    "graven-protocol",
    "graven-raft",
    "graven-replica",
    "graven-snapshot",
    "graven-wal",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace")
}

#[test]
fn every_crate_packages_with_its_licences_and_without_test_data() {
    let temp = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(root()).args([
        "package",
        "--workspace",
        "--exclude=graven-tests",
        "--no-verify",
        "--allow-dirty",
        "--offline",
        "--target-dir",
    ]);
    finish(command.arg(temp.path()), b"").expect(0);
    for name in CRATES {
        let package = temp.path().join(format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION")));
        let list = finish(isolated("tar").arg("-tzf").arg(package), b"").expect(0).text();
        let files: Vec<&str> = list.lines().filter_map(|path| path.split_once('/')).map(|(_, path)| path).collect();
        for wanted in ["Cargo.toml", "README.md", "LICENSE-MIT", "LICENSE-APACHE", "src/lib.rs"] {
            assert!(files.contains(&wanted), "{name} lacks {wanted}");
        }
        let strange =
            files.iter().find(|path| ["tests/", "testdata/", "tools/"].iter().any(|dir| path.starts_with(dir)));
        assert_eq!(strange, None, "{name}");
    }
}

#[test]
fn the_version_names_the_commit_of_the_checkout() {
    let version = run(["--version"]).expect(0).text();
    let first = version.lines().next().expect("a line");
    let git =
        |args: &[&str]| isolated("git").arg("-C").arg(root()).args(args).output().is_ok_and(|it| it.status.success());
    if !root().join(".git").exists() || !git(&["rev-parse", "HEAD"]) {
        return skipped("this is no checkout of git, or git is not installed");
    }
    let commit =
        first.strip_prefix(concat!("graven ", env!("CARGO_PKG_VERSION"), " (")).and_then(|it| it.strip_suffix(')'));
    assert!(commit.is_some_and(|commit| git(&["cat-file", "-e", &format!("{commit}^{{commit}}")])), "{first}");
}

/// Only with GRAVEN_LONG=1, because it compiles everything again.
#[test]
fn cargo_installs_the_program_from_a_git_url() {
    if !is_long() {
        return skipped_as_long();
    }
    let temp = tempfile::tempdir().expect("a directory");
    let mut install = Command::new(env!("CARGO"));
    install.args([
        "install",
        "--locked",
        "--debug",
        "--git",
        &format!("file://{}", root().display()),
        "graven",
        "--root",
    ]);
    install.arg(temp.path()).env("CARGO_TARGET_DIR", temp.path().join("target"));
    watch();
    assert!(install.stdin(Stdio::null()).status().expect("cargo runs").success());
    finish(isolated(temp.path().join("bin/graven")).arg("--version"), b"").expect(0);
}

/// Runs a script in its own mount namespace. Returns `None` if that is impossible.
fn among_own_mounts(script: &str) -> Option<Done> {
    if !works("unshare", &["-m", "mount", "-t", "tmpfs", "none", "/mnt"]) {
        skipped("only root mounts file systems");
        return None;
    }
    Some(finish(isolated("unshare").args(["-m", "sh", "-ec", script]), b""))
}

#[test]
fn the_package_raises_socket_limits_and_never_lowers_one() {
    let raise = root().join("dist/raise-socket-limits");
    let script = format!(
        "mount -t tmpfs none /proc/sys/net/core; cd /proc/sys/net/core; echo 16777216 >rmem_max; echo 212992 >wmem_max
        {}; cat rmem_max wmem_max",
        raise.display()
    );
    if let Some(done) = among_own_mounts(&script) {
        assert_eq!(done.expect(0).text(), "16777216\n4194304\n");
    }
    // sysctl sets the values of such a file unconditionally, even if that lowers a limit.
    let build = std::fs::read_to_string(root().join("dist/build")).expect("the script");
    assert!(!build.contains("sysctl.d"));
}

/// The unit answers all other system calls with `EPERM`, which a node may not even log.
#[test]
fn the_unit_allows_every_system_call_that_a_node_makes() {
    if !can_trace() || !works("systemd-analyze", &["syscall-filter", "@system-service"]) {
        return skipped("it needs strace and systemd-analyze");
    }
    let unit = std::fs::read_to_string(root().join("dist/graven@.service")).expect("the unit");
    let filters = unit.lines().filter_map(|line| line.strip_prefix("SystemCallFilter="));
    let allowed = Vec::from_iter(filters.flat_map(str::split_whitespace).flat_map(system_calls));

    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    let trace = bare.dir.join("calls").display().to_string();
    bare.start(1, &["strace", "-D", "-f", "-qq", "-e", "signal=none", "-o", &trace]);
    bare.run(&["append", "--batch", "100"], &lines(0, 5000)).expect(0);
    bare.run(&["read", "--format", "none"], b"").expect(0);
    bare.run(&["snapshot", "put", "state", "--offset", "1"], b"state").expect(0);

    let trace = std::fs::read_to_string(trace).expect("the trace");
    let calls = trace.lines().filter_map(|line| Some(line.split_whitespace().nth(1)?.split_once('(')?.0));
    let mut calls = BTreeSet::from_iter(calls);
    assert!(calls.contains("mincore") && calls.contains("fdatasync"), "{calls:?}");
    calls.retain(|call| !allowed.iter().any(|name| name == call));
    assert!(calls.is_empty(), "{calls:?}");
}

/// The system calls that `name` stands for in a unit: itself, or all members of a set.
fn system_calls(name: &str) -> Vec<String> {
    if !name.starts_with('@') {
        return vec![name.to_owned()];
    }
    let listed = finish(isolated("systemd-analyze").args(["syscall-filter", name]), b"").expect(0).text();
    let members = listed.lines().skip(1).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    members.flat_map(system_calls).collect()
}

/// Read-only directories, as in the sandbox of the service.
#[test]
fn what_the_sandbox_does_not_let_a_node_write_is_named_with_what_to_do() {
    let bare = Bare::made(1, &["log.file=log/n1.log"]);
    let (dir, graven) = (bare.dir.join("n1"), env!("CARGO_BIN_EXE_graven"));
    let start = format!("{graven} start --config {}/graven.toml", dir.display());
    let missing = finish(isolated("sh").args(["-c", &start]), b"").expect(2);
    assert!(missing.stderr.contains("log/n1.log: No such file") && missing.stderr.contains("make its directory"));
    std::fs::create_dir(dir.join("log")).expect("made");
    if let Some(done) = among_own_mounts(&format!("mount -t tmpfs -o ro none {}/log; {start}", dir.display())) {
        let refused = done.expect(2).stderr;
        assert!(refused.contains("Read-only file system") && refused.contains("below /var/log"), "{refused}");
    }
    let data = dir.join("data");
    if let Some(done) = among_own_mounts(&format!("mount --bind -o ro {0} {0}; {start}", data.display())) {
        let refused = done.expect(1).stderr;
        assert!(
            refused.contains("data is on a read-only file system") && refused.contains("ReadWritePaths"),
            "{refused}"
        );
    }
}
