//! Runs the pages in docs/start exactly as printed.

use std::fs;
use std::path::Path;
use std::process::Command;

use graven_test_support::{is_long, skipped_as_long};

use crate::common::{PATIENCE, finish_within};
use crate::operations_page::Terminal;
use crate::readme::blocks;

/// Runs the commands of a page, and compares their output.
fn follow(terminal: &mut Terminal, page: &str) {
    for block in blocks(page, "console") {
        for command in block.split("$ ").skip(1).filter(|command| !command.is_empty()) {
            let (line, printed) = command.split_once('\n').expect("a line");
            if line == START_IN_BACKGROUND {
                // Run as a command, the node would outlive the test.
                terminal.dev.start_node("n1");
                continue;
            }
            let done = terminal.types(&format!("({line}) 2>&1")).expect(0);
            assert_eq!(done.text(), printed, "$ {line}");
        }
    }
}

const START_IN_BACKGROUND: &str = "graven start --config graven-dev/n1/graven.toml >/dev/null 2>&1 &";
const SHELL: &str = include_str!("../../../docs/start/shell.md");
const RUST: &str = include_str!("../../../docs/start/rust.md");

#[test]
fn the_page_for_the_shell_prints_the_same_when_it_is_followed_again() {
    let mut terminal = Terminal::open();
    for _ in 0..2 {
        follow(&mut terminal, SHELL);
    }
}

/// Only with GRAVEN_LONG=1, because it compiles the client again.
#[test]
fn the_page_for_rust_after_that_for_the_shell() {
    if !is_long() {
        return skipped_as_long();
    }
    let mut terminal = Terminal::open();
    follow(&mut terminal, SHELL);
    let home = terminal.home.path();
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    std::os::unix::fs::symlink(checkout, home.join("graven")).expect("a link");
    let commands = blocks(RUST, "sh")[0].replace('\n', " && ") + "true";
    terminal.types(&commands).expect(0);
    fs::write(home.join("orders/src/main.rs"), blocks(RUST, "rust")[0]).expect("written");
    for _ in 0..2 {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["run", "-q", "--", "../graven-dev/client.toml"]).current_dir(home.join("orders"));
        cargo.env("CARGO_TARGET_DIR", home.join("target"));
        // The first run compiles all dependencies, beside other tests.
        let done = finish_within(&mut cargo, b"", 5 * PATIENCE).expect(0);
        assert_eq!(done.text(), blocks(RUST, "text")[0]);
    }
}
