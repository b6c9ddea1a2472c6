//! The deliberate bugs in `tests/mutants` still fit the sources. With the feature `all-tests` and
//! `GRAVEN_LONG=1`, each is also built and must be found by its command.

#[path = "common/skip.rs"]
mod skip;
#[path = "common/watchdog.rs"]
mod watchdog;

use std::process::Command;

fn mutants(argument: &str) {
    watchdog::watch();
    // Not isolated: cargo may need the proxy to reach the registry.
    let ran = Command::new(env!("CARGO_BIN_EXE_mutants")).arg(argument).output().expect("mutants starts");
    println!("{}", String::from_utf8_lossy(&ran.stdout));
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
}

#[test]
fn every_mutant_applies() {
    mutants("--check");
}

#[test]
#[cfg(feature = "all-tests")]
fn in_a_long_run_every_mutant_is_found() {
    if std::env::var_os("GRAVEN_LONG").is_some_and(|value| value == "1") {
        mutants("--all");
    } else {
        skip::skipped_as_long();
    }
}
