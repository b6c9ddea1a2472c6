//! Runs the pages in docs/start exactly as printed.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::bare::skipped;
use crate::common::{finish, isolated};
use crate::page::Terminal;

/// The code blocks of a page in this language.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begin = format!("```{language}\n");
    let blocks: Vec<&str> = page.split(&begin).skip(1).filter_map(|rest| Some(rest.split_once("```")?.0)).collect();
    assert!(!blocks.is_empty(), "the page has no {language}");
    blocks
}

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
const PYTHON: &str = include_str!("../../../docs/start/python.md");
const RUST: &str = include_str!("../../../docs/start/rust.md");

/// Saves the Python program of the page, with the ports of this cluster. Returns `false` without
/// Python.
fn save_python(terminal: &Terminal) -> bool {
    if !isolated("python3").arg("--version").output().is_ok_and(|done| done.status.success()) {
        skipped("python3 is not installed");
        return false;
    }
    let mut program = blocks(PYTHON, "python")[0].to_owned();
    for node in 1..=3 {
        let address = format!("http://localhost:{}", 5462 + 10 * node);
        assert!(program.contains(&address), "the page names {address}");
        program = program.replace(&address, &format!("http://localhost:{}", terminal.dev.base_port + 10 * node - 8));
    }
    fs::write(terminal.home.path().join("orders.py"), program).expect("written");
    true
}

/// The pages are run one after another on the same cluster, in any order, and some of them twice.
#[test]
fn the_pages_print_what_they_say_whatever_was_typed_before() {
    let mut terminal = Terminal::open();
    let has_python = save_python(&terminal);
    for page in [SHELL, PYTHON, PYTHON, SHELL] {
        if page == SHELL || has_python {
            follow(&mut terminal, page);
        }
    }
}

/// Only with GRAVEN_LONG=1, because it compiles the client again.
#[test]
fn the_page_for_rust_after_that_for_the_shell() {
    if std::env::var_os("GRAVEN_LONG").is_none() {
        return;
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
        let done = finish(cargo.env("CARGO_TARGET_DIR", home.join("target")), b"").expect(0);
        assert_eq!(done.text(), blocks(RUST, "text")[0]);
    }
}
