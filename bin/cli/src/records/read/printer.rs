//! Prints the records of `graven read`.

use std::sync::Arc;

use graven_net::client::{CursorMarks, Item, Records};
use graven_node::render::range::From;
use graven_node::render::sets::{Place, Selection};
use graven_node::render::{self, Preview};

use super::topic_cursors::TopicCursors;
use super::{Format, Read};
use crate::Global;
use crate::error::CliResult;
use crate::out::{Out, note, warn};

pub(super) struct Printer {
    pub(super) out: Out,
    format: Format,
    selection: Selection,
    /// With `--cursor`.
    pub(super) marks: Option<CursorMarks>,
    /// With `--topic --cursor`: the cursors that store the read position in each partition.
    pub(super) cursors: Option<Arc<TopicCursors>>,
    ending: Option<u8>,
    json: bool,
    printed: u64,
    pub(super) left: u64,
    /// The offset after the last received record.
    pub(super) next: u64,
    /// The offset before which the subscription ends, unless that can move.
    pub(super) end: Option<u64>,
    /// Whether to tell the user about the next gap in the offsets. True only when a single stream
    /// is read, and only until its first gap.
    notes_gap: bool,
    is_log: bool,
    /// Whether trims are reported. Without `--skip-trimmed`, a trim that is a loss is an error.
    reports_trims: bool,
    /// In a read from the beginning: the offset up to which trims preceded the read.
    beginning: Option<u64>,
    /// The output ends at the first record whose timestamp is at least this value.
    until_time: u64,
}

impl Printer {
    pub(super) fn new(out: Out, args: &Read, global: &Global) -> CliResult<Printer> {
        let ending = if args.nul { 0 } else { b'\n' };
        let format = args.format.unwrap_or(if global.json { Format::Json } else { Format::Raw });
        let is_one_stream = args.stream.is_some() || args.partition.is_some();
        // The records before a start in the future are no gap.
        let may_start_later = args.follow && matches!(args.from, From::Time(_));
        let is_from_start = args.from == From::Start && args.after.is_none() && args.cursor.is_none();

        Ok(Printer {
            out,
            format,
            selection: args.selection(),
            marks: None,
            cursors: None,
            ending: (!args.no_newline).then_some(ending),
            json: global.json,
            printed: 0,
            left: args.count.unwrap_or(u64::MAX),
            next: 0,
            end: None,
            notes_gap: is_one_stream && !may_start_later,
            is_log: !is_one_stream && !args.is_set(),
            reports_trims: args.skip_trimmed,
            beginning: is_from_start.then_some(0),
            until_time: args.until_time().unwrap_or(u64::MAX),
        })
    }

    /// Notes the offset at which the subscription has begun.
    pub(super) fn begin(&mut self, from: u64) {
        self.next = from;
        self.beginning = self.beginning.and(Some(from));
    }

    /// Prints the part of `item` that is before the offset `stop`.
    pub(super) fn item(&mut self, item: Item, stop: Option<u64>, global: &Global) -> CliResult {
        let limit = stop.or(self.end).unwrap_or(u64::MAX);
        match item {
            Item::Records(records) => {
                self.records(&records, stop)?;
                // If `--count` or `--until` ended the output, some of these records may be
                // unprinted, so the read position does not move past them.
                self.next = if self.left > 0 { records.last() + 1 } else { records.first() };
            }
            Item::Trimmed { from, to } => {
                if self.reports_trims && self.beginning < Some(to) {
                    self.trimmed(from, to.min(limit))?;
                }
                self.next = self.next.max(to);
            }
            Item::StreamTrimmed { stream, to } => self.stream_trimmed(&stream, to)?,
            Item::Progress { next_offset } | Item::CaughtUp { next_offset } if next_offset > self.next => {
                if std::mem::take(&mut self.notes_gap) {
                    note(global, "the stream is compacted, so its offsets have gaps");
                }
                // A cursor of the log also passes the gaps that streams have left.
                if self.is_log {
                    self.out.reached(next_offset.min(limit));
                }
                self.next = next_offset;
            }
            _ => {}
        }
        Ok(())
    }

    fn records(&mut self, records: &Records, until: Option<u64>) -> CliResult {
        if let Some(marks) = &self.marks {
            marks.on_records(records);
        }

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

    fn trimmed(&mut self, from: u64, to: u64) -> CliResult {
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
    fn stream_trimmed(&mut self, stream: &str, to: u64) -> CliResult {
        if let Some(cursors) = &self.cursors {
            cursors.note(0, stream, to);
        }
        if self.is_json() {
            return self.out.line(&self.selection.json_trimmed(stream, None, to));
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
