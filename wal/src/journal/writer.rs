//! Carries out a journal's operations on its log and its state file.
//!
//! A truncation or a reset has three steps, each durable before the next: store the intent, change
//! the log, and clear the intent. It has happened once the intent is stored. After a power failure
//! or on a full disk, the other two steps are taken before the next append.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_frame::Frame;

use super::JournalError;
use super::batch::{self, Batch};
use super::contents::Contents;
use super::state::{self, FILE_NAME, State, SyncedLog};
use crate::error::{AppendError, OpenError, ReadError};
use crate::format::extent;
use crate::housekeeping::Housekeeping;
use crate::limits::check_numbers;
use crate::open::io_at;
use crate::storage::disk::{Disk, DiskFile, WriteMode};
use crate::types::{LogBase, PrepareState, RecoveryReport};
use crate::writer::log::Wal;

pub(super) struct Writer<D: Disk> {
    /// Precedes `wal`, so that a deletion ends before the directory is unlocked.
    housekeeping: Housekeeping<AppendError>,
    wal: Wal<D>,
    state_file: D::File,
    state: State,
    contents: Arc<Contents>,
    pub(super) housekeeping_due: Instant,
    /// When the files were last found in their directory.
    checked_at: Instant,
}

pub(super) enum Operation {
    Append(Vec<Batch>),
    Trim(u64),
    Truncate(u64),
    Reset(u64),
    SetMetadata(Bytes),
}

/// The error of a step, before the journal's path is added.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
enum StepError {
    Write(#[from] AppendError),
    Read(#[from] ReadError),
    StateFile(#[from] io::Error),
    Refused(#[from] JournalError),
}

impl<D: Disk> Writer<D> {
    /// Loads or creates the state file, and finishes what a crash has interrupted.
    pub(super) fn recover(
        mut wal: Wal<D>,
        contents: Arc<Contents>,
        report: &mut RecoveryReport,
    ) -> Result<Writer<D>, JournalError> {
        let (state_file, state) =
            open_state(&mut wal, report).map_err(|error| JournalError::of_open(&contents.path, error))?;
        let now = Instant::now();
        let housekeeping = Housekeeping::new(now);
        let mut writer =
            Writer { wal, state_file, state, contents, housekeeping, housekeeping_due: now, checked_at: now };

        writer.guarded(|writer| {
            writer.allocate_spares()?;
            writer.recover_end(report)
        })?;
        Ok(writer)
    }

    fn allocate_spares(&mut self) -> Result<(), AppendError> {
        while self.wal.wants_space() && self.wal.prepare(0)? != PrepareState::DiskFull {}
        if self.wal.last_index() > 0 {
            return Ok(());
        }

        // Without a second segment, no trim could ever make room.
        if !self.wal.has_reserve() {
            return Err(AppendError::DiskFull { segment_bytes: self.wal.segment_bytes() });
        }
        // This entry proves that the state file has existed.
        self.write(&[batch::no_op(self.wal.tail())])
    }

    fn recover_end(&mut self, report: &mut RecoveryReport) -> Result<(), StepError> {
        let unfinished = batch::unfinished(&self.wal.reader())?;
        report.torn_bytes += unfinished.iter().map(|header| extent(header.frame_len())).sum::<u64>();
        let log_end = self.wal.tail().next_offset;
        let end = unfinished.last().map_or(log_end, |first| first.base_offset);

        // The log ends before the front if a reset is pending, or if its last write has rotted.
        let mut state = self.state.clone();
        if end < log_end || end < state.front || state.intended_end.is_some() {
            state.intended_end = Some(end.min(self.end()).max(state.front));
        }
        // Stored even if unchanged: one slot may be torn, or only in the page cache.
        self.change(state)
    }

    /// Returns the journal's end before the operation, which is the number of its first item.
    pub(super) fn run(&mut self, operation: &Operation) -> Result<u64, JournalError> {
        let end = self.end();
        let ran = self.guarded(|writer| match operation {
            Operation::Append(batches) => writer.append(batches, operation.item_count()),
            Operation::Trim(number) => writer.trim_before(*number),
            Operation::Truncate(number) => writer.truncate_from(*number),
            Operation::Reset(number) => writer.reset(*number),
            Operation::SetMetadata(bytes) => writer.change(State { metadata: bytes.clone(), ..writer.state.clone() }),
        });

        // Only a write to the log replaces the sync point, and so may postpone it.
        let due = self.next_housekeeping();
        let has_appended = ran.is_ok() && operation.item_count() > 0;
        self.housekeeping_due = if has_appended { due } else { due.min(self.housekeeping_due) };
        ran.map(|()| end)
    }

    fn append(&mut self, batches: &[Batch], item_count: u64) -> Result<(), StepError> {
        if item_count == 0 {
            return Ok(());
        }
        check_numbers(0, self.end() + item_count)?;
        self.finish_intent()?;

        let entries = batch::entries(self.wal.tail(), batches);
        match self.write(&entries) {
            Err(AppendError::DiskFull { .. }) if self.wal.maybe_leave_tied_segment()? => self.write(&entries)?,
            written => written?,
        }
        self.contents.extend_to(self.end());
        Ok(())
    }

    fn trim_before(&mut self, number: u64) -> Result<(), StepError> {
        if number <= self.state.front {
            return Ok(());
        }
        self.contents.check_boundary(number)?;
        self.change(State { front: number, ..self.state.clone() })
    }

    fn truncate_from(&mut self, number: u64) -> Result<(), StepError> {
        self.contents.check_boundary(number)?;
        if number == self.end() {
            return Ok(());
        }

        // Store no intent that damage would keep from being finished.
        if number > self.state.front {
            self.superseding_entry(number)?;
        }
        self.change(State { intended_end: Some(number), ..self.state.clone() })
    }

    fn reset(&mut self, number: u64) -> Result<(), StepError> {
        check_numbers(0, number)?;
        self.change(State { front: number, intended_end: Some(number), ..self.state.clone() })
    }

    /// Makes `state` durable and visible, and then lets the log follow it.
    fn change(&mut self, state: State) -> Result<(), StepError> {
        self.store(state)?;
        self.contents.replace(&self.state, self.end());

        let is_empty = self.state.front == self.end();
        let first_needed = if is_empty { u64::MAX } else { self.wal.reader().segment_start_of(self.state.front) };
        self.wal.release_from_now(first_needed);

        // After a refusal the intent stays, and the next change tries again.
        match self.finish_intent().and_then(|()| self.replace_reserve()) {
            Err(
                StepError::Write(
                    AppendError::DiskFull { .. } | AppendError::OutOfDescriptors | AppendError::Unreadable { .. },
                )
                | StepError::Read(_),
            ) => Ok(()),
            finished => finished,
        }
    }

    fn finish_intent(&mut self) -> Result<(), StepError> {
        let Some(end) = self.state.intended_end else { return Ok(()) };
        let tail = self.wal.tail();
        if self.state.awaits_reset() {
            self.write_with(|wal| wal.reset(LogBase { index: tail.index + 1, next_offset: end, ..tail }))?;
        } else {
            if end < tail.next_offset {
                let entry = [self.superseding_entry(end)?];
                self.write_with(|wal| wal.allocate_for_truncation(&entry[0]).and_then(|()| wal.append(&entry)))?;
            }
            self.wal.maybe_end_tied_run()?;
        }
        Ok(self.store(State { intended_end: None, ..self.state.clone() })?)
    }

    /// Allocates a spare segment if none is left, as after a truncation that has used the last one.
    /// A journal needs that spare to free space on a full disk, and other programs may fill the
    /// disk before the background allocation runs.
    fn replace_reserve(&mut self) -> Result<(), StepError> {
        if !self.wal.has_reserve() {
            self.wal.prepare(0)?;
        }
        Ok(())
    }

    /// Builds the entry that makes the log end before item `end`.
    fn superseding_entry(&self, end: u64) -> Result<Frame, ReadError> {
        let reader = self.wal.reader();
        let index = reader.index_of_record(end)?;
        let before =
            if index == reader.first_index() { reader.base() } else { LogBase::after(&reader.header(index - 1)?) };
        let before = LogBase { term: self.wal.tail().term + 1, ..before };

        if before.next_offset == end {
            return Ok(batch::no_op(before));
        }
        Ok(batch::copied(before, &reader.verified_frame(index)?, &(0..end)))
    }

    fn write(&mut self, frames: &[Frame]) -> Result<(), AppendError> {
        self.write_with(|wal| wal.append(frames))
    }

    /// Calls `write` and syncs. On a full disk, first deletes all trimmed segments.
    fn write_with(&mut self, write: impl Fn(&mut Wal<D>) -> Result<(), AppendError>) -> Result<(), AppendError> {
        let written_before = self.wal.stats().bytes_written;
        let mut written = write(&mut self.wal);
        if matches!(written, Err(AppendError::DiskFull { .. })) {
            self.delete_trimmed()?;
            written = write(&mut self.wal);
            // A refused write may have taken all free space for spare segments.
            self.wal.delete_surplus_spares()?;
        }
        written?;
        self.wal.sync()?;

        self.housekeeping.note_write(&self.wal, self.wal.stats().bytes_written - written_before, Instant::now());
        Ok(())
    }

    /// Stores `state` with the log's current end, which is durable because every write is synced.
    fn store(&mut self, mut state: State) -> io::Result<()> {
        let base_index = self.wal.reader().base().index;
        state.synced = SyncedLog { identity: self.wal.identity(), base_index, tail: self.wal.tail() };

        state::store(&self.state_file, &state)?;
        self.state = state;
        self.check_state_file()
    }

    /// Fails if a file is gone, because the journal would not open again.
    fn check_files(&mut self) -> Result<(), StepError> {
        self.wal.check_in_place()?;
        // If the directory cannot be listed now, the next check tries again.
        if let Some(missing) = self.wal.reader().missing_segments().unwrap_or_default().first() {
            let message = format!("segment {} was deleted", missing.segment);
            return Err(JournalError::failed(&self.contents.path, io::ErrorKind::NotFound, message).into());
        }
        Ok(self.check_state_file()?)
    }

    fn check_state_file(&self) -> io::Result<()> {
        if self.wal.disk().is_unlinked(FILE_NAME, &self.state_file).unwrap_or(false) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it was deleted, moved or replaced"));
        }
        Ok(())
    }

    /// Does one step of housekeeping, if one is due. The next call reports a failure.
    pub(super) fn maybe_keep_house(&mut self) {
        let now = Instant::now();
        if self.housekeeping_due <= now {
            let has_failed = self.guarded(|writer| writer.keep_house(now)).is_err();
            self.housekeeping_due = if has_failed { now + CHECK_EVERY } else { self.next_housekeeping() };
        }
    }

    fn keep_house(&mut self, now: Instant) -> Result<(), StepError> {
        if now >= self.checked_at + CHECK_EVERY {
            self.checked_at = now;
            self.check_files()?;
        }

        let prepared = if self.housekeeping.is_behind() {
            self.housekeeping.prepare(&mut self.wal, now)
        } else {
            self.housekeeping.on_idle(&mut self.wal, now)
        };
        match prepared {
            // A later step tries again. Sync points and deletions need no descriptor, and go on.
            Err(AppendError::OutOfDescriptors) => {}
            prepared => prepared?,
        }

        self.housekeeping.poll_deletion(now)?;
        if !self.housekeeping.is_deleting()
            && let Some(deletion) = self.wal.begin_deletion()?
        {
            self.housekeeping.start_deletion(move |freeing| deletion.run(|file| freeing.free(file)), now)?;
        }
        Ok(())
    }

    fn next_housekeeping(&self) -> Instant {
        let now = Instant::now();
        if self.housekeeping.is_behind() {
            return now;
        }
        let pause = self.housekeeping.pause(&self.wal, now).unwrap_or(CHECK_EVERY);
        (now + pause).min(self.checked_at + CHECK_EVERY)
    }

    fn delete_trimmed(&mut self) -> Result<(), AppendError> {
        self.housekeeping.wait_for_deletion()?;
        while self.wal.release_step()? {}
        Ok(())
    }

    pub(super) fn close(mut self) -> Result<(), JournalError> {
        let closed = self.guarded(|writer| {
            writer.check_files()?;
            writer.wal.sync()?;
            writer.wal.write_sync_point()?;
            if writer.state.synced.tail != writer.wal.tail() {
                writer.store(writer.state.clone())?;
            }
            Ok(writer.delete_trimmed()?)
        });
        self.contents.close();
        closed
    }

    pub(super) fn unallocated_bytes(&self) -> u64 {
        self.wal.unallocated_bytes()
    }

    pub(super) fn end(&self) -> u64 {
        self.state.intended_end.unwrap_or(self.wal.tail().next_offset)
    }

    /// Runs `step`, unless the journal has failed. A disk error or a panic makes it fail for good.
    fn guarded(&mut self, step: impl FnOnce(&mut Self) -> Result<(), StepError>) -> Result<(), JournalError> {
        self.contents.check_running()?;
        let outcome = catch_unwind(AssertUnwindSafe(|| step(self)));

        let path = &self.contents.path;
        let error = match outcome {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(StepError::Write(error))) => JournalError::of_write(path, &error),
            Ok(Err(StepError::Read(error))) => JournalError::of_read(path, error),
            Ok(Err(StepError::StateFile(cause))) => {
                JournalError::failed(path, cause.kind(), format!("cannot write the file {FILE_NAME}: {cause}"))
            }
            Ok(Err(StepError::Refused(error))) => error,
            Err(_) => JournalError::panicked(path),
        };
        if matches!(error, JournalError::Failed { .. }) {
            self.housekeeping.stop();
            self.contents.stop(error.clone());
        }
        Err(error)
    }
}

fn open_state<D: Disk>(wal: &mut Wal<D>, report: &mut RecoveryReport) -> Result<(D::File, State), OpenError> {
    let loaded = state::load(wal.disk(), wal.reader().base(), wal.tail())?;
    if let Some(damage) = loaded.damage {
        return Err(OpenError::Damaged(damage));
    }
    report.healed.extend(loaded.healed);

    if loaded.state.is_none() {
        state::create(wal.disk(), &State::default()).map_err(io_at("create the file journal in", 0, 0))?;
    }
    let file = wal.disk().open(FILE_NAME, Some(WriteMode::Buffered));
    let file = file.map_err(io_at("open the file journal in", 0, 0))?;
    wal.unallocated_bytes += file.allocate_holes().map_err(io_at("allocate the file journal in", 0, 0))?;
    Ok((file, loaded.state.unwrap_or_default()))
}

impl Operation {
    pub(super) fn batches(&self) -> &[Batch] {
        if let Operation::Append(batches) = self { batches } else { &[] }
    }

    pub(super) fn item_count(&self) -> u64 {
        self.batches().iter().map(|batch| batch.count).sum()
    }
}

/// How often the journal checks that its files are still in their directory. Each write also checks
/// its own file.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);
