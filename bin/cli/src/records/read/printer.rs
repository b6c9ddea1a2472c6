//! Prints the records of `graven read`.

use std::sync::Arc;

use graven_net::client::Records;
use graven_node::render::range::From;
use graven_node::render::sets::{Place, Selection};
use graven_node::render::{self, Preview};

use super::topic_cursors::TopicCursors;
use super::{Format, Read, UNLESS_STATE};
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{Out, warn};

pub(super) struct Printer {
    pub(super) out: Out,
    format: Format,
    pub(super) selection: Selection,
    /// With `--topic --cursor`: the cursors that store the read position in each partition.
    pub(super) cursors: Option<Arc<TopicCursors>>,
    ending: Option<u8>,
    json: bool,
    printed: u64,
    pub(super) left: u64,
    /// The offset after the last received record.
    pub(super) next: u64,
    /// In a read of the last records: their end when the command began. It applies only
    /// once the read has caught up.
    pub(super) tail_end: Option<u64>,
    /// Whether to tell the user about the next gap in the offsets. True only when a single stream
    /// is read, and only until its first gap.
    pub(super) notes_gap: bool,
    /// Whether the read cannot leave its node.
    pub(super) is_pinned: bool,
    /// Whether the read fails if records are trimmed before it reaches them.
    fails_on_trim: bool,
    /// Whether the read begins at the oldest existing record (`--from start`).
    is_from_start: bool,
    /// The output ends at the first record whose timestamp is at least this value.
    until_time: u64,
}

impl Printer {
    pub(super) fn new(out: Out, args: &Read, global: &Global) -> CliResult<Printer> {
        let ending = if args.nul { 0 } else { b'\n' };
        let format = args.format.unwrap_or(if global.json { Format::Json } else { Format::Raw });
        Ok(Printer {
            out,
            format,
            selection: args.selection(),
            cursors: None,
            ending: (!args.no_newline).then_some(ending),
            json: global.json,
            printed: 0,
            left: args.count.unwrap_or(u64::MAX),
            next: 0,
            tail_end: None,
            notes_gap: false,
            is_pinned: args.node.is_some(),
            fails_on_trim: fails_on_trim(args, format),
            is_from_start: args.from == From::Start && args.after.is_none() && args.cursor.is_none(),
            until_time: args.until_time().unwrap_or(u64::MAX),
        })
    }

    pub(super) fn records(&mut self, records: &Records, until: Option<u64>) -> CliResult {
        let until = until.unwrap_or(u64::MAX);
        let mut records = records.iter();
        while let Some(record) = records.next() {
            if record.offset >= until || self.left == 0 {
                break;
            }
            if record.timestamp >= self.until_time {
                self.left = 0;
                break;
            }

            self.left -= 1;
            self.printed += 1;
            let buffer = self.out.buffer();
            let stream = records.stream().zip(records.stream_offset());
            match self.format {
                Format::None => {}
                Format::Raw => buffer.extend_from_slice(&record.payload),
                Format::Hex => render::hex(buffer, &record.payload),
                Format::Json => {
                    let place = Place { offset: record.offset, timestamp: record.timestamp, stream };
                    self.selection.json(buffer, place, (&record.meta, &record.payload), Preview::WHOLE);
                }
            }
            if matches!(self.format, Format::Raw | Format::Hex) {
                self.out.buffer().extend(self.ending);
            }

            if let Some((cursors, (name, offset))) = self.cursors.as_ref().zip(stream) {
                cursors.note(record.offset + 1, name, offset + 1);
            }
            self.out.reached(record.offset + 1);
            self.out.maybe_flush()?;
        }
        Ok(())
    }

    fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Fails if the read is not allowed to skip the trimmed offsets `from..to`.
    pub(super) fn check_may_skip(&self, from: u64, to: u64) -> CliResult {
        if !self.fails_on_trim || (self.is_from_start && self.printed == 0) {
            return Ok(());
        }

        let message =
            format!("offset {from} was trimmed during the read; start at {to} or give --skip-trimmed, {UNLESS_STATE}");
        Err(Failure::new(ErrorCode::Trimmed, message).with("first_offset", to))
    }

    pub(super) fn trimmed(&mut self, from: u64, to: u64) -> CliResult {
        self.out.reached(to);
        if self.is_json() {
            let line = serde_json::json!({"trimmed": {"from": from, "to": to}});
            self.out.line(&line.to_string())
        } else {
            warn(format_args!("records {from} to {} were trimmed; continuing at {to}", to.saturating_sub(1)));
            Ok(())
        }
    }

    /// Reports that unread records of `stream` were trimmed, up to the stream offset `to`. Used
    /// when several streams are read together.
    pub(super) fn stream_trimmed(&mut self, stream: &str, to: u64) -> CliResult {
        if let Some(cursors) = &self.cursors {
            cursors.note(0, stream, to);
        }
        if self.is_json() {
            return self.out.line(&self.selection.json_trimmed(stream, to));
        }
        warn(format_args!("unread records of {stream:?} before its offset {to} were trimmed or dropped"));
        Ok(())
    }

    pub(super) fn finish(&mut self) -> CliResult {
        if self.format == Format::None {
            let count = self.printed;
            let line = if self.json { serde_json::json!({"records": count}).to_string() } else { count.to_string() };
            return self.out.line(&line);
        }
        self.out.flush()
    }
}

/// Whether a read that a trim overtakes ends with an error. Otherwise it reports the loss and goes
/// on: by a line of its JSON output, or else on stderr.
fn fails_on_trim(args: &Read, format: Format) -> bool {
    let is_one_stream = args.stream.is_some() || args.partition.is_some();
    let is_log = !is_one_stream && !args.is_set();
    !args.skip_trimmed && (is_one_stream || (is_log && format != Format::Json))
}
