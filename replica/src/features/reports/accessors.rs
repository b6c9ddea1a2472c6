//! `Replica` methods that read the replicated tables: streams, locks, cursors, keys and others.

use crate::features::keys::table::Keys;
use crate::features::locks::table::Locks;
use crate::features::streams::table::Streams;
use crate::features::tokens::table::Tokens;
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::tables::table::LogTable;

impl Replica {
    /// The audit log, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn audit(&self) -> &crate::features::audit::table::Audit {
        self.tables.audit.visible()
    }

    /// The table of streams, in two versions: the committed state, and the state that includes
    /// uncommitted entries.
    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.tables.streams
    }

    /// The timestamp of the log's last entry.
    #[must_use]
    pub fn last_timestamp_ms(&self) -> u64 {
        self.ctx.log.last().timestamp_ms
    }

    /// Ids of the streams with changes that became visible to readers since the last call; `None`
    /// if any stream may have changed.
    pub fn take_changed_streams(&mut self) -> Option<std::collections::HashSet<u64>> {
        self.tables.streams.take_changed()
    }

    /// Leases and locks, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn locks(&self) -> &Locks {
        self.tables.locks.visible()
    }

    /// The committed offset of the cursor `name`; `None` if there is no such cursor.
    #[must_use]
    pub fn cursor(&self, name: &str) -> Option<LogOffset> {
        self.tables.cursors.visible().get(name)
    }

    /// The committed cursors whose names sort after `name`, in ascending order; all cursors if
    /// `name` is empty.
    pub fn cursors_after<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, LogOffset)> {
        self.tables.cursors.visible().after(name)
    }

    /// The cursors of streams, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn stream_cursors(&self) -> &crate::features::work::table::StreamCursors {
        self.tables.stream_cursors.visible()
    }

    /// A counter that increases whenever the committed cursors change.
    #[must_use]
    pub fn cursors_version(&self) -> u64 {
        self.tables.cursors.version()
    }

    /// Access tokens, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn tokens(&self) -> &Tokens {
        self.tables.tokens.visible()
    }

    /// The key-value table, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        self.tables.keys.visible()
    }
}
