//! The traits through which the leader queues, validates and logs commands for a replicated table.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt::Debug;

use graven_protocol::ErrorCode;
use graven_raft::Index;

use crate::append::pending_replies::Ready;
use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::list::{FeatureState, Tables};
use crate::shares::Submitter;
use crate::space::Demand;

/// A client's request to change a replicated table; see [`crate::Replica::submit`].
pub trait Command: Send + 'static {
    /// The leader's queue in which this command waits until it is put into a log entry.
    type Queue: Any;

    /// The command's demand for disk space, which decides whether it is admitted when space is low.
    fn demand(&self) -> Demand {
        Demand::COMMAND
    }

    /// Whether the command can free disk space. Such a command is accepted on a full disk, so
    /// `Queue::drain_without_room` must leave the command in the queue.
    fn frees_space(&self) -> bool {
        false
    }

    /// Adds the command to its queue.
    ///
    /// # Errors
    /// The command is invalid whatever the table contains, or the queue is full.
    fn enqueue(self, queue: &mut Self::Queue, request: RequestId, by: Submitter) -> Result<(), Rejection>;
}

/// The leader's queue for one replicated table. It holds the table's commands that are not in the
/// log yet.
pub(crate) trait Queue: Any + Debug + Send {
    fn len(&self) -> usize;

    /// Removes all queued commands. Returns their requests, for the caller to refuse.
    fn drain(&mut self) -> Vec<RequestId>;

    /// Removes the commands that must be refused because the disk is full.
    fn drain_without_room(&mut self) -> Vec<RequestId> {
        self.drain()
    }

    /// Builds the next log entry from the valid queued commands. The leader calls this before every
    /// log write, even if the queue is empty, so that it can add changes of its own, such as
    /// expiries.
    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft;

    /// A hook that the leader calls after each [`Queue::draft`]. `index` is the log index of the
    /// drafted entry, or `None` if no entry was logged. The tables already include the entry's
    /// changes.
    fn finish(&mut self, _leader: &mut Leader<'_>, _index: Option<Index>) {}

    /// Called on loss of leadership. Removes and returns the requests that wait for a future entry,
    /// such as those that wait for a lock.
    fn deposed(&mut self) -> Vec<RequestId> {
        Vec::new()
    }
}

/// The parts of the leader's state that a command queue needs to build a log entry.
pub(crate) struct Leader<'a> {
    pub(crate) ctx: &'a mut Context,
    pub(crate) tables: &'a Tables,
    pub(crate) features: &'a mut FeatureState,
    pub(crate) now: Now,
    /// The cluster's wall-clock time, in milliseconds since the epoch. It is the latest time that
    /// the clocks of a majority of the nodes have reached.
    pub(crate) time_ms: u64,
    /// Whether idle streams and consumer groups may expire. It is `false` until a new leader has
    /// logged how long the cluster was unavailable, because that time must not count as idle time.
    pub(crate) counts_idle_time: bool,
}

/// The log entry that a command queue wants to append next, with the answers to its requests.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    /// The encoded commands, to be logged as one entry; `None` if there is nothing to log.
    pub(crate) body: Option<Vec<u8>>,
    /// Encoded follow-up commands for another table, which the commands in `body` make necessary.
    /// They are logged in the next entry, and the answers wait for that entry's commit too.
    pub(crate) sequel: Option<Vec<u8>>,
    /// Whether the entry may use the reserved space of a full disk.
    pub(crate) uses_reserve: bool,
    /// Answers to send when the entry is committed.
    pub(crate) replies: Vec<(RequestId, Answer)>,
    /// Requests whose commands are in this log entry, but whose answers are known only after the
    /// entry is applied. [`Queue::finish`] answers these requests.
    pub(crate) deferred: Vec<RequestId>,
    /// Answers to requests that were rejected or change nothing, and so are not logged.
    pub(crate) unlogged: Vec<Ready>,
}

impl Draft {
    /// Whether there are no commands to log and no requests to answer. This is the usual case.
    pub(crate) fn is_empty(&self) -> bool {
        self.body.is_none() && self.replies.is_empty() && self.deferred.is_empty() && self.unlogged.is_empty()
    }
}

/// A first-in, first-out queue of at most [`WAITING_MAX`] table commands.
#[derive(Debug)]
pub(crate) struct Waiting<T>(VecDeque<(RequestId, T)>);

impl<T> Default for Waiting<T> {
    fn default() -> Waiting<T> {
        Waiting(VecDeque::new())
    }
}

impl<T> Waiting<T> {
    /// Queues a command, or fails if the queue is full. `things` is a noun for the error message,
    /// such as "keys".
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

    /// Removes the commands for which `stays` is false, and returns their requests.
    pub(crate) fn drain_except(&mut self, stays: impl Fn(&T) -> bool) -> Vec<RequestId> {
        let (kept, removed) = self.0.drain(..).partition(|(_, command)| stays(command));
        self.0 = kept;
        Waiting(removed).drain()
    }
}

/// A retryable error: too many `things` (such as "keys") are being changed at once.
pub(crate) fn busy(things: &str) -> Rejection {
    Rejection::refused(
        ErrorCode::Unavailable,
        format!("too many {things} are being changed at once; try again in a moment"),
    )
}

/// Maximum number of commands in one queue. It equals the capacity of the channel that delivers
/// client requests to the thread that runs the replica.
const WAITING_MAX: usize = 16_384;
