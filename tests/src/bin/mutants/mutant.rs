//! The file of a mutant: a description, the command that must fail, and a diff.

use std::path::Path;

use crate::Result;
use crate::command::Command;
use crate::diff::Diff;
use crate::tree::Sources;

pub(crate) struct Mutant {
    pub(crate) name: String,
    pub(crate) command: Command,
    /// The properties by which the simulator may find the bug. Empty for a test.
    pub(crate) found_by: Vec<String>,
    pub(crate) diff: Diff,
}

impl Mutant {
    /// All mutants, ordered by name.
    pub(crate) fn all(sources: &Sources) -> Result<Vec<Mutant>> {
        let mut mutants = Vec::new();
        for (path, bytes) in sources.files().filter(|(path, _)| path.parent() == Some(Path::new(DIRECTORY))) {
            if let Some(name) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".diff")) {
                let mutant = Mutant::parse(name, &String::from_utf8_lossy(bytes));
                mutants.push(mutant.map_err(|error| format!("{}: {error}", path.display()))?);
            }
        }
        if mutants.is_empty() { Err(format!("there are no mutants in {DIRECTORY}")) } else { Ok(mutants) }
    }

    fn parse(name: &str, text: &str) -> Result<Mutant> {
        let (head, diff) = text.split_at(text.find("\n--- ").ok_or("there is no diff after the head")? + 1);
        let field = |label: &str| head.lines().find_map(|line| line.strip_prefix(label));
        let command = Command::parse(field("Command: ").ok_or("the head has no line `Command: `")?)?;
        let found_by: Vec<String> =
            field("Found by: ").iter().flat_map(|list| list.split(", ")).map(str::to_owned).collect();
        if found_by.is_empty() == command.is_simulator() {
            return Err("the line `Found by: ` is required for the simulator, and not allowed for a test".to_owned());
        }
        Ok(Mutant { name: name.to_owned(), command, found_by, diff: Diff::parse(diff)? })
    }
}

const DIRECTORY: &str = "tests/mutants";
