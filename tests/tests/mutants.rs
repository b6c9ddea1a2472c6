//! The deliberate bugs in `tests/mutants` still fit the sources. With the feature `all-tests` and
//! `GRAVEN_LONG=1`, each is also built and must be found by its command.

use std::process::Command;

use graven_test_support::watch;

fn mutants(argument: &str) {
    watch();
    // Not isolated: cargo may need the proxy to reach the registry.
    let ran = Command::new(env!("CARGO_BIN_EXE_mutants")).arg(argument).output().expect("mutants starts");
    println!("{}", String::from_utf8_lossy(&ran.stdout));
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
}

#[test]
fn every_mutant_applies() {
    mutants("--check");
}

#[cfg(feature = "all-tests")]
mod slow {
    use graven_test_support::{is_long, skipped_as_long};

    use super::*;

    #[test]
    fn in_a_long_run_every_mutant_is_found() {
        if is_long() {
            mutants("--all");
        } else {
            skipped_as_long();
        }
    }
}
