//! The leader's side of the [replicated tables](crate::tables): a file for each feature, with its
//! queue of commands, their validation, and their errors.
//!
//! Commands of one feature that arrive while the leader's last write is in flight share one entry.
//! To add a feature, implement [`Command`] and [`Queue`] in a new file, and list the queue in
//! [`Queues::default`]. Results are [`Answer::of`](crate::Answer::of) any type, errors
//! [`Rejection::refused`](crate::Rejection::refused).

pub mod audit;
pub mod consumer_groups;
pub mod cursors;
pub mod keys;
pub mod locks;
pub(crate) mod queue;
pub mod stream_cursors;
pub mod streams;
pub mod topics;

use std::any::Any;

use self::queue::{Command, Queue};
use crate::effect::RequestId;

/// The leader's command queues, one per replicated table. Their entries are logged in this order.
#[derive(Debug)]
pub(crate) struct Queues(pub(crate) Vec<Box<dyn Queue>>);

impl Default for Queues {
    fn default() -> Queues {
        Queues(vec![
            Box::<cursors::CursorQueue>::default(),
            // Locks come before keys, so that the end of a lease and the deletion of its keys share
            // one disk write.
            Box::<locks::LockQueue>::default(),
            Box::<keys::KeyQueue>::default(),
            Box::<streams::StreamQueue>::default(),
            Box::<stream_cursors::StreamCursorQueue>::default(),
            Box::<consumer_groups::GroupQueue>::default(),
            Box::<audit::AuditQueue>::default(),
        ])
    }
}

impl Queues {
    pub(crate) fn of<C: Command>(&mut self) -> &mut C::Queue {
        let found = self.0.iter_mut().find_map(|queue| (&mut **queue as &mut dyn Any).downcast_mut());
        found.expect("every queue is listed in `Queues::default`")
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|queue| queue.len()).sum()
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.0.iter_mut().flat_map(|queue| queue.drain())
    }

    pub(crate) fn drain_without_room(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.0.iter_mut().flat_map(|queue| queue.drain_without_room())
    }

    pub(crate) fn deposed(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.0.iter_mut().flat_map(|queue| queue.deposed())
    }
}
