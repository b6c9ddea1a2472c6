//! Reports snapshots that are stored on too few members. This covers the snapshots of applications
//! and those of the embedded state machine.

use graven_protocol::inventory::Shortfall;

use super::{Findings, Level};

pub(super) fn judge(shortfalls: &Result<Vec<Shortfall>, String>, found: &mut Findings) {
    match shortfalls {
        Ok(shortfalls) => shortfalls.iter().for_each(|shortfall| judge_item(shortfall, found)),
        Err(cause) => {
            let what = format!("the copies of snapshots were not counted: {cause}");
            found.add(Level::Warning, "no_health", None, what, "try again when the cluster has a lasting leader");
        }
    }
}

pub(super) fn judge_checkpoints(lacking: &[String], found: &mut Findings) {
    for name in lacking {
        let what = "it lacks the checkpoint at which its log begins, and so cannot send a backup";
        found.add(
            Level::Warning,
            "no_checkpoint",
            Some(name),
            what,
            "run `graven archive now`, which deletes no record",
        );
    }
}

fn judge_item(shortfall: &Shortfall, found: &mut Findings) {
    let Shortfall { item, copies, voters, is_lost, lacking, is_checkpoint } = shortfall;
    if *is_checkpoint {
        let what = format!("it has lost {item}, and so cannot bring a member up to date");
        let advice = "it hands the leadership over; if the next leader reports the same, run `graven archive now`";
        return found.add(Level::Warning, "no_checkpoint", lacking.first().map(String::as_str), what, advice);
    }

    if *is_lost {
        let advice = "start a member that has it; otherwise see \"Lost snapshot\" in docs/operate/operations.md";
        return found.add(Level::Error, "no_copy", None, format!("no running member has {item}"), advice);
    }

    if 2 * copies <= *voters {
        let what = format!("only {copies} of the {voters} voters run and have {item}");
        let advice = "keep all nodes running until the others have fetched it; if that lasts, read their logs";
        found.add(Level::Warning, "few_copies", None, what, advice);
    }
    for name in lacking {
        let advice = "wait until it has fetched it from the others; if that lasts, read its log";
        found.add(Level::Warning, "lacks_copy", Some(name), format!("it lacks {item}"), advice);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(shortfalls: &Result<Vec<Shortfall>, String>) -> Vec<&'static str> {
        let mut found = Findings::default();
        judge(shortfalls, &mut found);
        found.findings.iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn a_learner_without_a_copy_is_a_finding_and_so_is_a_failed_count() {
        let lacking = vec!["n4".to_owned()];
        let learner = Shortfall {
            item: "the state".to_owned(),
            copies: 3,
            voters: 3,
            is_lost: false,
            lacking,
            is_checkpoint: false,
        };

        assert_eq!(codes(&Ok(vec![learner.clone()])), ["lacks_copy"]);
        assert_eq!(codes(&Ok(vec![Shortfall { is_checkpoint: true, ..learner.clone() }])), ["no_checkpoint"]);
        assert_eq!(codes(&Ok(vec![Shortfall { copies: 1, ..learner }])), ["few_copies", "lacks_copy"]);
        assert_eq!(codes(&Err("no leader".to_owned())), ["no_health"]);
    }
}
