//! The trace of a run, one line per event: its text, its hash, or nothing, which is the fastest.
//!
//! Two runs of one seed must have equal traces; the hash proves that without storing the text.

use std::fmt;

use xxhash_rust::xxh3::Xxh3;

/// The trace of a run.
pub struct Trace {
    to: TraceTo,
    hash: Xxh3,
    text: String,
}

/// Destination of the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceTo {
    /// Discarded, and never formatted.
    Nothing,
    /// Only a hash.
    Hash,
    /// Memory.
    Memory,
    /// Standard output.
    Output,
}

struct Hashing<'a>(&'a mut Xxh3);

impl fmt::Write for Hashing<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({:016x})", self.hash())
    }
}

impl Trace {
    /// An empty trace.
    #[must_use]
    pub fn new(to: TraceTo) -> Trace {
        Trace { to, hash: Xxh3::new(), text: String::new() }
    }

    /// Adds a line.
    pub fn line(&mut self, now_us: u64, what: fmt::Arguments<'_>) {
        use fmt::Write as _;
        if self.to == TraceTo::Nothing {
            return;
        }
        // Neither sink can fail.
        let _ = writeln!(Hashing(&mut self.hash), "{now_us} {what}");
        match self.to {
            TraceTo::Memory => drop(writeln!(self.text, "{now_us} {what}")),
            TraceTo::Output => println!("{:>12.6} {what}", now_us as f64 / 1e6),
            TraceTo::Hash | TraceTo::Nothing => {}
        }
    }

    /// Hash of all lines so far; with [`TraceTo::Nothing`], of none.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash.digest()
    }

    /// The text, if it was kept in memory.
    #[must_use]
    pub fn into_text(self) -> Option<String> {
        (self.to == TraceTo::Memory).then_some(self.text)
    }
}
