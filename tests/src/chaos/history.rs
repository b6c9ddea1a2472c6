//! The history of all client calls, and its check against the log.
//!
//! All clients are in one process with one monotonic clock, and note each call before it is made
//! and after it has returned. An append whose outcome is unknown, or that was abandoned, may take
//! effect at any time after its call, or never. At the end the whole log is read, and [`check`]
//! compares it with the history:
//!
//! | property | violation |
//! |---|---|
//! | P1 | an acknowledged append is missing |
//! | P2 | an append at other offsets than acknowledged; a foreign or changed record |
//! | P3 | an append whose records are not contiguous, ordered and complete |
//! | P7 | an append stored twice |
//! | P8 | a history without a linearization: [`linearizability`](crate::check::linearizability) |
//! | P10 | a refused append in the log; a violated condition |
//!
//! P4 and the equality of all nodes are checked as records arrive, see [`Journal::delivered`]. The
//! journal keeps a hash and the place of each record that a reader has received, so the log may be
//! trimmed up to there.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use graven::{Ack, AppendError, Detail, ErrorCode, Outcome};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::payload::Landed;
use crate::check::Violation;
use crate::check::linearizability::{History, Read};

/// Violations that are kept: many violations mostly have one cause.
const VIOLATIONS_MAX: usize = 20;

/// One append call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Append {
    /// The number of the client.
    pub client: u32,
    /// Time of the call, in nanoseconds since the run began.
    pub called: u64,
    /// Time of the answer, if any.
    pub returned: Option<u64>,
    /// Number of records.
    pub parts: u32,
    /// The expected offset, if the append had one.
    pub expect: Option<u64>,
    /// The outcome, as the client knows it.
    pub end: End,
}

/// The outcome of an append, as its client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum End {
    /// The call has not returned.
    Pending,
    /// The append has these offsets.
    Acknowledged {
        /// Offset of its first record.
        first: u64,
        /// Offset of its last record.
        last: u64,
    },
    /// The append did not happen and will not.
    Refused,
    /// The append may have happened, or may still happen.
    Unknown,
}

/// The shared history of all clients of a cluster.
#[derive(Debug)]
pub struct Journal {
    began: Instant,
    notes: Mutex<Notes>,
    /// Every record that any reader received, by offset.
    seen: Mutex<Vec<Seen>>,
    /// Number of records delivered to subscriptions.
    pub subscription_records: AtomicU64,
    /// Number of locks granted.
    pub holds: AtomicU64,
    /// Set to end all clients.
    pub closing: AtomicBool,
    /// Subscriptions end at this offset.
    pub until: AtomicU64,
}

/// A record, as its first reader received it.
#[derive(Debug, Clone, Copy)]
struct Seen {
    print: u64,
    landed: Option<Landed>,
}

#[derive(Debug, Default)]
struct Notes {
    appends: Vec<Append>,
    reads: Vec<Read>,
    violations: Vec<Violation>,
    /// Time of the last acknowledgement, and the longest time without one.
    last_ack: u64,
    longest_gap: u64,
    /// Time of the latest call that was acknowledged.
    latest_call: u64,
    /// Terms in which appends were acknowledged.
    terms: BTreeSet<u64>,
    /// First offsets requested by trims, and the latest acknowledged one.
    trims: BTreeSet<u64>,
    trimmed: u64,
    trims_ok: u64,
}

/// A moment just before a power cut. Acknowledgements after it may be lost.
#[derive(Debug, Clone, Copy)]
pub struct Mark {
    at: u64,
    /// Number of records that a reader had received.
    seen: usize,
}

impl Default for Journal {
    fn default() -> Journal {
        Journal {
            began: Instant::now(),
            notes: Mutex::default(),
            seen: Mutex::default(),
            subscription_records: AtomicU64::new(0),
            holds: AtomicU64::new(0),
            closing: AtomicBool::new(false),
            until: AtomicU64::new(u64::MAX),
        }
    }
}

impl Journal {
    /// Nanoseconds since the run began.
    #[must_use]
    pub fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Notes an append that is about to be made, and returns its number.
    pub fn call(&self, client: u32, parts: u32, expect: Option<u64>) -> u64 {
        let mut notes = self.lock();
        // The clock is read under the lock, so that times grow with the numbers.
        let append = Append { client, called: self.now(), returned: None, parts, expect, end: End::Pending };
        notes.appends.push(append);
        notes.appends.len() as u64 - 1
    }

    /// Notes the answer to an append.
    pub fn answer(&self, append: u64, answer: &Result<Ack, AppendError>) {
        let now = self.now();
        match answer {
            Ok(ack) => {
                self.end(append, now, End::Acknowledged { first: ack.first, last: ack.last });
                self.lock().terms.insert(ack.term);
            }
            Err(error) if error.outcome() == Outcome::Refused => self.end(append, now, End::Refused),
            Err(_) => self.end(append, now, End::Unknown),
        }
        if let Err(error) = answer
            && error.code() == ErrorCode::Conflict
            && let Some(Detail::Number(length)) = error.failure().details.get("next_offset")
        {
            // This refusal names the log's length at its decision, so it counts as a linearizable
            // read.
            let called = self.lock().appends[append as usize].called;
            self.read(Read { called, answered: now, length: *length });
        }
    }

    /// Notes that the client has stopped waiting for an append.
    pub fn give_up(&self, append: u64) {
        let now = self.now();
        self.end(append, now, End::Unknown);
    }

    /// Notes an append that was not sent.
    pub fn refuse(&self, append: u64) {
        let now = self.now();
        self.end(append, now, End::Refused);
    }

    fn end(&self, append: u64, now: u64, end: End) {
        let mut notes = self.lock();
        let Some(note) = notes.appends.get_mut(append as usize) else { return };
        (note.returned, note.end) = (Some(now), end);
        let called = note.called;
        if matches!(end, End::Acknowledged { .. }) {
            notes.longest_gap = notes.longest_gap.max(now.saturating_sub(notes.last_ack));
            notes.last_ack = notes.last_ack.max(now);
            notes.latest_call = notes.latest_call.max(called);
        }
    }

    /// Marks this moment. Appends that were acknowledged before it, and records that were read,
    /// must survive a power cut after it.
    #[must_use]
    pub fn mark(&self) -> Mark {
        let at = self.now();
        Mark { at, seen: self.seen.lock().unwrap_or_else(PoisonError::into_inner).len() }
    }

    /// Notes a power cut after `mark`. All clients from before the cut must have ended.
    ///
    /// Appends that were answered after the mark get an unknown outcome: the disks may have lost
    /// them. Reads after the mark are removed.
    pub fn power_lost(&self, mark: Mark) {
        let mut notes = self.lock();
        for append in notes.appends.iter_mut().filter(|append| append.returned.is_none_or(|at| at >= mark.at)) {
            (append.returned, append.end) = (None, End::Unknown);
        }
        notes.reads.retain(|read| read.answered < mark.at);
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).truncate(mark.seen);
    }

    /// Notes an answered linearizable read.
    pub fn read(&self, read: Read) {
        self.lock().reads.push(read);
    }

    /// Whether an append that was called after `moment` was acknowledged.
    #[must_use]
    pub fn acknowledged_since(&self, moment: u64) -> bool {
        self.lock().latest_call > moment
    }

    /// Starts to measure the gaps between acknowledgements.
    pub fn begin_gaps(&self) {
        let now = self.now();
        let mut notes = self.lock();
        (notes.last_ack, notes.longest_gap) = (now, 0);
    }

    /// Time of the last acknowledgement.
    #[must_use]
    pub fn last_ack(&self) -> u64 {
        self.lock().last_ack
    }

    /// The longest time without an acknowledgement since [`Journal::begin_gaps`], in milliseconds.
    #[must_use]
    pub fn longest_gap_ms(&self) -> u64 {
        self.lock().longest_gap / 1_000_000
    }

    /// Notes that a reader received the record at `offset`. All readers must receive the same bytes
    /// as the first one.
    ///
    /// # Errors
    /// The bytes differ, or no reader received the record before this one.
    pub fn delivered(&self, who: &str, offset: u64, meta: &[u8], payload: &[u8]) -> Result<(), Violation> {
        let print = xxh3_64(payload) ^ xxh3_64(meta).rotate_left(1);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let known = seen.len() as u64;
        match usize::try_from(offset).ok().and_then(|at| seen.get(at)) {
            Some(first) if first.print == print => Ok(()),
            Some(_) => {
                let detail = format!("{who} is given other bytes at offset {offset} than another reader was");
                Err(Violation { property: "P2", detail })
            }
            None if offset == known => {
                seen.push(Seen { print, landed: Landed::read(meta, payload) });
                Ok(())
            }
            None => {
                let detail = format!("{who} is given offset {offset}, and the records from {known} on were not given");
                Err(Violation { property: "P4", detail })
            }
        }
    }

    /// Number of records that a reader has received: all before this offset may be trimmed.
    #[must_use]
    pub fn known(&self) -> u64 {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).len() as u64
    }

    /// The place of each record that a reader has received, by offset; `None` for bytes that no
    /// client appended.
    #[must_use]
    pub fn log(&self) -> Vec<Option<Landed>> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.iter().map(|seen| seen.landed).collect()
    }

    /// Notes the request for a trim of all records before `before`.
    pub fn trim(&self, before: u64) {
        self.lock().trims.insert(before);
    }

    /// Notes an acknowledged trim, after which the log begins at `first`.
    ///
    /// # Errors
    /// No trim requested that offset, or the log begins before `before`.
    pub fn trimmed(&self, before: u64, first: u64) -> Result<(), Violation> {
        self.begins_exactly(&format!("the trim before {before}"), first)?;
        let mut notes = self.lock();
        notes.trims_ok += 1;
        notes.trimmed = notes.trimmed.max(first);
        if first >= before {
            return Ok(());
        }
        let detail = format!("a trim before {before} was acknowledged, but the log begins at {first}");
        Err(Violation { property: "P2", detail })
    }

    /// Checks the first offset that the client or node `source` reported. The log of a node that
    /// has installed a checkpoint may begin there until the node applies the next trim, so this
    /// need not be the offset of a trim.
    ///
    /// # Errors
    /// The offset is beyond all requested trims.
    pub fn begins(&self, source: &str, first: u64) -> Result<(), Violation> {
        if self.lock().trims.last().copied().unwrap_or(0) >= first {
            return Ok(());
        }
        let detail = format!("{source}: the log begins at offset {first}, beyond all requested trims");
        Err(Violation { property: "P4", detail })
    }

    /// Checks the first offset of the node `source`, which has applied all trims.
    ///
    /// # Errors
    /// No trim requested that offset.
    pub fn begins_exactly(&self, source: &str, first: u64) -> Result<(), Violation> {
        if first == 0 || self.lock().trims.contains(&first) {
            return Ok(());
        }
        let detail = format!("{source}: the log begins at offset {first}, which no trim requested");
        Err(Violation { property: "P4", detail })
    }

    /// The first offset of the latest acknowledged trim, and the number of acknowledged trims.
    #[must_use]
    pub fn trims(&self) -> (u64, u64) {
        let notes = self.lock();
        (notes.trimmed, notes.trims_ok)
    }

    /// Terms in which appends were acknowledged.
    #[must_use]
    pub fn terms(&self) -> BTreeSet<u64> {
        self.lock().terms.clone()
    }

    /// Notes a violation.
    pub fn violated(&self, violation: Violation) {
        let mut notes = self.lock();
        if notes.violations.len() < VIOLATIONS_MAX {
            notes.violations.push(violation);
        }
    }

    /// Violations so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        self.lock().violations.clone()
    }

    /// Number of acknowledged, refused and unknown appends, and of answered reads.
    #[must_use]
    pub fn counts(&self) -> [u64; 4] {
        let notes = self.lock();
        let count = |wanted: fn(&End) -> bool| notes.appends.iter().filter(|append| wanted(&append.end)).count() as u64;
        [
            count(|end| matches!(end, End::Acknowledged { .. })),
            count(|end| *end == End::Refused),
            count(|end| matches!(end, End::Unknown | End::Pending)),
            notes.reads.len() as u64,
        ]
    }

    /// All appends and reads.
    #[must_use]
    pub fn calls(&self) -> (Vec<Append>, Vec<Read>) {
        let notes = self.lock();
        (notes.appends.clone(), notes.reads.clone())
    }

    /// Writes all calls to `calls.jsonl` in `directory`, one per line, to investigate a violation.
    pub fn write_calls(&self, directory: &Path) {
        let path = directory.join("calls.jsonl");
        let (appends, reads) = self.calls();
        let write = || -> std::io::Result<()> {
            let mut out = BufWriter::new(File::create(&path)?);
            for (number, append) in appends.iter().enumerate() {
                let line = serde_json::to_string(append)?;
                writeln!(out, "{{\"append\":{number},\"call\":{line}}}")?;
            }
            for Read { called, answered, length } in reads {
                writeln!(out, "{{\"read\":{{\"called\":{called},\"answered\":{answered},\"length\":{length}}}}}")?;
            }
            out.flush()
        };
        if let Err(cause) = write() {
            eprintln!("cannot write {}: {cause}", path.display());
        }
    }

    /// Whether clients should end.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Compares all calls with the log, given as the place of each record by offset.
#[must_use]
pub fn check(appends: &[Append], reads: &[Read], log: &[Option<Landed>]) -> Vec<Violation> {
    let mut found = Vec::new();
    let landed = groups(appends, log, &mut found);
    for (number, (append, first)) in (0u64..).zip(appends.iter().zip(&landed)) {
        if let Err(violation) = check_outcome(number, append, *first) {
            found.push(violation);
        }
    }
    let mut history = History::default();
    for (number, (append, first)) in (0u64..).zip(appends.iter().zip(&landed)) {
        history.append_called((number, 0), append.called, u64::from(append.parts));
        if let Some(first) = first {
            history.append_landed((number, 0), *first);
        }
        if let (End::Acknowledged { .. }, Some(returned)) = (append.end, append.returned) {
            history.append_answered((number, 0), returned);
        }
    }
    reads.iter().for_each(|read| history.read(*read));
    found.extend(history.check().err());
    found.truncate(VIOLATIONS_MAX);
    found
}

/// The first offset of each append in the log. Reports appends that are incomplete, duplicated or
/// unknown.
fn groups(appends: &[Append], log: &[Option<Landed>], found: &mut Vec<Violation>) -> Vec<Option<u64>> {
    let mut landed = vec![None; appends.len()];
    let mut wanted: Option<Landed> = None;
    for (offset, record) in (0u64..).zip(log) {
        let Some(record) = record
            .filter(|record| appends.get(record.append as usize).is_some_and(|append| append.parts == record.parts))
        else {
            found.push(Violation {
                property: "P2",
                detail: format!("no client appended the record at offset {offset}"),
            });
            wanted = None;
            continue;
        };
        let begins = Landed { part: 0, ..record };
        if record != wanted.unwrap_or(begins) {
            let detail = format!("offset {offset} holds {record:?}, after the one before it comes {wanted:?}");
            found.push(Violation { property: "P3", detail });
        }
        if record.part == 0
            && let Some(earlier) = landed[record.append as usize].replace(offset)
        {
            let detail = format!("append {} is in the log twice, at offsets {earlier} and {offset}", record.append);
            found.push(Violation { property: "P7", detail });
            landed[record.append as usize] = Some(earlier);
        }
        wanted = (record.part + 1 < record.parts).then(|| Landed { part: record.part + 1, ..record });
    }
    if let Some(wanted) = wanted {
        found.push(Violation { property: "P3", detail: format!("the log ends before {wanted:?}") });
    }
    landed
}

/// Compares the outcome that the client knows with the log.
fn check_outcome(number: u64, append: &Append, first: Option<u64>) -> Result<(), Violation> {
    let wrong = |property, detail| Err(Violation { property, detail });
    let last = |first: u64| first + u64::from(append.parts) - 1;
    match (append.end, first) {
        (End::Acknowledged { .. }, None) => {
            wrong("P1", format!("append {number} was acknowledged, but is not in the log: {append:?}"))
        }
        (End::Acknowledged { first: told, last: to }, Some(at)) if told != at || to != last(at) => {
            wrong("P2", format!("append {number} is at offset {at}, not at the acknowledged one: {append:?}"))
        }
        (End::Refused, Some(at)) => {
            wrong("P10", format!("append {number} was refused, but is at offset {at}: {append:?}"))
        }
        (_, Some(at)) if append.expect.is_some_and(|expected| expected != at) => {
            wrong("P10", format!("append {number} is at offset {at}, not at the expected one: {append:?}"))
        }
        _ => Ok(()),
    }
}
