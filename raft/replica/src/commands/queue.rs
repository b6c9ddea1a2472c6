//! The traits that a feature implements for its commands.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt::Debug;

use graven_net::protocol::ErrorCode;

use crate::append::pending_replies::Ready;
use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::leases::LeaseTimers;
use crate::shares::Submitter;
use crate::tables::Tables;

/// A client's request to change a replicated table; see [`crate::Replica::submit`].
pub trait Command: Send + 'static {
    /// The queue in which the command waits for the next entry.
    type Queue: Any;

    /// The lowest feature level at which all nodes understand the command's entry.
    fn level(&self) -> u32;

    /// Whether the command can free disk space. It is then accepted on a full disk, and its queue
    /// must keep it in [`Queue::drain_without_room`].
    fn frees_space(&self) -> bool {
        false
    }

    /// Adds the command to its queue.
    ///
    /// # Errors
    /// The command is invalid whatever the table contains, or the queue is full.
    fn enqueue(self, queue: &mut Self::Queue, request: RequestId, by: Submitter) -> Result<(), Rejection>;
}

/// The commands of one feature that are not in the log yet.
pub(crate) trait Queue: Any + Debug + Send {
    fn len(&self) -> usize;

    /// Removes all queued commands, which are then refused.
    fn drain(&mut self) -> Vec<RequestId>;

    /// Removes the commands that must be refused because the disk is full.
    fn drain_without_room(&mut self) -> Vec<RequestId> {
        self.drain()
    }

    /// Validates queued commands against the tables at the end of the log, and builds the next
    /// entry from them and from changes that the leader makes by itself. Called for every write,
    /// also when the queue is empty.
    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft;

    /// Follows each [`Queue::draft`]. `index` is that of the entry, if one was added to the log;
    /// the tables then include it.
    fn finish(&mut self, _leader: &mut Leader<'_>, _index: Option<u64>) {}

    /// Removes the requests that wait for a later entry, after a loss of leadership.
    fn deposed(&mut self) -> Vec<RequestId> {
        Vec::new()
    }
}

/// The state of the leader that a queue may use.
pub(crate) struct Leader<'a> {
    pub(crate) ctx: &'a mut Context,
    pub(crate) tables: &'a Tables,
    pub(crate) leases: &'a mut LeaseTimers,
    pub(crate) now: Now,
    /// The time that the clocks of a majority have reached, in milliseconds since the epoch.
    pub(crate) time_ms: u64,
    /// Whether the time before this leader's election is excluded from idle time already.
    pub(crate) counts_idle_time: bool,
}

/// The next entry of a queue.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    /// Body of a `Cursor` entry; `None` if no command changes anything.
    pub(crate) body: Option<Vec<u8>>,
    /// Whether the entry is of the kind `Trim` instead, which may use the reserve of a full disk.
    pub(crate) uses_reserve: bool,
    /// Answers to send when the entry is committed.
    pub(crate) replies: Vec<(RequestId, Answer)>,
    /// Requests in the entry that [`Queue::finish`] answers.
    pub(crate) deferred: Vec<RequestId>,
    /// Answers to requests that are not part of the entry.
    pub(crate) judged: Vec<Ready>,
}

/// Commands in the order of their arrival, at most [`WAITING_MAX`].
#[derive(Debug)]
pub(crate) struct Waiting<T>(VecDeque<(RequestId, T)>);

impl<T> Default for Waiting<T> {
    fn default() -> Waiting<T> {
        Waiting(VecDeque::new())
    }
}

impl<T> Waiting<T> {
    /// Adds a command. `things` names what it changes, for the error of a full queue.
    pub(crate) fn push(&mut self, request: RequestId, command: T, things: &str) -> Result<(), Rejection> {
        if self.0.len() >= WAITING_MAX {
            return Err(busy(things));
        }
        self.0.push_back((request, command));
        Ok(())
    }

    pub(crate) fn pop(&mut self) -> Option<(RequestId, T)> {
        self.0.pop_front()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn drain(&mut self) -> Vec<RequestId> {
        self.0.drain(..).map(|(request, _)| request).collect()
    }

    /// Removes the commands for which `stays` is false.
    pub(crate) fn drain_except(&mut self, stays: impl Fn(&T) -> bool) -> Vec<RequestId> {
        let (kept, removed) = self.0.drain(..).partition(|(_, command)| stays(command));
        self.0 = kept;
        Waiting(removed).drain()
    }
}

/// The rejection of a command that may succeed in the next entry.
pub(crate) fn busy(things: &str) -> Rejection {
    Rejection::refused(
        ErrorCode::Unavailable,
        format!("too many {things} are being changed at once; try again in a moment"),
    )
}

/// Equal to the capacity of the protocol thread's queue.
const WAITING_MAX: usize = 16_384;
