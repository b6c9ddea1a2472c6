//! `graven --version`: the version of the program and its commit, then the versions of its formats
//! and protocols.

/// The text of `--version`, before the commit hash is inserted.
pub(crate) const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    "\nlog format 1, client protocol graven-client/1, peer protocol graven-peer/1, configuration 1"
);

/// The warning that this build is not optimised; `None` in an optimised build. Commands such as
/// `bench` and `start` print it, so that nobody judges graven's speed by such a build.
pub(crate) const SLOW_BUILD: Option<&str> = if graven_node::internals::IS_OPTIMISED {
    None
} else {
    Some("this build is not optimised, and several times slower; for real use: cargo install --locked --path bin")
};

/// The commit that a program was built from, if it was built in a checkout.
#[derive(Debug)]
pub struct Commit([u8; DIGITS]);

/// Number of stored hexadecimal digits of a commit hash: a whole SHA-1, or a prefix of a longer
/// hash.
const DIGITS: usize = 40;

impl Commit {
    /// Extracts the checked-out commit from git's reflog. It is `NEW` in the last line, which has
    /// the form `OLD NEW NAME <ADDRESS> TIME ZONE<tab>ACTION`.
    ///
    /// Evaluated at compile time, so that the program contains only the hash, and not the reflog
    /// with its authors' names.
    #[must_use]
    pub const fn last_in(reflog: &[u8]) -> Commit {
        let mut at = reflog.len().saturating_sub(1);
        while at > 0 && reflog[at - 1] != b'\n' {
            at -= 1;
        }
        while at < reflog.len() && reflog[at] != b' ' {
            at += 1;
        }

        let mut digits = [0; DIGITS];
        let mut count = 0;
        while count < DIGITS && at + 1 + count < reflog.len() {
            digits[count] = reflog[at + 1 + count];
            count += 1;
        }
        Commit(digits)
    }

    /// Appends the commit hash to the first line of `version`. Changes nothing if the commit is
    /// unknown.
    pub(crate) fn add_to(&self, version: &str) -> String {
        match std::str::from_utf8(&self.0) {
            Ok(digits) if digits.bytes().all(|b| b.is_ascii_hexdigit()) => {
                version.replacen('\n', &format!(" ({digits})\n"), 1)
            }
            _ => version.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_reflog_names_the_commit() {
        let [old, new] = ["0123456789", "89abcdef01"].map(|part| part.repeat(4));
        let first = format!("{} {old} A B <a@b> 1 +0000\tclone: from x\n", "0".repeat(40));
        let log = format!("{first}{old} {new} A B <a@b> 2 +0000\tcommit: one two\n");
        let shown = |log: &str| Commit::last_in(log.as_bytes()).add_to("graven 0.1.0\nlog format 1\n");
        assert_eq!(shown(&log), format!("graven 0.1.0 ({new})\nlog format 1\n"));
        assert_eq!(shown(&first), format!("graven 0.1.0 ({old})\nlog format 1\n"));
        for none in ["", "\n", "nothing of the kind\n", &first[..60]] {
            assert_eq!(shown(none), "graven 0.1.0\nlog format 1\n", "{none:?}");
        }
    }
}
