//! The trait of replicated tables, and their common implementation.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;

use graven_frame::{Frame, FrameError, Kind};
use graven_raft::Index;

use crate::background::Background;
use crate::codec::{Fields, TableError};

/// Replicated state that every node derives from the log by applying the same commands.
///
/// A clone must be cheap, so a table that can be large keeps its rows in a
/// [`SharedMap`](crate::shared_map::SharedMap).
pub(crate) trait Table: Clone + Debug + Default + Send + Sync + 'static {
    type Command: Debug;
    /// The kind of the log entries that carry this table's commands.
    const KIND: Kind;
    /// Tag of the table's section in a checkpoint; `None` if the table is stored in the
    /// checkpoint's header instead.
    const SECTION: Option<u32>;

    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Self::KIND
    }

    /// Decodes the table's command from a log entry. Returns `None` if the entry is malformed, in
    /// which case the entry must not be stored.
    fn command(frame: &Frame) -> Option<Self::Command>;
    /// Executes a command. Every node ignores a command that is invalid in the current state.
    fn apply(&mut self, command: &Self::Command);
    /// Encodes the table for a checkpoint; `None` if the table is empty.
    fn encode(&self) -> Option<Vec<u8>>;
    /// Decodes the output of [`Table::encode`].
    fn decode(from: &mut Fields<'_>) -> Result<Self, TableError>;
}

/// Two versions of a table. `visible` reflects only the entries that are committed and durable on
/// this node, and `latest` reflects the whole log.
///
/// Leaders validate commands against the latest version, so that requests that change nothing need
/// no entry. Checkpoints contain the visible version.
#[derive(Debug)]
pub(crate) struct Replicated<T: Table> {
    visible: Arc<T>,
    latest: Arc<T>,
    /// Commands that are applied to `latest` but not yet to `visible`, each with the index of its
    /// entry.
    pending: VecDeque<(Index, T::Command)>,
    version: u64,
}

impl<T: Table> Default for Replicated<T> {
    fn default() -> Replicated<T> {
        Replicated { visible: Arc::default(), latest: Arc::default(), pending: VecDeque::new(), version: 0 }
    }
}

impl<T: Table> Replicated<T> {
    /// The table as readers see it. It reflects only the entries that are committed and durable on
    /// this node.
    pub(crate) fn visible(&self) -> &T {
        &self.visible
    }

    /// The table with all entries of the log applied, committed or not.
    pub(crate) fn latest(&self) -> &T {
        &self.latest
    }

    /// The commands that are in the log but not yet visible to readers.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &T::Command> {
        self.pending.iter().map(|(_, command)| command)
    }

    /// The commands up to entry `index` that are in the log but not yet visible to readers.
    pub(crate) fn pending_up_to(&self, index: Index) -> impl Iterator<Item = &T::Command> {
        self.pending.iter().take_while(move |(at, _)| *at <= index).map(|(_, command)| command)
    }

    /// Applies `change` to both the committed and the uncommitted state, without a log entry. This
    /// is meant for state that comes from a checkpoint, and for changes that no reader sees.
    pub(crate) fn change(&mut self, change: impl Fn(&mut T)) {
        change(Arc::make_mut(&mut self.visible));
        change(Arc::make_mut(&mut self.latest));
        self.version += 1;
    }

    /// A copy of the table's committed and uncommitted state, for reading. It leaves out the list
    /// of pending commands.
    pub(crate) fn share(&self) -> Replicated<T> {
        Replicated {
            visible: Arc::clone(&self.visible),
            latest: Arc::clone(&self.latest),
            pending: VecDeque::new(),
            version: self.version,
        }
    }
}

/// The operations that [`Tables`](crate::features::list::Tables) performs on all of its tables.
pub(crate) trait LogTable {
    /// Fails if the entry belongs to this table and cannot be decoded.
    fn check(&self, frame: &Frame) -> Result<(), FrameError>;
    /// Applies a newly appended log entry to the table's uncommitted state. Readers see the change
    /// only once the entry is committed and the replica has called `pass`.
    fn note(&mut self, frame: &Frame) -> Result<(), FrameError>;
    /// Undoes the log entries from `index` on. Those entries must not be visible to readers yet.
    fn truncate(&mut self, index: Index, background: &mut Background);
    /// Makes the entries up to `index`, now committed and durable, visible to readers.
    fn pass(&mut self, index: Index);
    /// A counter that increases with every change that readers can see.
    fn version(&self) -> u64;
    /// Raises this table's change counter above the counter of `before`, the old table that this
    /// table replaces.
    fn advance_version_past(&mut self, before: &dyn LogTable);
    /// Encodes the committed state for a checkpoint, with its section tag; `None` if there is
    /// nothing to store.
    fn section(&self) -> Option<(u32, Vec<u8>)>;
    fn section_tag(&self) -> Option<u32>;
    /// Decodes this table's section of a checkpoint.
    fn read_section(&mut self, from: &mut Fields<'_>) -> Result<(), TableError>;
}

impl<T: Table> LogTable for Replicated<T> {
    fn check(&self, frame: &Frame) -> Result<(), FrameError> {
        command::<T>(frame).map(drop)
    }

    fn note(&mut self, frame: &Frame) -> Result<(), FrameError> {
        if let Some(command) = command::<T>(frame)? {
            Arc::make_mut(&mut self.latest).apply(&command);
            self.pending.push_back((Index(frame.header().index), command));
        }
        Ok(())
    }

    fn truncate(&mut self, index: Index, background: &mut Background) {
        let kept = self.pending.partition_point(|(at, _)| *at < index);
        if kept == self.pending.len() {
            return;
        }
        self.pending.truncate(kept);

        background.free(std::mem::replace(&mut self.latest, Arc::clone(&self.visible)));
        for (_, command) in &self.pending {
            Arc::make_mut(&mut self.latest).apply(command);
        }
    }

    fn pass(&mut self, index: Index) {
        while self.pending.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, command)) = self.pending.pop_front()
        {
            Arc::make_mut(&mut self.visible).apply(&command);
            self.version += 1;
        }
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn advance_version_past(&mut self, before: &dyn LogTable) {
        self.version = self.version.max(before.version()) + 1;
    }

    fn section(&self) -> Option<(u32, Vec<u8>)> {
        Some((T::SECTION?, self.visible.encode()?))
    }

    fn section_tag(&self) -> Option<u32> {
        T::SECTION
    }

    fn read_section(&mut self, from: &mut Fields<'_>) -> Result<(), TableError> {
        self.visible = Arc::new(T::decode(from)?);
        self.latest = Arc::clone(&self.visible);
        Ok(())
    }
}

fn command<T: Table>(frame: &Frame) -> Result<Option<T::Command>, FrameError> {
    if !T::concerns(frame) {
        return Ok(None);
    }
    T::command(frame).map(Some).ok_or(FrameError::Malformed { what: "control entry", at: 0 })
}
