//! The command that must fail with a mutant, and the interpretation of its output.

use crate::Result;

/// `cargo run TARGET --bin sim -- ARGUMENTS` or `cargo test TARGET -- ARGUMENTS`.
pub(crate) struct Command {
    pub(crate) target: Target,
    pub(crate) arguments: Vec<String>,
}

/// A program to build, with the arguments of cargo that select it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Simulator(Vec<String>),
    Test(Vec<String>),
}

impl Command {
    pub(crate) fn parse(line: &str) -> Result<Command> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let (cargo, arguments) = line.split_once(" -- ").ok_or("the command has no arguments after ` -- `")?;
        let target = if let Some(selection) = cargo.strip_prefix("cargo test ") {
            Target::Test(words(selection))
        } else if let Some(selection) = cargo.strip_prefix("cargo run ")
            && selection.ends_with("--bin sim")
            && arguments.contains("--seeds ")
        {
            Target::Simulator(words(selection))
        } else {
            return Err("the command is neither `cargo test ..` nor `cargo run .. --bin sim -- --seeds ..`".to_owned());
        };
        Ok(Command { target, arguments: words(arguments) })
    }

    /// The command that runs one scenario of the core's bounded search.
    pub(crate) fn search(scenario: &str) -> Result<Command> {
        Command::parse(&format!("cargo test {SEARCH} -- --exact {scenario}"))
    }

    pub(crate) fn is_search(&self) -> bool {
        matches!(&self.target, Target::Test(selection) if selection.join(" ") == SEARCH)
    }

    pub(crate) fn is_simulator(&self) -> bool {
        matches!(self.target, Target::Simulator(_))
    }

    /// The simulator's arguments, with the range of seeds narrowed to `seed`.
    pub(crate) fn arguments_for_seed(&self, seed: u64) -> Vec<String> {
        let mut arguments = self.arguments.clone();
        if let Some(range) = arguments.iter_mut().skip_while(|word| *word != "--seeds").nth(1) {
            *range = format!("{seed}..{}", seed + 1);
        }
        arguments
    }
}

/// The seed and the property of the violation in the simulator's output.
pub(crate) fn violation(output: &str) -> Option<(u64, &str)> {
    output.lines().find_map(|line| {
        let (seed, rest) = line.strip_prefix("seed ")?.split_once(": ")?;
        Some((seed.parse().ok()?, rest.split_once(" does not hold at step ")?.0))
    })
}

/// The property of the violation in the search's output.
pub(crate) fn search_violation(output: &str) -> Option<&str> {
    output.lines().find_map(|line| Some(line.strip_prefix("violation: ")?.split_once(" does not hold after ")?.0))
}

/// Whether the simulator printed a summary without violations.
pub(crate) fn is_clean(output: &str) -> bool {
    let mut summaries = output.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    summaries.any(|summary| summary["violations"] == 0)
}

/// Whether a test program ran at least one test, and all of them passed.
pub(crate) fn tests_passed(output: &str) -> bool {
    let summary = output.lines().rev().find_map(|line| line.strip_prefix("test result: "));
    summary.is_some_and(|summary| summary.starts_with("ok. ") && !summary.starts_with("ok. 0 passed"))
}

/// The arguments of cargo that select the core's bounded search.
const SEARCH: &str = "-p graven-raft --features all-tests --test search";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_matches_no_test_does_not_pass() {
        assert!(tests_passed("test result: ok. 10 passed; 0 failed"));
        assert!(!tests_passed("test result: ok. 0 passed; 0 failed; 12 filtered out"));
        assert!(!tests_passed("test result: FAILED. 1 passed; 1 failed"));
        assert!(!tests_passed("error: Unrecognized option"));
    }

    #[test]
    fn a_search_that_fails_without_a_violation_has_found_nothing() {
        assert_eq!(search_violation("violation: durability does not hold after 3 steps: detail\n"), Some("durability"));
        assert_eq!(search_violation("the search figure_8 does not reach its goal\n"), None);
    }

    #[test]
    fn the_seed_of_a_violation_can_be_run_alone() {
        let command = Command::parse("cargo run --bin sim -- --seeds 0..100 --profile rot").expect("valid");
        let found = violation("  a line of the trace\nseed 7: log matching does not hold at step 12: detail\n");
        assert_eq!(found, Some((7, "log matching")));
        assert_eq!(command.arguments_for_seed(7), ["--seeds", "7..8", "--profile", "rot"]);
    }
}
