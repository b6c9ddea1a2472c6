//! The leader's side of the [replicated tables](crate::tables): each feature's `commands.rs` has
//! its queue of commands, their validation, and their errors.
//!
//! Commands of one feature that arrive while the leader's last write is in flight share one entry.
//! To add a feature, implement [`Command`] and `Queue` in its folder, and list the queue in
//! `features/list`. Wrap results of any type with [`Answer::of`](crate::Answer::of), and build
//! errors with [`Rejection::refused`](crate::Rejection::refused).

pub(crate) mod queue;

use std::any::Any;

use self::queue::{Command, Queue};
use crate::effect::RequestId;
/// The leader's command queues, one per replicated table. The leader proposes their log entries in
/// the order of this list.
#[derive(Debug)]
pub(crate) struct Queues(pub(crate) Vec<Box<dyn Queue>>);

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
