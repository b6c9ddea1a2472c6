//! Runs the README's commands for a local cluster as they are printed, apart from those of cargo.
//!
//! They name fixed ports, so they run in a network namespace. Their output depends on the files in
//! `/etc` and on the election, so it is checked only for what the README says about it.

use std::fmt::Write as _;
use std::path::Path;

use crate::bare_cluster::{skipped, works};
use crate::common::{finish, isolated};
use crate::start::blocks;

const README: &str = include_str!("../../../README.md");
const NO_NAMESPACE: i32 = 77;

/// Starts the cluster, with small segments and n1 as its leader. All processes end with the shell,
/// which is the first process of their namespace.
const PRELUDE: &str = r#"
ip link set lo up || exit 77
mkfifo ready
graven dev --set wal.segment_bytes=64K >ready 2>dev.log &
read -r line <ready || { cat dev.log >&2; exit 1; }
graven transfer -q --timeout 60s n1 || exit
printf '#!/bin/sh\necho "billed $(cat)"\n' >bill && chmod +x bill
set -e -o pipefail
# Runs a command that never ends, until it has printed the first argument. The second one is a
# command that causes this.
follow() {
    : >followed
    eval "$3" >>followed &
    until grep -q "$1" followed; do kill -0 $! && eval "$2" >/dev/null; sleep 0.1; done
    cat followed
}
# Waits until the consumer has copied the given number of bytes, as it has when a person types.
copied() {
    until [ -e copy ] && [ "$(wc -c <copy)" -ge "$1" ]; do kill -0 $!; sleep 0.1; done
}
"#;

fn section(title: &str) -> &'static str {
    let (_, rest) = README.split_once(&format!("## {title}\n")).expect("the section");
    rest.split("\n## ").next().expect("a section")
}

/// The commands that use the cluster of `graven dev`, in their order.
fn commands() -> Vec<&'static str> {
    let transcript = blocks(section("Quick start"), "console").into_iter().flat_map(str::lines);
    let typed = transcript.filter_map(|line| line.strip_prefix("$ "));
    let listed = blocks(section("Built on the log"), "sh").into_iter().flat_map(str::lines);
    typed.chain(listed).filter(|line| !line.starts_with("cargo ")).collect()
}

#[test]
fn the_quick_start_works_as_printed() {
    let has = |program: &str| works("sh", &["-c", &format!("command -v {program}")]);
    if let Some(program) = ["unshare", "ip", "curl", "bash"].into_iter().find(|program| !has(program)) {
        return skipped(&format!("{program} is not installed"));
    }
    let Ok(services) = std::fs::read_to_string("/etc/services") else { return skipped("/etc/services is missing") };
    let mut script = PRELUDE.to_owned();
    for command in commands() {
        let quoted = format!("'{}'", command.replace('\'', r"'\''"));
        let line = if command.starts_with("curl -N") {
            format!("follow live 'echo live | graven append' {quoted}")
        } else if command.starts_with("graven work") {
            format!("follow 'billed hello' : {quoted}")
        } else if command.starts_with("kill ") {
            format!("copied $(wc -c </etc/services)\n{command}")
        } else if command.contains("| cmp ") {
            format!("copied $(cat /etc/services /etc/hosts | wc -c)\n{command}")
        } else if command.contains("kcat ") && !has("kcat") {
            eprintln!("kcat is not installed: graven appends in its place");
            "echo hello | graven append --stream orders".to_owned()
        } else {
            command.to_owned()
        };
        let _ = writeln!(script, "printf '\\n$ %s\\n' {quoted}\n{line}");
    }

    let home = tempfile::tempdir().expect("a directory");
    let programs = Path::new(env!("CARGO_BIN_EXE_graven")).parent().expect("a directory");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = isolated("unshare");
    shell.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", &script]);
    let done = finish(shell.current_dir(home.path()).env("PATH", path), b"");
    if done.code() == NO_NAMESPACE || done.stderr.starts_with("unshare:") {
        return skipped("a network namespace is not allowed here");
    }
    check(&done.expect(0).text(), &Vec::from_iter(services.lines()));
}

fn check(transcript: &str, services: &[&str]) {
    let printed = |part: &str| {
        let mut steps = transcript.split("\n$ ").filter_map(|step| step.split_once('\n'));
        steps.find(|(command, _)| command.contains(part)).unwrap_or_else(|| panic!("{part}: {transcript}")).1
    };
    let hosts = std::fs::read_to_string("/etc/hosts").expect("a file").lines().count();
    let end = services.len() + hosts;
    assert_eq!(printed("append /etc/services"), format!("0..{}\n", services.len() - 1));
    assert_eq!(printed("append /etc/hosts"), format!("{}..{}\n", services.len(), end - 1));
    assert_eq!(printed("| cmp "), "identical\n");
    assert!(printed("graven status").contains("unreachable"), "{transcript}");
    assert_eq!(printed("-d 'hello'").trim(), format!(r#"{{"first":{end},"last":{end}}}"#));
}
