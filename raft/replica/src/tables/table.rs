//! The trait of replicated tables, and their common implementation.

use std::collections::VecDeque;
use std::fmt::Debug;

use graven_frame::{Frame, FrameError, Kind};

use crate::codec::Fields;

/// Replicated state that is changed by log entries, most of them of one kind.
pub(crate) trait Table: Clone + Debug + Default {
    type Command: Debug;
    /// The entry kind that changes the table.
    const KIND: Kind;
    /// Section tag in a checkpoint; `None` if the state is part of the checkpoint's header.
    const SECTION: Option<u32>;

    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Self::KIND
    }

    /// Decodes the command in an entry; `None` if it is malformed and must not be stored.
    fn command(frame: &Frame) -> Option<Self::Command>;
    /// Executes a command. A command that is invalid in the current state has no effect, on every
    /// node.
    fn apply(&mut self, command: &Self::Command);
    /// Encodes the state; `None` if it is empty.
    fn encode(&self) -> Option<Vec<u8>>;
    /// Decodes the output of [`Table::encode`]; `None` if it is malformed.
    fn decode(from: &mut Fields<'_>) -> Option<Self>;
}

/// Two versions of a table: the visible one at the last readable entry, and the latest one at the
/// end of the log.
///
/// Leaders validate commands against the latest version, so that requests that change nothing need
/// no entry. Checkpoints contain the visible version.
#[derive(Debug)]
pub(crate) struct Replicated<T: Table> {
    visible: T,
    latest: T,
    /// Commands that are in `latest` but not in `visible`, with the indexes of their entries. At
    /// most one per unreadable entry.
    pending: VecDeque<(u64, T::Command)>,
    version: u64,
}

impl<T: Table> Default for Replicated<T> {
    fn default() -> Replicated<T> {
        Replicated { visible: T::default(), latest: T::default(), pending: VecDeque::new(), version: 0 }
    }
}

impl<T: Table> Replicated<T> {
    /// The table at the last readable entry.
    pub(crate) fn visible(&self) -> &T {
        &self.visible
    }

    /// The table at the end of the log.
    pub(crate) fn latest(&self) -> &T {
        &self.latest
    }

    /// Commands that are not visible yet.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &T::Command> {
        self.pending.iter().map(|(_, command)| command)
    }

    /// Commands up to entry `index` that are not visible yet.
    pub(crate) fn pending_up_to(&self, index: u64) -> impl Iterator<Item = &T::Command> {
        self.pending.iter().take_while(move |(at, _)| *at <= index).map(|(_, command)| command)
    }

    /// Changes both versions directly, for state from a checkpoint.
    pub(crate) fn change(&mut self, change: impl Fn(&mut T)) {
        change(&mut self.visible);
        change(&mut self.latest);
        self.version += 1;
    }
}

/// The operations that [`Tables`](super::Tables) performs on all of its tables.
pub(crate) trait LogTable {
    /// Fails if the entry belongs to this table and cannot be decoded.
    fn check(&self, frame: &Frame) -> Result<(), FrameError>;
    /// Applies a new log entry to the latest version.
    fn note(&mut self, frame: &Frame) -> Result<(), FrameError>;
    /// Undoes all entries from `index` on.
    fn truncate(&mut self, index: u64);
    /// Makes the entries up to `index` visible.
    fn pass(&mut self, index: u64);
    /// A counter that increases with every visible change.
    fn version(&self) -> u64;
    /// Continues the version counter of `before`, which this table replaces.
    fn go_on_from(&mut self, before: &dyn LogTable);
    /// Tag and content of the checkpoint section with the visible version.
    fn section(&self) -> Option<(u32, Vec<u8>)>;
    /// Decodes a checkpoint section; `None` if it belongs to another table or is malformed.
    fn read_section(&mut self, tag: u32, from: &mut Fields<'_>) -> Option<()>;
}

impl<T: Table> LogTable for Replicated<T> {
    fn check(&self, frame: &Frame) -> Result<(), FrameError> {
        command::<T>(frame).map(drop)
    }

    fn note(&mut self, frame: &Frame) -> Result<(), FrameError> {
        if let Some(command) = command::<T>(frame)? {
            self.latest.apply(&command);
            self.pending.push_back((frame.header().index, command));
        }
        Ok(())
    }

    fn truncate(&mut self, index: u64) {
        let kept = self.pending.partition_point(|(at, _)| *at < index);
        if kept == self.pending.len() {
            return;
        }
        self.pending.truncate(kept);
        self.latest = self.visible.clone();
        self.pending.iter().for_each(|(_, command)| self.latest.apply(command));
    }

    fn pass(&mut self, index: u64) {
        while self.pending.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, command)) = self.pending.pop_front()
        {
            self.visible.apply(&command);
            self.version += 1;
        }
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn go_on_from(&mut self, before: &dyn LogTable) {
        self.version = self.version.max(before.version()) + 1;
    }

    fn section(&self) -> Option<(u32, Vec<u8>)> {
        Some((T::SECTION?, self.visible.encode()?))
    }

    fn read_section(&mut self, tag: u32, from: &mut Fields<'_>) -> Option<()> {
        if T::SECTION != Some(tag) {
            return None;
        }
        let state = T::decode(from)?;
        (self.visible, self.latest) = (state.clone(), state);
        Some(())
    }
}

fn command<T: Table>(frame: &Frame) -> Result<Option<T::Command>, FrameError> {
    if !T::concerns(frame) {
        return Ok(None);
    }
    T::command(frame).map(Some).ok_or(FrameError::Malformed { what: "control entry", at: 0 })
}
