//! Groups the commands in `graven --help` under headings. clap has no such feature.

use std::fmt::Write as _;

struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

/// The headings of `graven --help`, each with its commands. A command that is missing here is
/// listed under [`OTHER`].
const GROUPS: [Group; 7] = [
    Group { heading: "Run nodes", commands: &["dev", "init", "start"] },
    Group { heading: "Write and read", commands: &["append", "read", "stream", "cursor", "work", "transact"] },
    Group { heading: "Coordinate", commands: &["key", "lock", "elect", "fence"] },
    Group { heading: "Operate and measure", commands: &["status", "doctor", "space", "member", "transfer", "bench"] },
    Group { heading: "Free disk space", commands: &["trim", "snapshot", "archive"] },
    Group { heading: "Back up and repair", commands: &["backup", "bucket", "restore", "recover", "wal"] },
    Group { heading: "Secure and audit", commands: &["certs", "audit", "verify"] },
];
const OTHER: &str = "Other";

/// Replaces the section "Commands" in clap's help for the whole program. Each command keeps the
/// lines that clap has aligned and wrapped for it. The help of a subcommand is returned unchanged.
pub(crate) fn with_headings(help: &str) -> String {
    // Recognise the top-level help by its first command, `dev`. No list of subcommands begins so.
    let Some((before, rest)) = help.split_once("Commands:\n").filter(|(_, rest)| rest.starts_with("  dev")) else {
        return help.to_owned();
    };
    let (list, after) = rest.split_at(rest.find("\nOptions:").unwrap_or(rest.len()));
    let mut entries = entries(list);

    let mut text = before.to_owned();
    for group in GROUPS {
        let _ = writeln!(text, "{}:", group.heading);
        for name in group.commands {
            text.extend(entries.extract_if(.., |entry| entry.split_whitespace().next() == Some(name)));
        }
        text.push('\n');
    }
    format!("{text}{OTHER}:\n{}{after}", entries.concat())
}

/// Splits clap's list into the lines of each command. A continued line is indented further.
fn entries(list: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for line in list.split_inclusive('\n') {
        match entries.last_mut() {
            Some(entry) if line.starts_with("   ") => entry.push_str(line),
            _ => entries.push(line.to_owned()),
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_listed_once_under_a_heading_at_any_width() {
        for width in [30, 60, 100] {
            let mut program = Cli::command().term_width(width);
            let plain = program.render_help().to_string();
            let help = with_headings(&plain);

            let section = |text: &str, heading: &str| {
                let (_, rest) = text.split_once(heading).expect("the heading");
                entries(rest.split_once("\nOptions:").expect("the options").0)
            };
            for entry in section(&plain, "Commands:\n") {
                assert_eq!(help.matches(&entry).count(), 1, "{entry}");
            }

            let others = section(&help, "Other:\n");
            let names = Vec::from_iter(others.iter().filter_map(|entry| entry.split_whitespace().next()));
            assert_eq!(names, ["completions", "man", "help"], "add a new command to GROUPS");
        }
    }

    #[test]
    fn the_help_of_a_subcommand_is_unchanged() {
        for command in Cli::command().get_subcommands_mut() {
            let plain = command.render_help().to_string();
            assert_eq!(with_headings(&plain), plain);
        }
    }
}
