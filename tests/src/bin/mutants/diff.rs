//! Unified diffs that are applied by content.
//!
//! Line numbers and indentation are ignored, so that a diff survives edits nearby. The context and
//! the removed lines of a hunk must match exactly one place in its file.

use std::path::{Path, PathBuf};

use crate::Result;
use crate::tree::{Files, Sources};

/// A diff with at least one hunk.
pub(crate) struct Diff {
    hunks: Vec<Hunk>,
}

impl Diff {
    pub(crate) fn parse(text: &str) -> Result<Diff> {
        let mut path = None;
        let mut hunks = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with("--- ")) {
            if let Some(name) = line.strip_prefix("+++ b/") {
                path = Some(PathBuf::from(name));
            } else if line.starts_with("@@") {
                let path = path.clone().ok_or("a hunk precedes the line `+++ b/PATH`")?;
                hunks.push(Hunk { path, before: Vec::new(), after: Vec::new() });
            } else {
                hunks.last_mut().ok_or_else(|| format!("`{line}` is outside of a hunk"))?.push(line)?;
            }
        }
        if hunks.is_empty() || hunks.iter().any(|hunk| hunk.before.is_empty() || hunk.before == hunk.after) {
            return Err("a diff needs hunks, each with a change and a line to match".to_owned());
        }
        Ok(Diff { hunks })
    }

    pub(crate) fn first_path(&self) -> &Path {
        &self.hunks[0].path
    }

    /// The files that the diff changes, with their new content.
    pub(crate) fn apply(&self, sources: &Sources) -> Result<Files> {
        let mut changed = Files::new();
        for hunk in &self.hunks {
            let path = hunk.path.display();
            let bytes = changed.get(&hunk.path).map(Vec::as_slice).or_else(|| sources.file(&hunk.path));
            let text = String::from_utf8_lossy(bytes.ok_or_else(|| format!("{path} does not exist"))?);
            let text = hunk.apply(&text).map_err(|error| format!("{path}: {error}"))?;
            changed.insert(hunk.path.clone(), text.into_bytes());
        }
        Ok(changed)
    }
}

struct Hunk {
    path: PathBuf,
    before: Vec<String>,
    after: Vec<String>,
}

impl Hunk {
    fn push(&mut self, line: &str) -> Result<()> {
        let Some((sign @ (" " | "-" | "+"), code)) = line.split_at_checked(1) else {
            return Err(format!("`{line}` does not begin with a space, `-` or `+`"));
        };
        if code.trim_start().starts_with("//") {
            return Err("a hunk contains a comment, so rewording that comment would break it".to_owned());
        }
        if sign != "+" {
            self.before.push(code.to_owned());
        }
        if sign != "-" {
            self.after.push(code.to_owned());
        }
        Ok(())
    }

    fn apply(&self, text: &str) -> Result<String> {
        let mut lines: Vec<&str> = text.lines().collect();
        let matches = |window: &[&str]| window.iter().zip(&self.before).all(|(line, old)| line.trim() == old.trim());
        let windows = lines.windows(self.before.len()).enumerate();
        let places: Vec<usize> = windows.filter(|(_, window)| matches(window)).map(|(at, _)| at).collect();
        let [at] = places[..] else {
            return Err(format!("the hunk at `{}` matches {} places", self.before[0].trim(), places.len()));
        };
        lines.splice(at..at + self.before.len(), self.after.iter().map(String::as_str));
        Ok(lines.join("\n") + "\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "--- a/a.rs\n+++ b/a.rs\n@@ -70,2 +70,2 @@\n";

    fn apply(text: &str) -> Result<String> {
        Diff::parse(&format!("{HEADER} write();\n-sync();\n+skip();\n"))?.hunks[0].apply(text)
    }

    #[test]
    fn a_hunk_applies_at_any_line_and_indentation() {
        assert_eq!(apply("sync();\n  write();\n  sync();\n").as_deref(), Ok("sync();\nwrite();\nskip();\n"));
    }

    #[test]
    fn a_hunk_must_match_exactly_once() {
        assert!(apply("sync();\nwrite();\n").is_err_and(|error| error.contains("0 places")));
        assert!(apply(&"write();\nsync();\n".repeat(2)).is_err_and(|error| error.contains("2 places")));
    }

    #[test]
    fn hunks_with_a_comment_or_without_a_change_or_an_anchor_are_refused() {
        for hunk in [" // Why.\n-sync();\n", " sync();\n", "+sync();\n", ""] {
            assert!(Diff::parse(&format!("{HEADER}{hunk}")).is_err(), "{hunk}");
        }
    }
}
