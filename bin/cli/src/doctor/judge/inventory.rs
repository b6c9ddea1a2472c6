//! Findings about snapshots and states with too few copies.

use graven_protocol::inventory::Shortfall;

use super::{Found, Level};

pub(super) fn judge(shortfalls: &[Shortfall], found: &mut Found) {
    for Shortfall { item, copies, voters, is_lost } in shortfalls {
        if *is_lost {
            let advice = "start a member that has it; otherwise see \"Lost snapshot\" in docs/operate/operations.md";
            found.add(Level::Error, "no_copy", None, format!("no running member has {item}"), advice);
        } else {
            let what = format!("only {copies} of the {voters} voters run and have {item}");
            let advice = "keep all nodes running until the others have fetched it; if that lasts, read their logs";
            found.add(Level::Warning, "few_copies", None, what, advice);
        }
    }
}
