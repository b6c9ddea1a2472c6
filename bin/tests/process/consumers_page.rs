//! Runs the programs of docs/use/consumers.md as printed, through an outage and a trim.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use graven_test_support::isolated;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::common::{Dev, SCRIPT_PATIENCE, SMALL_SEGMENTS, wait_for, wait_for_exit};
use crate::operations_page::Terminal;
use crate::readme::blocks;

#[path = "../../examples/consumer.rs"]
#[allow(dead_code, reason = "only the example has a use for `main`")]
mod example;

const PAGE: &str = include_str!("../../../docs/use/consumers.md");
const EXAMPLE: &str = include_str!("../../examples/consumer.rs");
/// The consumers' timeout, which the outage must outlast.
const TIMEOUT: Duration = Duration::from_secs(2);
/// With this variable, the test named [`TEST`] runs the example, in a process that can be stopped.
const AS_EXAMPLE: &str = "RUN_CONSUMER_EXAMPLE";
const TEST: &str = "consumers_page::the_consumers_survive_an_outage_and_a_trim";

/// A program of the page, in its own process group.
struct Consumer {
    child: Child,
    output: PathBuf,
}

impl Consumer {
    fn start(terminal: &Terminal, name: &str, script: &str) -> Consumer {
        let home = terminal.home.path();
        let output = home.join(format!("{name}.out"));
        let file = File::create(&output).expect("created");
        let path = format!("{}:{}", home.display(), std::env::var("PATH").unwrap_or_default());

        // The time limit ends the endless loops if the test is killed.
        let mut command = isolated("timeout");
        command.arg(SCRIPT_PATIENCE.as_secs().to_string()).args(["bash", "-c", script, "consumer.sh", name]);
        command.current_dir(home).env("PATH", path).env("GRAVEN_CLIENT", &terminal.dev.client);
        command.stdout(file.try_clone().expect("cloned")).stderr(file).process_group(0);
        Consumer { child: command.spawn().expect("starts"), output }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).expect("text")
    }

    fn wait_for(&self, text: &str) {
        wait_for(text, || self.output().contains(text).then_some(()));
    }

    fn signal(&self, signal: Signal) {
        let _ = kill_process_group(Pid::from_child(&self.child), signal);
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.signal(Signal::KILL);
            let _ = self.child.wait();
        }
        println!("{}:\n{}", self.output.display(), self.output());
    }
}

/// One node, and a wrapper of `graven` with a short timeout for the consumers.
fn open_terminal() -> Terminal {
    let dev = Dev::start(1, &[SMALL_SEGMENTS]);
    let home = tempfile::tempdir().expect("a temporary directory");
    std::os::unix::fs::symlink(&dev.dir, home.path().join("graven-dev")).expect("a link");

    let wrapper = home.path().join("graven");
    let script = format!("#!/bin/sh\nexec '{}' --timeout {TIMEOUT:?} \"$@\"\n", env!("CARGO_BIN_EXE_graven"));
    fs::write(&wrapper, script).expect("written");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("executable");
    Terminal { dev, home }
}

/// Appends records of three bytes.
fn append(dev: &Dev, count: usize) {
    dev.run_with(&["append", "--stream", "orders"], "abc\n".repeat(count).as_bytes()).expect(0);
}

fn run_example() {
    let mut config = graven::ClientConfig::load("graven-dev/client.toml").expect("a client's file");
    config.timeout = TIMEOUT;
    tokio::runtime::Runtime::new().expect("a runtime").block_on(example::consume(&config, "rust"));
}

#[test]
fn the_page_has_the_program_that_is_tested() {
    let program = EXAMPLE.splitn(3, '\n').nth(2).expect("a program").replace("pub(crate) ", "");
    // The test `service` runs the other programs.
    assert_eq!(blocks(PAGE, "rust").last(), Some(&&*program));
}

#[test]
fn the_consumers_survive_an_outage_and_a_trim() {
    if std::env::var_os(AS_EXAMPLE).is_some() {
        return run_example();
    }
    if isolated("jq").arg("--version").output().is_err() {
        return graven_test_support::skipped("jq is not installed");
    }

    let [copy, store_empty_state, hold, release] = blocks(PAGE, "sh")[..] else { panic!("four blocks") };
    let mut terminal = open_terminal();
    terminal.types(store_empty_state).expect(0);
    append(&terminal.dev, 10);

    let tests = std::env::current_exe().expect("this program");
    let example = format!("{AS_EXAMPLE}=1 '{}' --exact {TEST} --nocapture", tests.display());
    let rust = Consumer::start(&terminal, "rust", &example);
    let shell = Consumer::start(&terminal, "shell", blocks(PAGE, "bash")[0]);
    let mut copier = Consumer::start(&terminal, "copier", copy);
    let both_print = |text: &str| [&rust, &shell].iter().for_each(|consumer| consumer.wait_for(text));
    both_print("30 bytes below offset 10\n");

    // The outage lasts until the script has given up. The Rust program waits.
    terminal.dev.stop();
    shell.wait_for("starting again");
    terminal.dev.resume(&[SMALL_SEGMENTS]).expect("starts");
    append(&terminal.dev, 10);
    both_print("60 bytes below offset 20\n");
    let cursor = ["cursor", "get", "report", "--stream", "orders"];
    wait_for("the copy", || (terminal.dev.run(&cursor).text().trim() == "20").then_some(()));

    // The restart keeps the new records out of the stopped consumers' sockets. The snapshot's state
    // is one that they cannot compute from the records.
    [&rust, &shell, &copier].iter().for_each(|consumer| consumer.signal(Signal::STOP));
    terminal.dev.stop();
    terminal.dev.resume(&[SMALL_SEGMENTS]).expect("starts");
    append(&terminal.dev, 20);
    terminal.types(hold).expect(0);
    terminal.dev.put_snapshot("total", "30", b"7000");
    terminal.dev.run(&["trim", "--before", "30"]).expect(4);
    terminal.types(release).expect(0);
    terminal.dev.run(&["trim", "--before", "30"]).expect(0);

    [&rust, &shell, &copier].iter().for_each(|consumer| consumer.signal(Signal::CONT));
    both_print("7030 bytes below offset 40\n");
    copier.wait_for("trimmed");
    wait_for_exit(&mut copier.child, SCRIPT_PATIENCE);

    // Each consumer in turn stores snapshots and trims, while the other one is stopped.
    let mut end = 40;
    for (running, stopped) in [(&rust, &shell), (&shell, &rust)] {
        stopped.signal(Signal::STOP);
        let old_end = end.to_string();
        wait_for("a trim", || {
            append(&terminal.dev, 1000);
            end += 1000;
            running.wait_for(&format!("{} bytes below offset {end}\n", 7000 + 3 * (end - 30)));
            (terminal.dev.run(&["read", "--from", &old_end, "--count", "1"]).code() == 4).then_some(())
        });
        stopped.signal(Signal::CONT);
    }
}
