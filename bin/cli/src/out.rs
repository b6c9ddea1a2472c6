//! Output: buffered stdout, results as JSON or text, tables.
//!
//! Names, values and messages from the cluster may contain control characters, which would colour
//! or garble a terminal. All functions here that take text print it through [`printable`]. Only
//! [`Out::buffer`] takes raw bytes, for payloads that the user asked for.
//!
//! The standard library's handle searches all output for newlines. `graven read` writes millions of
//! records a second, so [`Out`] writes to the file descriptor directly. If the reader of stdout has
//! closed the pipe, [`Out`] returns [`Failure::StdoutClosed`]. The `print` functions go on instead,
//! so that a command still does its work, and its exit status still tells its result.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::iter::repeat_n;
use std::ops::RangeBounds;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::{Serialize, Serializer};
use tokio::sync::Notify;
use unicode_width::UnicodeWidthStr as _;

use super::Global;
use super::error::{CliResult, Failure, Outcome, stdout_failed};
use crate::records::read::delivered::Delivered;

pub(crate) struct Out {
    buffer: Vec<u8>,
    file: File,
    /// Tracks which printed records the reader of stdout has consumed; `None` until [`Out::track`]
    /// is called.
    delivered: Option<Arc<Delivered>>,
    /// For each record in the buffer: the byte position at which the record ends, and the record's
    /// offset plus one.
    ends: Vec<(usize, u64)>,
}

/// The output buffer is flushed at this size: large enough to make system calls negligible, small
/// enough for the CPU cache.
const BUFFER_BYTES: usize = 256 << 10;

impl Out {
    pub(crate) fn stdout() -> CliResult<Out> {
        let fd = io::stdout().as_fd().try_clone_to_owned().map_err(|error| stdout_failed(&error))?;
        Ok(Out {
            buffer: Vec::with_capacity(BUFFER_BYTES + (64 << 10)),
            file: File::from(fd),
            delivered: None,
            ends: Vec::new(),
        })
    }

    /// Starts tracking which records the reader of stdout has consumed.
    pub(crate) fn track(&mut self) -> Arc<Delivered> {
        Arc::clone(self.delivered.insert(Arc::new(Delivered::new(&self.file))))
    }

    /// Notes that the output so far contains all records before `offset`.
    pub(crate) fn reached(&mut self, offset: u64) {
        if self.delivered.is_some() {
            // If a record produced no output, replace the previous element of `ends` instead of
            // adding one, so that the list stays bounded.
            self.ends.pop_if(|(end, _)| *end == self.buffer.len());
            self.ends.push((self.buffer.len(), offset));
        }
    }

    /// The buffer to append to. Call [`Out::maybe_flush`] after each record.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    pub(crate) fn maybe_flush(&mut self) -> CliResult {
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self) -> CliResult {
        let delivered = self.delivered.as_deref();
        if let Some(delivered) = delivered {
            delivered.expect(self.buffer.len(), self.ends.drain(..));
        }

        let mut rest = self.buffer.as_slice();
        let max_bytes = delivered.map_or(usize::MAX, Delivered::write_bytes_max);
        while !rest.is_empty() {
            match self.file.write(&rest[..rest.len().min(max_bytes)]) {
                Ok(0) => return Err(Failure::StdoutClosed),
                Ok(written) => {
                    if let Some(delivered) = delivered {
                        delivered.wrote(written);
                    }
                    rest = &rest[written..];
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Another process that shares this pipe made it non-blocking, and the pipe is full.
                // Retries until the reader has made room.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(Duration::from_millis(1)),
                Err(error) => return Err(stdout_failed(&error)),
            }
        }

        self.buffer.clear();
        Ok(())
    }

    /// Writes `text` with control characters escaped, and flushes.
    pub(crate) fn text(&mut self, text: &str) -> CliResult {
        self.buffer.extend_from_slice(printable(text).as_bytes());
        self.flush()
    }

    /// Writes `line` with control characters escaped, adds a newline, and flushes.
    pub(crate) fn line(&mut self, line: &str) -> CliResult {
        self.buffer.extend_from_slice(printable(line).as_bytes());
        self.buffer.push(b'\n');
        self.flush()
    }

    pub(crate) fn json(&mut self, value: &impl Serialize) -> CliResult {
        let text = serde_json::to_string(value).map_err(Failure::internal)?;
        self.buffer.extend_from_slice(printable_json(&text).as_bytes());
        self.line("")
    }

    /// Watches for a closed stdout, so that `read --follow` ends even if no records arrive.
    pub(crate) fn watch(&self) -> Option<ClosedWatch> {
        let fd = self.file.as_fd().try_clone_to_owned().ok()?;
        let gone = Arc::new(Notify::new());
        let tell = Arc::clone(&gone);
        let wait = move || {
            // No events are requested: poll always reports errors and hang-ups, such as a pipe
            // whose reader is gone.
            let mut fds = [PollFd::new(&fd, PollFlags::empty())];
            while let Ok(0) | Err(Errno::INTR) = poll(&mut fds, None) {}
            tell.notify_one();
        };
        std::thread::Builder::new().name("stdout".to_owned()).spawn(wait).ok()?;
        Some(ClosedWatch { gone })
    }
}

pub(crate) struct ClosedWatch {
    gone: Arc<Notify>,
}

/// Resolves when the reader of stdout has closed the pipe. Never resolves if `watch` is `None`.
pub(crate) async fn closed(watch: Option<&ClosedWatch>) {
    match watch {
        Some(watch) => watch.gone.notified().await,
        None => std::future::pending().await,
    }
}

/// Prints `text` at once, for commands with little output.
pub(crate) fn print(text: &str) -> CliResult {
    despite_closed(Out::stdout()?.text(text))
}

/// Lets a command go on after the reader of stdout has gone.
pub(crate) fn despite_closed(printed: CliResult) -> CliResult {
    match printed {
        Err(Failure::StdoutClosed) => Ok(()),
        printed => printed,
    }
}

/// Escapes characters that could garble a terminal: control characters and Unicode direction marks.
/// Newlines and tabs are kept.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |c| !matches!(c, '\n' | '\t') && is_control(c), |out, c| write!(out, "{}", c.escape_debug()))
}

/// Escapes the characters in encoded JSON that could garble a terminal. The JSON encoder itself
/// escapes only characters below U+0020.
pub(crate) fn printable_json(json: &str) -> Cow<'_, str> {
    // Every escaped character is below U+10000, so none needs a surrogate pair.
    escaped(json, is_control, |out, c| write!(out, "\\u{:04x}", u32::from(c)))
}

/// Formats a name or value as one column of an output line. The text is quoted if it would
/// otherwise look like several columns.
pub(crate) fn column(text: &str) -> String {
    if text.contains(|c: char| c.is_whitespace() || is_control(c)) { format!("{text:?}") } else { text.to_owned() }
}

fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped(
    text: &str,
    is_escaped: impl Fn(char) -> bool,
    escape: impl Fn(&mut String, char) -> std::fmt::Result,
) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_escaped(c) {
            // Writing into memory cannot fail.
            let _ = escape(&mut out, c);
        } else {
            out.push(c);
        }
    }
    out.into()
}

pub(crate) fn print_json(value: &impl Serialize) -> CliResult {
    despite_closed(Out::stdout()?.json(value))
}

/// Prints the result of a command: `value` with `--json`, otherwise `text`.
pub(crate) fn print_result(global: &Global, value: &impl Serialize, text: impl FnOnce() -> String) -> CliResult {
    if global.json { print_json(value) } else { print(&text()) }
}

/// Like [`print_result`], for a JSON object whose only field `name` is a list of `rows`.
pub(crate) fn print_list(
    global: &Global,
    name: &str,
    rows: impl Iterator<Item: Serialize> + Clone,
    text: impl FnOnce() -> String,
) -> CliResult {
    print_result(global, &BTreeMap::from([(name, JsonRows(rows))]), text)
}

/// A JSON array whose elements are made one at a time, and only if the array is printed.
pub(crate) struct JsonRows<I>(pub(crate) I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for JsonRows<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// Reports a change that a command made: `value` on stdout with `--json`, otherwise `text` as a
/// note on stderr.
pub(crate) fn print_done(global: &Global, value: &impl Serialize, text: impl Display) -> CliResult {
    if global.json {
        // The change has been made even if printing fails, so the error must not report the change
        // as refused.
        return print_json(value).map_err(|failure| failure.with_outcome(Outcome::Unknown));
    }
    note(global, text);
    Ok(())
}

/// Writes a note to stderr, unless `--quiet` is given.
pub(crate) fn note(global: &Global, text: impl Display) {
    if !global.quiet {
        warn(text);
    }
}

/// Writes a note to stderr even with `--quiet`, which must not hide that records may be lost.
pub(crate) fn warn(text: impl Display) {
    let _ = writeln!(io::stderr(), "graven: {}", printable(&text.to_string()));
}

/// Prints a warning if this build is not optimised.
pub(crate) fn note_slow_build(global: &Global) {
    if let Some(warning) = crate::usage::version::SLOW_BUILD {
        note(global, warning);
    }
}

/// A table with a line for each row. The columns in `numbers` are right-aligned.
pub(crate) fn table<Row: IntoIterator<Item: AsRef<str>>>(
    head: &[&str],
    numbers: impl RangeBounds<usize>,
    rows: impl IntoIterator<Item = Row>,
) -> String {
    let mut cells = Cells::default();
    cells.push_row(head);
    for row in rows {
        cells.push_row(row);
    }

    let mut table = String::new();
    for row in cells.text.split_terminator('\n') {
        let start = table.len();
        for (at, (cell, width)) in row.split_terminator('\t').zip(&cells.widths).enumerate() {
            let padding = width - cell.width();
            let before = if numbers.contains(&at) { padding } else { 0 };
            table.extend(repeat_n(' ', before));
            table.push_str(cell);
            table.extend(repeat_n(' ', padding - before + COLUMN_GAP));
        }
        table.truncate(start + table[start..].trim_end().len());
        table.push('\n');
    }
    table
}

const COLUMN_GAP: usize = 2;

/// The cells of a table. They share one buffer, because a list may have 100,000 rows.
#[derive(Default)]
struct Cells {
    /// A tab ends each cell, and a newline each row. Within cells, both are escaped.
    text: String,
    /// The width of each column on a terminal.
    widths: Vec<usize>,
}

impl Cells {
    fn push_row(&mut self, row: impl IntoIterator<Item: AsRef<str>>) {
        for (at, cell) in row.into_iter().enumerate() {
            let cell = escaped(cell.as_ref(), is_control, |out, c| write!(out, "{}", c.escape_debug()));
            self.widths.resize(self.widths.len().max(at + 1), 1);
            self.widths[at] = self.widths[at].max(cell.width());
            self.text.push_str(&cell);
            self.text.push('\t');
        }
        self.text.push('\n');
    }
}

/// Formats a size with at most three digits: `1.5G`.
pub(crate) fn human_size(bytes: u64) -> String {
    for (shift, unit) in [(40, "T"), (30, "G"), (20, "M"), (10, "K")] {
        if bytes >> shift > 0 {
            let tenths = (bytes >> (shift - 10)) * 10 / 1024;
            return if tenths < 100 {
                format!("{}.{}{unit}", tenths / 10, tenths % 10)
            } else {
                format!("{}{unit}", tenths / 10)
            };
        }
    }
    format!("{bytes}B")
}

/// A number of records with its noun: "1 record", "2 records".
pub(crate) fn records(count: u64) -> String {
    if count == 1 { "1 record".to_owned() } else { format!("{count} records") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_at_most_three_digits() {
        let cases = [(0, "0B"), (1023, "1023B"), (1024, "1.0K"), (1536, "1.5K"), (10 << 20, "10M"), (3 << 40, "3.0T")];
        for (bytes, expected) in cases {
            assert_eq!(human_size(bytes), expected);
        }
    }

    #[test]
    fn control_characters_of_others_do_not_reach_the_terminal() {
        let foreign = "a\u{1b}[31mb\u{9b}c\rd\u{7f}\u{202e}e";
        assert_eq!(printable(foreign), r"a\u{1b}[31mb\u{9b}c\rd\u{7f}\u{202e}e");
        assert_eq!(printable("two\n\tlines, ünd \"more\""), "two\n\tlines, ünd \"more\"");
        let json = serde_json::to_string(foreign).expect("JSON");
        assert!(!printable_json(&json).contains(is_control), "{json}");
        assert_eq!(serde_json::from_str::<String>(&printable_json(&json)).expect("JSON"), foreign);
        let text = table(&["name", "value"], 2.., [["a\nb", "\u{1b}]0;title\u{7}"]]);
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(!text.contains('\u{1b}'), "{text}");
        assert_eq!([column("a-b"), column("a b"), column("\u{1b}")], ["a-b", "\"a b\"", "\"\\u{1b}\""]);
    }

    #[test]
    fn a_table_has_no_blanks_at_the_end_of_its_lines() {
        let text = table(&["NAME", "SIZE", "PLACE"], 1..2, [["a", "10", ""], ["long", "9", "x"]]);
        assert_eq!(text, "NAME  SIZE  PLACE\na       10\nlong     9  x\n");
    }

    #[test]
    fn columns_are_as_wide_as_on_a_terminal() {
        assert_eq!(table(&["a", "b"], 1.., [["日本", "1"], ["ä", "22"]]), "a      b\n日本   1\nä     22\n");
    }
}
