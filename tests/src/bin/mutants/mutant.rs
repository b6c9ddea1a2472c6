//! The file of a mutant: a description, the commands that must fail, and a diff.

use std::path::Path;

use crate::Result;
use crate::command::Command;
use crate::diff::Diff;
use crate::tree::Sources;

/// A bug and one command that must find it. A file with a line `Search:` makes two of these.
pub(crate) struct Mutant {
    pub(crate) name: String,
    pub(crate) command: Command,
    /// The properties by which the simulator or the search may find the bug. Empty for other tests.
    pub(crate) found_by: Vec<String>,
    pub(crate) diff: Diff,
}

impl Mutant {
    /// All mutants, ordered by name.
    pub(crate) fn all(sources: &Sources) -> Result<Vec<Mutant>> {
        let mut mutants = Vec::new();
        for (path, bytes) in sources.files().filter(|(path, _)| path.parent() == Some(Path::new(DIRECTORY))) {
            if let Some(name) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".diff")) {
                let parsed = Mutant::parse(name, &String::from_utf8_lossy(bytes));
                mutants.extend(parsed.map_err(|error| format!("{}: {error}", path.display()))?);
            }
        }
        if mutants.is_empty() { Err(format!("there are no mutants in {DIRECTORY}")) } else { Ok(mutants) }
    }

    fn parse(name: &str, text: &str) -> Result<Vec<Mutant>> {
        let (head, diff) = text.split_at(text.find("\n--- ").ok_or("there is no diff after the head")? + 1);
        let field = |label: &str| head.lines().find_map(|line| line.strip_prefix(label));
        let command = Command::parse(field("Command: ").ok_or("the head has no line `Command: `")?)?;
        let found_by: Vec<String> =
            field("Found by: ").iter().flat_map(|list| list.split(", ")).map(str::to_owned).collect();
        if found_by.is_empty() == command.is_simulator() {
            return Err("the line `Found by: ` is required for the simulator, and not allowed for a test".to_owned());
        }
        let mut mutants = vec![Mutant { name: name.to_owned(), command, found_by, diff: Diff::parse(diff)? }];

        if let Some(search) = field("Search: ") {
            let (scenario, property) = search.split_once(", ").ok_or("expected `Search: SCENARIO, PROPERTY`")?;
            mutants.push(Mutant {
                name: format!("{name}.search"),
                command: Command::search(scenario)?,
                found_by: vec![property.to_owned()],
                diff: Diff::parse(diff)?,
            });
        }
        Ok(mutants)
    }
}

const DIRECTORY: &str = "tests/mutants";
