//! Runs the commands of the README and the tour for a local cluster, as they are printed.
//!
//! Those for HTTP and Kafka name fixed ports, so they run in a network namespace. The output
//! depends on the election, so it is checked only for what the README says about it.

use std::fmt::Write as _;

use crate::common::wait_for;
use crate::operations_page::Terminal;

const README: &str = include_str!("../../../README.md");

/// Ends the quick start's consumer with the shell. `copied` waits until the consumer has written
/// the given number of bytes, as it has when a person types.
const CONSUMER: &str = r#"
set -e
trap 'kill $!' EXIT
copied() {
    until [ -e copy ] && [ "$(wc -c <copy)" -ge "$1" ]; do kill -0 $!; sleep 0.1; done
}
"#;

/// The code blocks of a page in this language.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("```{language}\n");
    let blocks: Vec<&str> = page.split(&begin).skip(1).filter_map(|rest| Some(rest.split_once("```")?.0)).collect();
    assert!(!blocks.is_empty(), "the page has no {language}");
    blocks
}

fn section(page: &'static str, title: &str) -> &'static str {
    let (_, rest) = page.split_once(&format!("## {title}\n")).expect("the section");
    rest.split("\n## ").next().expect("a section")
}

/// A shell script that prints and runs each command. `adapt` may add a wait to a command.
fn script<'a>(commands: impl Iterator<Item = &'a str>, adapt: impl Fn(&str) -> String) -> String {
    let mut script = String::new();
    for command in commands.filter(|line| !line.starts_with("cargo ")) {
        let _ = writeln!(script, "printf '\\n$ %s\\n' {}\n{}", quoted(command), adapt(command));
    }
    script
}

fn quoted(command: &str) -> String {
    format!("'{}'", command.replace('\'', r"'\''"))
}

/// The output of the first command that contains `part`.
fn printed<'a>(transcript: &'a str, part: &str) -> &'a str {
    let mut steps = transcript.split("\n$ ").filter_map(|step| step.split_once('\n'));
    steps.find(|(command, _)| command.contains(part)).unwrap_or_else(|| panic!("{part}: {transcript}")).1
}

/// Files of the test stand in for those in `/etc`, which not every machine has.
#[test]
fn the_quick_start_works_as_printed() {
    let lines = |numbers: std::ops::Range<u32>| String::from_iter(numbers.map(|number| format!("line {number}\n")));
    let terminal = Terminal::open();
    std::fs::write(terminal.home.path().join("services"), lines(0..361)).expect("written");
    std::fs::write(terminal.home.path().join("hosts"), lines(361..364)).expect("written");
    wait_for("n1 to lead", || terminal.dev.run(&["transfer", "n1"]).status.success().then_some(()));

    let shown = blocks(section(README, "Quick start"), "console").into_iter().flat_map(str::lines);
    let commands = script(shown.filter_map(|line| line.strip_prefix("$ ")), |command| {
        let command = command.replace("/etc/", "");
        if command.starts_with("kill ") {
            format!("copied $(wc -c <services)\n{command}")
        } else if command.contains("| cmp ") {
            format!("copied $(cat services hosts | wc -c)\n{command}")
        } else {
            command
        }
    });
    let transcript = terminal.types(&format!("{CONSUMER}{commands}")).expect(0).text();

    assert_eq!(printed(&transcript, "append /etc/services"), "0..360\n");
    assert_eq!(printed(&transcript, "append /etc/hosts"), "361..363\n");
    assert_eq!(printed(&transcript, "| cmp "), "identical\n");
    assert!(printed(&transcript, "graven status").contains("unreachable"), "{transcript}");
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::path::Path;

    use graven_test_support::{isolated, skipped};

    use super::*;
    use crate::bare_cluster::works;
    use crate::common::finish;

    const TOUR: &str = include_str!("../../../docs/start/tour.md");

    const NO_NAMESPACE: i32 = 77;

    /// Leaves a cluster as the quick start does: with records, and without n1. All processes end
    /// with the shell, which is the first process of their namespace.
    const PRELUDE: &str = r#"
ip link set lo up || exit 77
mkfifo ready
graven dev --set wal.segment_bytes=64K --set raft.election_ms=1000 >ready 2>dev.log &
read -r line <ready || { cat dev.log >&2; exit 1; }
kill -9 $(cat graven-dev/n1/graven.pid)
seq 364 | graven append --timeout 60s || exit
set -e -o pipefail
# Runs a command that never ends, until it has printed the first argument. The second one is a
# command that causes this.
follow() {
    : >followed
    eval "$3" >>followed &
    until grep -q "$1" followed; do kill -0 $! && eval "$2" >/dev/null; sleep 0.1; done
    cat followed
}
"#;

    #[test]
    fn the_commands_for_what_is_built_on_the_log_work_as_printed() {
        let has = |program: &str| works("sh", &["-c", &format!("command -v {program}")]);
        if let Some(program) = ["unshare", "ip", "curl", "bash"].into_iter().find(|program| !has(program)) {
            return skipped(&format!("{program} is not installed"));
        }

        let listed = blocks(section(TOUR, "Built on the log"), "sh").into_iter().flat_map(str::lines);
        let commands = script(listed, |command| {
            if command.starts_with("curl -N") {
                format!("follow live 'echo live | graven append' {}", quoted(command))
            } else if command.starts_with("graven work") {
                format!("follow 'billed hello' : {}", quoted(command))
            } else if command.contains("kcat ") && !has("kcat") {
                skipped("kcat is not installed: graven appends in its place");
                "echo hello | graven append --stream orders".to_owned()
            } else {
                command.to_owned()
            }
        });

        let home = tempfile::tempdir().expect("a directory");
        let programs = Path::new(env!("CARGO_BIN_EXE_graven")).parent().expect("a directory");
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = isolated("unshare");
        shell.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", &format!("{PRELUDE}{commands}")]);
        let done = finish(shell.current_dir(home.path()).env("PATH", path), b"");
        if done.code() == NO_NAMESPACE || done.stderr.starts_with("unshare:") {
            return skipped("a network namespace is not allowed here");
        }
        assert_eq!(printed(&done.expect(0).text(), "-d 'hello'").trim(), r#"{"first":364,"last":364}"#);
    }
}
